//! Compares Quorate with etcd: the same requests, on the same machine, with the same durability.
//!
//! A [`Sample`] holds the figures of one run of one program on an empty data directory. Samples are taken in pairs, in
//! the order A B B A, so that a slow moment of the machine meets both programs. A row of the [`Report`] is the median
//! of the ratios of its pairs ([`statistics`]).
//!
//! A null run compares etcd with itself. A row is valid if the ratios of its null run contain 1.0. Scenarios whose
//! samples take minutes, and the rates, have no null run of their own: each etcd sample is compared with the next one of the same run.
//!
//! The most important figure is the CPU time per operation. It includes the time that the server needs afterwards to
//! write everything to the disk. Absolute times depend on the machine, so the report shows them as notes only.

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use quorate_harness::process::Program;

pub mod archive;
mod cache;
pub mod disk;
pub mod failover;
pub mod faults;
pub mod greedy;
mod growth;
pub mod idle;
pub mod kubernetes;
pub mod large;
pub mod leasing;
pub mod million;
mod objects;
pub mod page;
mod pods;
pub mod ranges;
mod rates;
pub mod reconnects;
pub mod report;
pub mod rewrites;
pub mod rows;
pub mod sample;
pub mod serving;
pub mod settings;
pub mod statistics;
pub mod stored;
pub mod syncs;
pub mod watching;

use self::faults::figures::FaultRow;
use self::objects::Stores;
use self::report::{Report, SyncRow};
use self::rows::Group;
use self::sample::{Sample, Scale};

/// Memory of an idle member with a million keys.
const MEMBER_BYTES: u64 = 800_000_000;
/// Additional memory for a range of a million keys in one reply, for server and client.
const FULL_RANGE_BYTES: u64 = 4_000_000_000;

#[derive(Debug)]
pub struct Setup {
    pub etcd: Program,
    /// Quorate, or etcd to compare it with itself.
    pub ours: Program,
    pub groups: BTreeSet<Group>,
    pub scale: Scale,
    /// The binary for the groups of [`Group::needs_kube_apiserver`].
    pub kube_apiserver: Option<PathBuf>,
}

/// A sample of Quorate and one of etcd. In a null run both are of etcd.
pub type Pair = (Sample, Sample);

#[derive(Debug)]
pub struct Measured {
    pub groups: Vec<Group>,
    pub null: Vec<Pair>,
    pub pairs: Vec<Pair>,
}

type TakeSample = fn(&Program, &Scale) -> anyhow::Result<Sample>;
type TakeSamples = fn(&[Program], &Scale) -> anyhow::Result<Vec<Sample>>;
type TakeApiServerSample = fn(&Program, &Scale, &Path) -> anyhow::Result<Sample>;

/// Scenarios that run under a real `kube-apiserver`, or get their values from one.
const UNDER_API_SERVER: [(Group, TakeApiServerSample); 9] = [
    (Group::Kubernetes, kubernetes::secrets),
    (Group::KubernetesScript, kubernetes::script),
    (Group::KubernetesSteady, kubernetes::steady),
    (Group::KubernetesSyncs, kubernetes::syncs),
    (Group::Pods, pods::routine),
    (Group::PodsUncompressed, pods::uncompressed),
    (Group::PodsCatchUp, pods::members::catch_up),
    (Group::PodsSustained, pods::sustained),
    (Group::PodsReplacement, pods::members::replacement),
];

/// Scenarios whose samples take seconds, with a null run of their own.
const FAST: [(Group, TakeSample); 6] = [
    (Group::Put, serving::puts),
    (Group::PutRate, serving::large_puts),
    (Group::PutLatency, serving::lone_puts),
    (Group::FanOut, watching::fan_out),
    (Group::IdleWatches, watching::idle),
    (Group::LargeRange, ranges::large),
];

/// Returns the scenarios whose samples take minutes, each with its groups and its number of pairs.
fn slow(scale: &Scale) -> [(&'static [Group], usize, TakeSamples); 12] {
    let Scale { pairs, slow_pairs, .. } = *scale;
    [
        (&[Group::Get], pairs, |programs, scale| {
            programs.iter().map(|program| stored::reads(program, scale)).collect()
        }),
        (&[Group::Update], pairs, |programs, scale| {
            programs.iter().map(|program| stored::updates(program, scale)).collect()
        }),
        (&[Group::Reconnects], pairs, |programs, scale| {
            programs.iter().map(|program| reconnects::storms(program, scale)).collect()
        }),
        (&[Group::Greedy], pairs, |programs, scale| {
            programs.iter().map(|program| greedy::floods(program, scale)).collect()
        }),
        (&[Group::Failover], pairs, |programs, scale| {
            programs.iter().map(|program| failover::pauses(program, scale)).collect()
        }),
        (&[Group::Idle], pairs, |programs, scale| {
            programs.iter().map(|program| idle::cluster(program, scale)).collect()
        }),
        (&[Group::Leases], slow_pairs, |programs, scale| {
            programs.iter().map(|program| leasing::leases(program, scale)).collect()
        }),
        (&[Group::BytesWritten], slow_pairs, |programs, scale| {
            programs.iter().map(|program| serving::written(program, scale)).collect()
        }),
        (&[Group::Memory, Group::Recovery, Group::Count], pairs, million::samples),
        (&[Group::StoreSize], slow_pairs, rewrites::samples),
        (&[Group::LargeStore, Group::Transfers], slow_pairs, |programs, scale| {
            programs.iter().map(|program| large::store(program, scale)).collect()
        }),
        (&[Group::Archive], slow_pairs, |programs, scale| {
            programs.iter().map(|program| archive::follow_and_replay(program, scale)).collect()
        }),
    ]
}

/// Takes one sample of each scenario from `setup.ours` alone. Calls `say` with its figures, and returns them all.
pub fn sample_alone(setup: &Setup, say: &mut dyn FnMut(&str)) -> anyhow::Result<Sample> {
    let mut all = Sample::new();
    let mut report = |name: &dyn Debug, sample: Sample| {
        say(&format!("{name:?}: {}", text(&sample)));
        all.extend(sample);
    };
    for (group, run) in
        FAST.iter().chain(&rates::SCENARIOS).filter(|(group, _)| setup.groups.contains(group))
    {
        report(group, run(&setup.ours, &setup.scale)?);
    }
    for (groups, _, run) in slow(&setup.scale) {
        if groups.iter().any(|group| setup.groups.contains(group)) {
            for sample in run(std::slice::from_ref(&setup.ours), &setup.scale)? {
                report(&groups, sample);
            }
        }
    }
    if let groups @ [_, ..] = &setup.groups_of_objects()[..] {
        report(&groups, Stores::default().sample(&setup.ours, &setup.scale, &setup.groups)?);
    }
    for (group, run) in UNDER_API_SERVER.iter().filter(|(group, _)| setup.groups.contains(group)) {
        report(group, run(&setup.ours, &setup.scale, setup.kube_apiserver()?)?);
    }
    if setup.groups.contains(&Group::Faults) {
        faults::measure([&setup.ours], &setup.scale, setup.kube_apiserver()?, say)?;
    }
    Ok(all)
}

/// Measures all rows of the setup. Calls `say` with the figures of each sample.
pub fn compare(setup: &Setup, say: &mut dyn FnMut(&str)) -> anyhow::Result<Report> {
    let measured = measure_pairs(setup, say)?;
    let syncs = if setup.groups.contains(&Group::Syncs) { setup.syncs(say)? } else { Vec::new() };
    let faults =
        if setup.groups.contains(&Group::Faults) { setup.faults(say)? } else { Vec::new() };
    Ok(Report::new(setup, &measured, syncs, faults))
}

fn measure_pairs(setup: &Setup, say: &mut dyn FnMut(&str)) -> anyhow::Result<Vec<Measured>> {
    let mut measured = Vec::new();
    for (group, run) in FAST {
        if setup.groups.contains(&group) {
            measured.push(setup.fast(group, run, say)?);
        }
    }
    for (group, take) in rates::SCENARIOS.iter().filter(|(group, _)| setup.groups.contains(group)) {
        let run = |programs: &[Program], scale: &Scale| {
            programs.iter().map(|program| take(program, scale)).collect()
        };
        measured.push(setup.slow(vec![*group], setup.scale.pairs, run, say)?);
    }
    for (groups, pairs, run) in slow(&setup.scale) {
        let groups: Vec<Group> =
            groups.iter().copied().filter(|group| setup.groups.contains(group)).collect();
        if !groups.is_empty() {
            measured.push(setup.slow(groups, pairs, run, say)?);
        }
    }
    if let groups @ [_, ..] = &setup.groups_of_objects()[..] {
        let mut stores = Stores::default();
        let run = |programs: &[Program], scale: &Scale| {
            programs.iter().map(|program| stores.sample(program, scale, &setup.groups)).collect()
        };
        measured.push(setup.slow(groups.to_vec(), setup.scale.pairs, run, say)?);
    }
    for (group, take) in UNDER_API_SERVER.iter().filter(|(group, _)| setup.groups.contains(group)) {
        let run = |programs: &[Program], scale: &Scale| {
            programs.iter().map(|program| take(program, scale, setup.kube_apiserver()?)).collect()
        };
        measured.push(setup.slow(vec![*group], setup.scale.pairs, run, say)?);
    }
    Ok(measured)
}

impl Setup {
    fn fast(
        &self,
        group: Group,
        run: TakeSample,
        say: &mut dyn FnMut(&str),
    ) -> anyhow::Result<Measured> {
        let mut pairs_of = |first: &Program, name: &str| -> anyhow::Result<Vec<Pair>> {
            let mut samples = Vec::new();
            for program in order(first, &self.etcd, self.scale.pairs) {
                let sample = run(&program, &self.scale)?;
                say(&format!("{group:?} {name} {}: {}", program.name(), text(&sample)));
                samples.push(sample);
            }
            Ok(paired(samples))
        };
        let null = pairs_of(&self.etcd, "null")?;
        let pairs = pairs_of(&self.ours, "pair")?;
        Ok(Measured { groups: vec![group], null, pairs })
    }

    fn slow(
        &self,
        groups: Vec<Group>,
        pairs: usize,
        mut run: impl FnMut(&[Program], &Scale) -> anyhow::Result<Vec<Sample>>,
        say: &mut dyn FnMut(&str),
    ) -> anyhow::Result<Measured> {
        let programs = order(&self.ours, &self.etcd, pairs);
        let mut samples = Vec::new();
        let at_once = members_at_once(programs.len(), self.scale.keys, available_bytes());
        for programs in programs.chunks(at_once) {
            for (program, sample) in programs.iter().zip(run(programs, &self.scale)?) {
                say(&format!("{groups:?} {}: {}", program.name(), text(&sample)));
                samples.push(sample);
            }
        }
        let pairs = paired(samples);
        let null = pairs.windows(2).map(|two| (two[0].1.clone(), two[1].1.clone())).collect();
        Ok(Measured { groups, null, pairs })
    }

    fn groups_of_objects(&self) -> Vec<Group> {
        objects::GROUPS.into_iter().filter(|group| self.groups.contains(group)).collect()
    }

    fn kube_apiserver(&self) -> anyhow::Result<&Path> {
        self.kube_apiserver.as_deref().context("the setup has no kube-apiserver")
    }

    fn faults(&self, say: &mut dyn FnMut(&str)) -> anyhow::Result<Vec<FaultRow>> {
        let programs = [&self.ours, &self.etcd];
        let [ours, etcd] = faults::measure(programs, &self.scale, self.kube_apiserver()?, say)?;
        Ok(FaultRow::all(&ours, &etcd))
    }

    fn syncs(&self, say: &mut dyn FnMut(&str)) -> anyhow::Result<Vec<SyncRow>> {
        let mut rows = Vec::new();
        for (clients, puts) in syncs::LOADS {
            let etcd = syncs::count(&self.etcd, clients, puts)?;
            let ours = syncs::count(&self.ours, clients, puts)?;
            match (etcd, ours) {
                (Some(etcd), Some(ours)) => rows.push(SyncRow { clients, puts, etcd, ours }),
                _ => say("syncs are not counted: there is no strace on the PATH"),
            }
        }
        Ok(rows)
    }
}

/// Returns the programs of some pairs in the order A B B A, where A is `first`.
fn order(first: &Program, second: &Program, pairs: usize) -> Vec<Program> {
    let pair = |number: usize| {
        if number.is_multiple_of(2) { [first, second] } else { [second, first] }
    };
    (0..pairs).flat_map(pair).cloned().collect()
}

/// Builds pairs of samples that were taken in the order of [`order`]. A comes first in each pair.
fn paired(samples: Vec<Sample>) -> Vec<Pair> {
    let mut pairs = Vec::new();
    let mut samples = samples.into_iter();
    while let (Some(one), Some(other)) = (samples.next(), samples.next()) {
        pairs.push(if pairs.len() % 2 == 0 { (one, other) } else { (other, one) });
    }
    pairs
}

/// Returns how many members to run at the same time: whole pairs, in two thirds of the available memory.
fn members_at_once(members: usize, keys: u64, available_bytes: u64) -> usize {
    let scaled = |bytes: u64| bytes * keys / Scale::WHOLE.keys + 1;
    let usable = (available_bytes / 3 * 2).saturating_sub(scaled(FULL_RANGE_BYTES));
    let fit = usize::try_from(usable / scaled(MEMBER_BYTES)).unwrap_or(usize::MAX) / 2 * 2;
    let groups = members.div_ceil(fit.clamp(2, members.max(2)));
    members.div_ceil(groups.max(1)).next_multiple_of(2)
}

fn available_bytes() -> u64 {
    let text = std::fs::read_to_string("/proc/meminfo").unwrap_or_default();
    let kib: Option<u64> = text
        .lines()
        .find_map(|line| line.strip_prefix("MemAvailable:"))
        .and_then(|rest| rest.split_ascii_whitespace().next()?.parse().ok());
    kib.unwrap_or(0) * 1024
}

fn text(sample: &Sample) -> String {
    let figures = sample.iter().map(|(name, figure)| format!("{name}={}", report::short(*figure)));
    figures.collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pairs_alternate_and_keep_their_order() {
        let (ours, etcd) = (Program::quorate("q".into()), Program::etcd("e".into()));
        let order = order(&ours, &etcd, 3);
        let names: Vec<_> = order.iter().map(Program::name).collect();
        assert_eq!(names, ["quorate", "etcd", "etcd", "quorate", "quorate", "etcd"]);
        let samples = order.iter().map(|program| Sample::from([(program.name(), 1.0)])).collect();
        for (first, second) in paired(samples) {
            assert!(first.contains_key("quorate") && second.contains_key("etcd"));
        }
    }

    #[test]
    fn members_at_once_fit_the_memory() {
        let at_once = |gib: u64| members_at_once(10, 1_000_000, gib << 30);
        assert_eq!([0, 8, 12, 16, 20, 64].map(at_once), [2, 2, 4, 6, 10, 10]);
    }
}
