//! Measures the figures of the benchmarks, the measurements and the README, and writes their tables and the picture.
//!
//! `plan.yaml` names the runs and the rows. Each finished run leaves its samples in a file, so the same command resumes
//! after an interruption. The pages change only when all runs have finished, with the same binaries on one kind of machine.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, ensure};
use serde::Deserialize;

use self::chart::README_HEADING;
use self::run::{Run, Samples};
use self::tables::{RatioRow, Results, Table};
use super::sample::Scale;

mod chart;
mod run;
mod tables;

const PROJECT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../..");
const PAGE: &str = "docs/benchmarks.md";
const DETAILS_PAGE: &str = "docs/contributing/measurements.md";
/// The beginning of the line of the page that names the binaries and the machine.
const ORIGIN_START: &str = "**Build and hardware";

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Plan {
    runs: BTreeMap<String, Run>,
    tables: Vec<Table>,
    /// The tables that few users need, which stand on [`DETAILS_PAGE`].
    details: Vec<Table>,
    headlines: Vec<RatioRow>,
}

#[derive(Debug)]
pub struct Binaries {
    pub etcd: PathBuf,
    pub quorate: PathBuf,
    /// Quorate as the manual's `cargo install` builds it.
    pub installed: PathBuf,
    pub kube_apiserver: PathBuf,
}

/// Takes the samples that `directory` lacks, and writes the pages. A quick scale writes them into `directory` instead.
pub fn write(
    directory: &Path,
    binaries: &Binaries,
    scale: &Scale,
    say: &mut dyn FnMut(&str),
) -> anyhow::Result<()> {
    let plan = Plan::read()?;
    let origin = origin(binaries, scale)?;
    claim(directory, &format!("{origin}\n{}\n{scale:?}\n", checksums(binaries)?))?;

    let mut results = Results::new();
    let mut failed = Vec::new();
    for (number, (name, run)) in (1..).zip(&plan.runs) {
        say(&format!("== run {number} of {}: {name}", plan.runs.len()));
        let path = directory.join(format!("{name}.json"));
        let measure = || plan.require_figures(name, run.measure(binaries, scale, say)?);
        match stored_or(&path, measure) {
            Ok(samples) => drop(results.insert(name.clone(), samples)),
            Err(error) => {
                say(&format!("{name} failed: {error:#}"));
                failed.push(name.as_str());
            }
        }
    }
    ensure!(failed.is_empty(), "these runs failed: {failed:?}; the same command repeats only them");

    let top = if scale.divisor == 1 { Path::new(PROJECT) } else { directory };
    fs::create_dir_all(top.join("docs/contributing"))?;
    for (name, text) in plan.pages(&results, &origin)? {
        let path = top.canonicalize()?.join(name);
        fs::write(&path, text).with_context(|| format!("cannot write {}", path.display()))?;
        say(&format!("wrote {}", path.display()));
    }
    Ok(())
}

impl Plan {
    fn read() -> anyhow::Result<Self> {
        Ok(serde_saphyr::from_str(include_str!("plan.yaml"))?)
    }

    /// Returns the figures that the tables take from a run.
    fn figures_of(&self, run: &str) -> impl Iterator<Item = &str> {
        self.tables.iter().chain(&self.details).flat_map(move |table| table.figures_of(run))
    }

    /// Refuses incomplete samples before they are stored, so that the next command takes them again.
    fn require_figures(&self, run: &str, samples: Samples) -> anyhow::Result<Samples> {
        for figure in self.figures_of(run) {
            ensure!(
                samples.has(figure),
                "{figure} was not measured; it needs strace, or root with CAP_SYS_NICE"
            );
        }
        Ok(samples)
    }

    /// Returns the path and the new text of each file.
    fn pages(&self, results: &Results, origin: &str) -> anyhow::Result<[(&str, String); 4]> {
        let read = |name: &str| {
            let path = Path::new(PROJECT).join(name);
            fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))
        };
        let page = read(PAGE)?;
        let former_origin = page.lines().find(|line| line.starts_with(ORIGIN_START));
        let page = page.replace(former_origin.context("the page names no build")?, origin);
        let page = with_tables(page, &self.tables, results)?;
        let details = with_tables(read(DETAILS_PAGE)?, &self.details, results)?;

        let headlines = tables::headlines(&self.headlines, &self.runs, results)?;
        let readme = tables::replace(&read("README.md")?, README_HEADING, &[headlines])?;
        let picture = chart::bars(&chart::ratios(&readme, README_HEADING));
        Ok([
            (PAGE, page),
            (DETAILS_PAGE, details),
            ("README.md", readme),
            ("docs/benchmarks.svg", picture),
        ])
    }
}

/// Replaces the tables of `page` in each section that `planned` names.
fn with_tables(mut page: String, planned: &[Table], results: &Results) -> anyhow::Result<String> {
    for section in planned.chunk_by(|one, next| one.heading == next.heading) {
        let texts = section.iter().map(|table| table.render(results));
        let texts = texts.collect::<anyhow::Result<Vec<_>>>()?;
        page = tables::replace(&page, &section[0].heading, &texts)?;
    }
    Ok(page)
}

/// Returns the line of the page that names the binaries and the machine.
fn origin(binaries: &Binaries, scale: &Scale) -> anyhow::Result<String> {
    let processors = fs::read_to_string("/proc/cpuinfo")?;
    let model = processors.lines().find_map(|line| line.strip_prefix("model name\t: "));
    Ok(format!(
        "{ORIGIN_START}:** Quorate {}, etcd {}, {} cores of `{}`, and up to {} pairs.",
        version(&binaries.quorate)?,
        version(&binaries.etcd)?,
        std::thread::available_parallelism()?,
        model.unwrap_or(std::env::consts::ARCH).trim(),
        scale.pairs,
    ))
}

fn version(binary: &Path) -> anyhow::Result<String> {
    let output = Command::new(binary).arg("--version").output();
    let output = output.with_context(|| format!("cannot run {}", binary.display()))?;
    let text = String::from_utf8_lossy(&output.stdout);
    // Quorate also names the version of etcd whose API it serves.
    let own_line = text.lines().find(|line| line.to_lowercase().starts_with("quorate"));
    let mut words = own_line.unwrap_or(&text).split_whitespace();
    let version = words.find(|word| word.starts_with(|letter: char| letter.is_ascii_digit()));
    Ok(version.with_context(|| format!("{} prints no version", binary.display()))?.to_owned())
}

fn checksums(binaries: &Binaries) -> anyhow::Result<String> {
    let Binaries { etcd, quorate, installed, kube_apiserver } = binaries;
    let checksum = |path: &PathBuf| {
        let bytes = fs::read(path).with_context(|| format!("cannot read {}", path.display()))?;
        Ok(format!("{:08x} ", crc32c::crc32c(&bytes)))
    };
    [etcd, quorate, installed, kube_apiserver].into_iter().map(checksum).collect()
}

/// Refuses a directory whose samples were taken under other `conditions`.
fn claim(directory: &Path, conditions: &str) -> anyhow::Result<()> {
    let path = directory.join("conditions.txt");
    if !path.exists() {
        let created = fs::create_dir_all(directory).and_then(|()| fs::write(&path, conditions));
        created.with_context(|| format!("cannot write {}", path.display()))?;
    }
    ensure!(
        fs::read_to_string(&path)? == conditions,
        "the samples in {} are of other binaries, options or hardware; name a new directory",
        directory.display()
    );
    Ok(())
}

/// Returns the samples in the file at `path`. If an earlier command has not completed that file, measures and stores them.
fn stored_or(
    path: &Path,
    measure: impl FnOnce() -> anyhow::Result<Samples>,
) -> anyhow::Result<Samples> {
    if let Some(stored) = fs::read(path).ok().and_then(|json| serde_json::from_slice(&json).ok()) {
        return Ok(stored);
    }
    let samples = measure()?;
    fs::write(path, serde_json::to_vec(&samples)?)?;
    Ok(samples)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plan_fits_the_pages() {
        let plan = Plan::read().unwrap();
        let mut results = Results::new();
        for (name, run) in &plan.runs {
            assert!(run.groups().is_ok() && plan.figures_of(name).count() > 0, "{name}");
            let all = |value| plan.figures_of(name).map(|figure| (figure.into(), value)).collect();
            let samples = Samples { pairs: vec![(all(1.0), all(4.0))], null: Vec::new() };
            results.insert(name.clone(), samples);
        }
        let [(_, page), (_, details), (_, readme), (_, picture)] =
            plan.pages(&results, "new origin").unwrap();
        assert!(page.contains("\nnew origin\n"));
        assert!(page.contains("| time of a backup | 1.0 s | 4.0 s | 0.25 |"));
        assert!(page.contains("| lease renewals | 1.0 a second | 4.0 a second | **0.25** |"));
        assert!(details.contains("| CPU: puts in JSON | 1.0 µs | 4.0 µs | 0.25 |"));
        assert!(readme.contains("| time of a backup | 1 | 1.0 s | 4.0 s | 0.25 |"));
        assert_eq!(picture.matches(">0.25<").count(), plan.headlines.len());
    }

    #[test]
    fn only_unfinished_runs_are_repeated() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("run.json");
        let fail = || anyhow::bail!("measured");
        assert!(stored_or(&path, fail).is_err());
        fs::write(&path, "{\"pairs\":[").unwrap();
        assert!(stored_or(&path, fail).is_err());
        stored_or(&path, || Ok(Samples::default())).unwrap();
        assert!(stored_or(&path, fail).is_ok());
    }

    #[test]
    fn samples_of_other_binaries_are_refused() {
        let directory = tempfile::tempdir().unwrap();
        let claims = ["a", "b", "a"].map(|conditions| claim(directory.path(), conditions).is_ok());
        assert_eq!(claims, [true, false, true]);
    }
}
