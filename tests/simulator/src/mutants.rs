//! Known mistakes in the server: does the simulator find them?
//!
//! A check that never fails proves nothing. Each patch in `tests/mutants/` adds one mistake to the server, which is
//! made only if `crate::mutant("name of the patch")` returns true:
//!
//! ```text
//! Seeds: 20, members: 3                           an invariant must break within so many seeds; 1 member if not said
//! The owner thread reports writes ...             what the mistake is
//!
//! diff --git a/server/src/member/runtime/owner.rs ...
//! ```
//!
//! [`run`] copies the project to a scratch folder, applies all patches there, adds the function `mutant`, and
//! builds the simulator once. Then it runs that simulator without a mistake and once with each. So the shipped code
//! knows nothing of the mistakes.
//!
//! A patch needs only the lines that it changes, or one unchanged line next to new ones. The numbers in `@@` may be
//! wrong, but the lines must occur in the file as they are in the patch.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, ensure};

const PROJECT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");
const PATCHES: &str = "tests/mutants";
/// The environment variable that selects a mistake.
const VARIABLE: &str = "QUORATE_MUTANT";
/// The function that is added to `server/src/lib.rs` in the scratch folder.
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

/// Runs the simulator with each mistake and prints which invariant has found it. Returns whether all were found, and
/// nothing was found without a mistake. `scratch` keeps the build for the next time.
///
/// # Errors
/// If the patches do not apply or the simulator cannot be built or run.
pub fn run(scratch: &Path) -> anyhow::Result<bool> {
    let mutants = all()?;
    let simulator = build(scratch)?;
    let mut is_right = true;
    let sizes: BTreeSet<&str> = mutants.iter().map(|mutant| &*mutant.seeds.members).collect();
    for members in sizes {
        let same_size = mutants.iter().filter(|mutant| mutant.seeds.members == members);
        let max = same_size.map(|mutant| mutant.seeds.max).max().unwrap_or(0);
        let unexpected =
            first_failure(&simulator, None, &Seeds { max, members: members.to_owned() })?;
        is_right &= unexpected.is_none();
        let found = unexpected.as_deref().unwrap_or("no invariant broke, as expected");
        println!("{:<34}{found}", format!("(no mistake, members: {members})"));
    }
    let mut missed = 0;
    for Mutant { name, seeds } in &mutants {
        let found = first_failure(&simulator, Some(name), seeds)?;
        missed += usize::from(found.is_none());
        let found = found.unwrap_or_else(|| format!("NOT FOUND within {} seeds", seeds.max));
        println!("{name:<34}{found}");
    }
    println!("{} of {} mistakes found", mutants.len() - missed, mutants.len());
    Ok(is_right && missed == 0)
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
    let library = project.join("server/src/lib.rs");
    fs::write(&library, fs::read_to_string(&library)? + FUNCTION)?;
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

/// Runs seeds with a mistake, or without one. Returns the first line about a broken invariant.
fn first_failure(
    simulator: &Path,
    mutant: Option<&str>,
    Seeds { max, members }: &Seeds,
) -> anyhow::Result<Option<String>> {
    let mut command = Command::new(simulator);
    command.args(["--seeds", &max.to_string(), "--members"]).args(members.split(' '));
    command.env_remove(VARIABLE).stderr(Stdio::inherit());
    command.envs(mutant.map(|name| (VARIABLE, name)));
    let output = command.output().context("cannot run the simulator")?;
    let text = String::from_utf8_lossy(&output.stdout);
    let failure = text.lines().find(|line| line.starts_with("seed ") && line.contains(" broke "));
    let has_failed = !output.status.success() && mutant.is_none();
    Ok(failure.map(str::to_owned).or_else(|| has_failed.then(|| text.into_owned())))
}
