//! Known mistakes in the server: does the simulator find them?
//!
//! A check that never fails proves nothing. Each patch in `tests/simulator/mutants/` adds one mistake to the server, which is
//! made only if `crate::mutant("name of the patch")` returns true:
//!
//! ```text
//! Seeds: 20, members: 3                           an invariant must break within so many seeds; 1 member if not said
//! The owner thread reports writes ...             what the mistake is
//!
//! diff --git a/server/member/src/runtime/owner.rs ...
//! ```
//!
//! [`run`] copies the project to a scratch folder, applies all patches there, adds the function `mutant`, and
//! builds the simulator once. So the shipped code knows nothing of the mistakes. Then it runs seeds with each
//! mistake. The first seed that fails must pass without the mistake, or else the failure has another cause.
//!
//! A patch needs only the lines that it changes, or one unchanged line next to new ones. The numbers in `@@` may be
//! wrong, but the lines must occur in the file as they are in the patch.

use std::ffi::OsStr;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, ensure};

use crate::runner::THREADS;

const PROJECT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");
const PATCHES: &str = "tests/simulator/mutants";
/// The crates in the directory `server` that the simulator runs.
const CRATES: [&str; 4] = ["backup", "logic", "member", "storage"];
/// The environment variable that selects a mistake.
const VARIABLE: &str = "QUORATE_MUTANT";
/// The function that is added to each of the [`CRATES`] in the scratch folder.
const FUNCTION: &str = r#"
pub(crate) fn mutant(name: &str) -> bool {
    static SELECTED: std::sync::LazyLock<Option<String>> =
        std::sync::LazyLock::new(|| std::env::var("QUORATE_MUTANT").ok());
    SELECTED.as_deref() == Some(name)
}
"#;

struct Mutant {
    name: String,
    /// An invariant must break within these seeds.
    seeds: Seeds,
}

/// The seeds from 1 to `max`.
struct Seeds {
    max: u64,
    /// The sizes of the clusters, as `simulate --members` takes them. Further options may follow.
    members: String,
}

impl Seeds {
    /// Reads the first line of a patch.
    fn parse(line: &str) -> Option<Self> {
        let numbers = line.strip_prefix("Seeds: ")?;
        let (max, members) = numbers.split_once(", members: ").unwrap_or((numbers, "1"));
        Some(Self { max: max.parse().ok()?, members: members.to_owned() })
    }
}

/// Checks that every patch still applies to the project. This takes no build.
///
/// # Errors
/// Which patch does not apply, and where.
pub fn check_patches() -> anyhow::Result<()> {
    all()?;
    apply(Path::new(PROJECT), true)
}

/// Runs the simulator with each mistake and prints which invariant has found it. Returns whether all were found.
/// `scratch` keeps the build for the next time.
///
/// # Errors
/// If the patches do not apply or the simulator cannot be built or run.
pub fn run(scratch: &Path) -> anyhow::Result<bool> {
    let mutants = all()?;
    let simulator = build(scratch)?;
    let mut found = 0;
    for mutant in &mutants {
        let Mutant { name, seeds } = mutant;
        match first_failure(&simulator, mutant)? {
            None => println!("{name:<34}NOT FOUND within {} seeds", seeds.max),
            Some((seed, line)) if passes(&simulator, &seeds.members, seed)? => {
                found += 1;
                println!("{name:<34}{line}");
            }
            Some((seed, _)) => {
                println!(
                    "{name:<34}FAILS WITHOUT THE MISTAKE: --members {} --seed {seed}",
                    seeds.members
                );
            }
        }
    }
    println!("{found} of {} mistakes found", mutants.len());
    Ok(found == mutants.len())
}

/// Reads the names and first lines of all patches.
fn all() -> anyhow::Result<Vec<Mutant>> {
    let mutant = |path: PathBuf| {
        let patch = fs::read_to_string(&path)?;
        let name = path.file_stem().and_then(OsStr::to_str).context("a patch has a name")?;
        let seeds = patch.lines().next().and_then(Seeds::parse);
        let seeds =
            seeds.context("the first line of a patch is `Seeds: NUMBER, members: NUMBER`")?;
        ensure!(
            patch.contains(&format!("mutant(\"{name}\")")),
            "the patch does not ask for {name}"
        );
        anyhow::Ok(Mutant { name: name.to_owned(), seeds })
    };
    let read = |path: PathBuf| mutant(path.clone()).with_context(|| path.display().to_string());
    patches()?.into_iter().map(read).collect()
}

fn patches() -> anyhow::Result<Vec<PathBuf>> {
    let folder = Path::new(PROJECT).join(PATCHES).canonicalize()?;
    let files = fs::read_dir(folder)?.map(|entry| entry.map(|entry| entry.path()));
    let mut patches = files.collect::<Result<Vec<_>, _>>()?;
    patches.retain(|path| path.extension().is_some_and(|end| end == "patch"));
    patches.sort();
    Ok(patches)
}

/// Applies all patches to the copy of the project in `folder`, or only checks that this is possible.
fn apply(folder: &Path, only_check: bool) -> anyhow::Result<()> {
    let folder = folder.canonicalize()?;
    let ceiling = folder.parent().context("the folder has a parent")?;
    let mut outdated = String::new();
    for patch in patches()? {
        let mut git = Command::new("git");
        // Without a ceiling git would take the scratch folder for a part of the project around it.
        git.current_dir(&folder)
            .env("GIT_CEILING_DIRECTORIES", ceiling)
            .args(["apply", "--unidiff-zero", "--recount", "--ignore-whitespace"])
            .args(only_check.then_some("--check"))
            .arg(&patch);
        let output = git.output().context("cannot run git")?;
        if !output.status.success() {
            let name = patch.file_name().unwrap_or_default().display();
            let reason = String::from_utf8_lossy(&output.stderr);
            outdated.push_str(&format!("{PATCHES}/{name} does not apply:\n{reason}"));
        }
    }
    ensure!(
        outdated.is_empty(),
        "{outdated}The server has changed. Open the patch and the file that it names. Copy the changed line of the \
         file into the patch, behind its first character. The numbers in `@@` need no change."
    );
    Ok(())
}

/// Builds the simulator with all mistakes and returns the path of its binary.
fn build(scratch: &Path) -> anyhow::Result<PathBuf> {
    let (project, target) = (scratch.join("project"), scratch.join("target"));
    if project.exists() {
        fs::remove_dir_all(&project)?;
    }
    copy_project(&project)?;
    apply(&project, false)?;
    for name in CRATES {
        let library = project.join(format!("server/{name}/src/lib.rs"));
        fs::write(&library, fs::read_to_string(&library)? + FUNCTION)?;
    }
    println!("building the simulator with all mistakes in {}", scratch.display());
    let status = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()))
        .current_dir(&project)
        .args(["build", "--quiet", "--release", "--workspace", "--bin", "simulate"])
        .arg("--target-dir")
        .arg(&target)
        .status()
        .context("cannot run cargo")?;
    ensure!(status.success(), "the simulator with mistakes does not build");
    Ok(target.join("release/simulate"))
}

/// Copies every file that git does not ignore. The times of the files stay, so that cargo builds only what has changed.
fn copy_project(to: &Path) -> anyhow::Result<()> {
    let mut git = Command::new("git");
    git.current_dir(PROJECT).args(["ls-files", "-z", "--cached", "--others", "--exclude-standard"]);
    let output = git.output().context("cannot run git")?;
    ensure!(output.status.success(), "git cannot list the files of the project");
    for path in String::from_utf8(output.stdout)?.split_terminator('\0') {
        let (from, to) = (Path::new(PROJECT).join(path), to.join(path));
        // A file that was deleted without `git rm` is still listed. No build needs a link to a directory.
        let Some(metadata) = fs::metadata(&from).ok().filter(fs::Metadata::is_file) else {
            continue;
        };
        fs::create_dir_all(to.parent().context("a file is in a folder")?)?;
        fs::copy(&from, &to).with_context(|| format!("cannot copy {}", from.display()))?;
        fs::File::options().append(true).open(&to)?.set_modified(metadata.modified()?)?;
    }
    Ok(())
}

/// Runs seeds with a mistake. Returns the first seed that breaks an invariant, and the line that reports it.
fn first_failure(simulator: &Path, mutant: &Mutant) -> anyhow::Result<Option<(u64, String)>> {
    let Seeds { max, members } = &mutant.seeds;
    // One long run would go on after its first failure.
    for from in (1..=*max).step_by(THREADS) {
        let count = (max - from + 1).min(THREADS as u64);
        let mut command = command(simulator, members);
        command.args(["--from", &from.to_string(), "--seeds", &count.to_string()]);
        command.env(VARIABLE, &mutant.name);
        let output = command.output().context("cannot run the simulator")?;
        let failure = String::from_utf8_lossy(&output.stdout).lines().find_map(|line| {
            let (seed, _) = line.strip_prefix("seed ")?.split_once(" broke ")?;
            Some((seed.parse().ok()?, line.to_owned()))
        });
        if failure.is_some() {
            return Ok(failure);
        }
    }
    Ok(None)
}

/// Runs one seed without a mistake.
fn passes(simulator: &Path, members: &str, seed: u64) -> anyhow::Result<bool> {
    let mut command = command(simulator, members);
    command.args(["--from", &seed.to_string(), "--seeds", "1"]);
    Ok(command.output().context("cannot run the simulator")?.status.success())
}

fn command(simulator: &Path, members: &str) -> Command {
    let mut command = Command::new(simulator);
    command.arg("--members").args(members.split(' '));
    command.env_remove(VARIABLE).stderr(Stdio::inherit());
    command
}
