//! Compares the performance of Quorate and etcd.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail, ensure};
use clap::{Parser, ValueEnum};
use quorate_compare::rows::Group;
use quorate_compare::sample::Scale;
use quorate_compare::{Setup, compare, page, sample_alone, settings};
use quorate_harness::process::tls::TlsFiles;
use quorate_harness::process::{Program, locate};

const NO_KUBE_APISERVER: &str = "there is no kube-apiserver on the PATH; pass --kube-apiserver, \
    or run `PATH=$(tests/lab/install kubernetes):$PATH`";

/// Compares the performance of Quorate and etcd on this machine, and prints a table of ratios.
///
/// The command starts both servers itself, again and again, and takes about an hour for all rows. Close other
/// programs meanwhile. Lower ratios are better for Quorate.
#[derive(Debug, Parser)]
struct Options {
    /// Path of the etcd binary
    #[arg(long)]
    etcd: PathBuf,
    /// Path of the quorate binary [default: the one built with the same cargo profile]
    #[arg(long)]
    quorate: Option<PathBuf>,
    /// Path of the kube-apiserver binary, for the rows of Kubernetes, Faults and Pods [default: the one on the PATH]
    #[arg(long, value_name = "PATH")]
    kube_apiserver: Option<PathBuf>,
    /// The server that is compared with etcd. `etcd` shows how much the ratios vary by chance
    #[arg(long, value_enum, default_value = "quorate")]
    against: Against,
    /// Run a few short samples, to try the command. The figures mean nothing
    #[arg(long)]
    quick: bool,
    /// Members of each cluster
    #[arg(long, default_value_t = 1)]
    members: usize,
    /// Pairs of samples for each row. Each fault runs twice as often [default: 5, and 2 for the slowest rows]
    #[arg(long, value_parser = clap::value_parser!(u8).range(1..))]
    pairs: Option<u8>,
    /// Keys of the rows that name a million keys; at least 10000
    #[arg(long, value_parser = clap::value_parser!(u64).range(10_000..))]
    keys: Option<u64>,
    /// Objects in the store of the rows Restore, Backup, CatchUp, List and Growth; at least 10000 [default: 300000, about 1 GB]
    ///
    /// In the rows of Pods, the number of Pods. Each takes 30 KB with its history. In NodeLeases, the number of Leases, up to 130000.
    #[arg(long, value_parser = clap::value_parser!(u64).range(10_000..))]
    objects: Option<u64>,
    /// One size for all those objects, at most 30000 [default: mixed]
    // A transaction has up to 40 values, and a request at most 1.5 MiB.
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=30_000))]
    value_bytes: Option<u16>,
    /// Take one sample of the server of --against, and print its figures without ratios
    #[arg(long, conflicts_with_all = ["pairs", "json"])]
    alone: bool,
    /// Use mutual TLS with P-256 certificates for clients and peers
    #[arg(long)]
    tls: bool,
    /// Rows to measure, separated by commas [default: all that clusters of this size have, except those of Pods]
    #[arg(long, value_enum, value_delimiter = ',')]
    rows: Vec<Group>,
    /// Also write the report as JSON to this file
    #[arg(long)]
    json: Option<PathBuf>,
    /// Instead of the rows, run this many random settings on three members, and report the clients that are worse off
    /// than on etcd. Needs strace and permission to create memory cgroups
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u16).range(1..))]
    #[arg(conflicts_with_all = ["quick", "members", "pairs", "keys", "objects", "value_bytes"])]
    #[arg(conflicts_with_all = ["alone", "tls", "rows", "json", "kube_apiserver"])]
    settings: Option<u16>,
    /// Seed of the first setting. Each further setting takes the next seed [default: 1]
    #[arg(long, value_name = "FIRST", requires = "settings")]
    seed: Option<u32>,
    /// Instead of the rows, measure and rewrite the tables of docs/benchmarks.md and of the README. The samples go to this
    /// directory, from which the same command resumes. With --quick, the pages go there too. Needs root and strace
    #[arg(long, value_name = "DIRECTORY", requires = "installed")]
    #[arg(conflicts_with_all = ["members", "keys", "objects", "value_bytes", "against"])]
    #[arg(conflicts_with_all = ["alone", "tls", "rows", "json", "settings"])]
    page: Option<PathBuf>,
    /// Path of the quorate binary from `cargo install`, for its row of --page
    #[arg(long, value_name = "PATH", requires = "page")]
    installed: Option<PathBuf>,
}

#[derive(Clone, Copy, Debug, PartialEq, ValueEnum)]
enum Against {
    Quorate,
    Etcd,
}

fn main() -> anyhow::Result<()> {
    let options = Options::parse();
    ensure!(options.members > 0, "--members must be at least 1");
    let etcd = Program::etcd(options.etcd.clone());
    let ours = match options.against {
        Against::Etcd => etcd.clone(),
        Against::Quorate => Program::quorate(locate::quorate(options.quorate.as_deref())?),
    };
    if let Some(directory) = &options.page {
        return write_page(directory, ours.path, &options);
    }
    match options.settings {
        Some(count) => search_settings(&ours, &etcd, options.seed.unwrap_or(1).into(), count),
        None => measure_rows(ours, etcd, options),
    }
}

fn write_page(directory: &Path, quorate: PathBuf, options: &Options) -> anyhow::Result<()> {
    let kube_apiserver =
        options.kube_apiserver.clone().or_else(|| locate::on_path("kube-apiserver"));
    let binaries = page::Binaries {
        etcd: options.etcd.clone(),
        quorate,
        installed: options.installed.clone().context("--page needs --installed")?,
        kube_apiserver: kube_apiserver.context(NO_KUBE_APISERVER)?,
    };
    let scale = if options.quick { Scale::QUICK } else { Scale::WHOLE };
    let scale = Scale { pairs: options.pairs.map_or(scale.pairs, usize::from), ..scale };
    page::write(directory, &binaries, &scale, &mut |line| eprintln!("{line}"))
}

fn search_settings(ours: &Program, etcd: &Program, first: u64, count: u16) -> anyhow::Result<()> {
    let has_etcd = etcd.path.is_file() || etcd.path.to_str().and_then(locate::on_path).is_some();
    ensure!(has_etcd, "there is no file {}", etcd.path.display());
    let seeds = first..first + u64::from(count);
    let findings = settings::search(ours, etcd, seeds, &mut |line| println!("{line}"))?;
    println!("{findings}");
    ensure!(
        findings.losses.is_empty(),
        "some losses did not occur on etcd; see the lines with LOSS"
    );
    ensure!(findings.incomplete.len() < findings.settings, "no setting ran on both servers");
    Ok(())
}

fn measure_rows(ours: Program, etcd: Program, options: Options) -> anyhow::Result<()> {
    let files = options.tls.then(TlsFiles::new).transpose()?;
    let [etcd, ours] = [etcd, ours].map(|program| files.iter().fold(program, Program::with_tls));
    let mut possible = Group::of(options.members);
    possible.retain(|group| {
        use Group::{Archive, Backup, CatchUp, Repair, Restore, Transfers};
        let is_plaintext_only = group.has_large_pods()
            || group.is_rate()
            || matches!(group, Transfers | Restore | Backup | CatchUp | Repair | Archive);
        !(options.tls && is_plaintext_only)
    });
    if let Some(group) = options.rows.iter().find(|group| !possible.contains(group)) {
        let tls = if options.tls { " --tls" } else { "" };
        let members = options.members;
        let other = if members == 1 { 3 } else { 1 };
        let fits_size = Group::of(members).contains(group);
        let remedy =
            if fits_size { "omit --tls".to_owned() } else { format!("use --members {other}") };
        bail!("{group:?} cannot be measured with --members {members}{tls}; {remedy}");
    }
    let kube_apiserver = options.kube_apiserver.or_else(|| locate::on_path("kube-apiserver"));
    if let Some(path) = &kube_apiserver {
        ensure!(path.is_file(), "there is no file {}", path.display());
    } else {
        ensure!(!options.rows.iter().any(Group::needs_kube_apiserver), NO_KUBE_APISERVER);
        if options.rows.is_empty() && options.members > 1 {
            eprintln!("skipping the Kubernetes rows and Faults: {NO_KUBE_APISERVER}");
        }
        possible.retain(|group| !group.needs_kube_apiserver());
    }
    if let Err(missing) = locate::required("benchmark") {
        ensure!(!options.rows.iter().any(Group::needs_benchmark), missing);
        if options.rows.is_empty() && possible.iter().any(Group::needs_benchmark) {
            eprintln!("skipping the Bench rows: {missing}");
        }
        possible.retain(|group| !group.needs_benchmark());
    }
    possible.retain(|group| !group.has_large_pods());
    let groups = if options.rows.is_empty() { possible } else { options.rows };
    let scale = if options.quick { Scale::QUICK } else { Scale::WHOLE };
    let (keys, has_transfers) =
        (options.keys.unwrap_or(scale.keys), groups.contains(&Group::Transfers));
    let scale = Scale { members: options.members, keys, has_transfers, ..scale };
    let scale = Scale {
        objects: options.objects.unwrap_or(scale.objects),
        object_bytes: options.value_bytes.map(usize::from),
        ..scale
    };
    let scale = options.pairs.map(usize::from).map_or(scale, |pairs| Scale {
        pairs,
        slow_pairs: pairs,
        ..scale
    });
    let setup = Setup { etcd, ours, groups: groups.into_iter().collect(), scale, kube_apiserver };
    if options.alone {
        return sample_alone(&setup, &mut |line| println!("{line}")).map(drop);
    }
    let report = compare(&setup, &mut |line| eprintln!("{line}"))?;
    println!("{report}");
    if options.quick {
        println!("The samples were short (--quick), so these figures mean nothing.");
    }
    if let Some(path) = options.json {
        let text = serde_json::to_string_pretty(&report)?;
        std::fs::write(&path, text).with_context(|| format!("cannot write {}", path.display()))?;
    }
    Ok(())
}
