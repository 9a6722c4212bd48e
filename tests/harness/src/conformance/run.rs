//! Runs the cases of a file, or records their replies from an etcd.

use std::path::{Path, PathBuf};

use anyhow::Context as _;

use super::members::Members;
use super::report;
use super::script::{Block, Case, Script};
use super::session::Session;
use super::step;
use crate::process::{Kind, Program};

/// The server that runs the cases.
#[derive(Clone, Debug)]
pub enum Target {
    /// A running server. Each case deletes its keys.
    Url(String),
    /// A cluster that is started for each file.
    Cluster {
        program: Program,
        members: usize,
        /// The member that gets the requests. `m0` leads.
        through: &'static str,
    },
}

impl Target {
    /// Returns a program that runs each file on a single member, or on as many as the file needs.
    pub fn of(program: Program) -> Target {
        Target::Cluster { program, members: 1, through: "m0" }
    }
}

/// The result of a case.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    Passed,
    /// The first difference, as text.
    Failed(String),
    /// The reason why the target cannot run the case.
    Skipped(&'static str),
    /// The feature that Quorate needs first.
    Later(&'static str),
}

/// The results of the cases of a file.
#[derive(Clone, Debug)]
pub struct Outcome {
    /// The name of the file.
    pub name: String,
    /// One for each case, in order.
    pub verdicts: Vec<Verdict>,
}

/// The number of cases by result.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    pub passed: usize,
    pub failed: usize,
    pub skipped: usize,
    pub later: usize,
}

impl Outcome {
    pub fn counts(&self) -> Counts {
        let mut counts = Counts::default();
        for verdict in &self.verdicts {
            let count = match verdict {
                Verdict::Passed => &mut counts.passed,
                Verdict::Failed(_) => &mut counts.failed,
                Verdict::Skipped(_) => &mut counts.skipped,
                Verdict::Later(_) => &mut counts.later,
            };
            *count += 1;
        }
        counts
    }

    /// Returns a line with the reason for each case that did not run.
    pub fn not_run(&self, script: &Script) -> Vec<String> {
        let line = |(case, verdict): (&Case, &Verdict)| {
            let reason = match verdict {
                Verdict::Skipped(reason) => (*reason).to_owned(),
                Verdict::Later(need) => format!("later: needs {need}"),
                Verdict::Passed | Verdict::Failed(_) => return None,
            };
            Some(format!("{}.txt:{}: {}: {reason}", script.name, case.line, case.title))
        };
        script.cases.iter().zip(&self.verdicts).filter_map(line).collect()
    }

    /// Returns the differences of all failed cases.
    pub fn failures(&self) -> impl Iterator<Item = &str> {
        self.verdicts.iter().filter_map(|verdict| match verdict {
            Verdict::Failed(difference) => Some(difference.as_str()),
            _ => None,
        })
    }
}

/// Returns the folder of the cases in the source tree.
pub fn folder() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).with_file_name("data").join("conformance")
}

/// Reads all files of a folder except the list of claims.
pub fn scripts(folder: &Path) -> anyhow::Result<Vec<Script>> {
    let mut scripts = Vec::new();
    for entry in std::fs::read_dir(folder).with_context(|| folder.display().to_string())? {
        let path = entry?.path();
        let name = path.file_stem().unwrap_or_default().to_string_lossy().into_owned();
        if name != "ids" && path.extension().is_some_and(|extension| extension == "txt") {
            scripts.push(Script::parse(&name, &std::fs::read_to_string(&path)?)?);
        }
    }
    scripts.sort_by(|one, other| one.name.cmp(&other.name));
    Ok(scripts)
}

/// Runs the cases of a file.
pub async fn run(script: &Script, target: &Target) -> anyhow::Result<Outcome> {
    let mut session = None;
    let mut verdicts = Vec::new();
    let is_quorate =
        matches!(target, Target::Cluster { program, .. } if program.kind == Kind::Quorate);
    for case in &script.cases {
        if let Some(need) = case.later.filter(|_| is_quorate) {
            verdicts.push(Verdict::Later(need));
            continue;
        }
        let verdict = match ready(&mut session, script, case, target).await? {
            Err(reason) => Verdict::Skipped(reason),
            Ok(session) => match differences(session, script, case, is_quorate).await {
                Ok(None) => Verdict::Passed,
                Ok(Some(difference)) => Verdict::Failed(difference),
                Err(error) => Verdict::Failed(report::aborted(script, case, &error)),
            },
        };
        if matches!(verdict, Verdict::Failed(_)) && matches!(target, Target::Cluster { .. }) {
            // The next case gets a new server, so that it does not inherit the problem.
            session = None;
        }
        verdicts.push(verdict);
    }
    Ok(Outcome { name: script.name.clone(), verdicts })
}

/// Runs the cases of a file on an etcd, and stores its replies as the expected ones.
pub async fn update(script: &mut Script, target: &Target) -> anyhow::Result<()> {
    let mut session = None;
    for case in script.cases.clone() {
        let label = format!("{}.txt:{}: {}", script.name, case.line, case.title);
        let ready = ready(&mut session, script, &case, target).await?;
        let session = ready.map_err(anyhow::Error::msg).with_context(|| label.clone())?;
        session.begin(&case).await.with_context(|| label.clone())?;
        for at in case.blocks.clone() {
            let Block::Step(written) = &mut script.blocks[at] else { continue };
            let replies = step::run(session, &written.input).await;
            written.expected = replies.with_context(|| label.clone())?;
        }
    }
    Ok(())
}

/// Returns a session for a case, or the reason why the target cannot run the case.
async fn ready<'a>(
    session: &'a mut Option<Session>,
    script: &Script,
    case: &Case,
    target: &Target,
) -> anyhow::Result<Result<&'a mut Session, &'static str>> {
    let is_used = match session {
        Some(session) if script.members.is_some_and(|members| members > 1) => {
            !session.restore().await? || case.needs_fresh
        }
        Some(session) if case.needs_fresh => session.revision().await? != 1,
        _ => false,
    };
    match target {
        Target::Cluster { members: 2.., .. } if script.members == Some(1) => {
            return Ok(Err("describes a single member"));
        }
        Target::Cluster { through, .. } if *through != "m0" && case.needs_leader => {
            return Ok(Err("needs the leader"));
        }
        Target::Cluster { program, members, through } => {
            if session.is_none() || is_used {
                let flags: Vec<&str> = script.flags.iter().map(String::as_str).collect();
                let mut program = program.clone().with(&flags);
                // An unplanned election would change the term in all replies.
                if script.members.is_none() && *members > 1 && !script.has_short_leases() {
                    program = program.patient();
                }
                let (members, is_different) =
                    (script.members.unwrap_or(*members), script.is_different);
                let start = move || match is_different {
                    true => Members::start_different(&program),
                    false => Members::start(&program, members),
                };
                let members = tokio::task::spawn_blocking(start).await??;
                let through = if script.members.is_some() { "m0" } else { through };
                *session = Some(Session::start(members, through).await?);
            }
        }
        Target::Url(_) if script.members.is_some_and(|members| members > 1) => {
            return Ok(Err("starts and ends members"));
        }
        Target::Url(_) if is_used => return Ok(Err("needs a store without any write before")),
        Target::Url(_) if case.needs_restart => {
            return Ok(Err("needs a server that can be killed"));
        }
        Target::Url(_) if case.later.is_some() => {
            return Ok(Err("changes the members or the version, which Quorate cannot do yet"));
        }
        Target::Url(_) if !script.flags.is_empty() => {
            return Ok(Err("needs a server that is started with other flags"));
        }
        Target::Url(url) => {
            if session.is_none() {
                *session = Some(Session::connect(url).await?);
                if let Some(connected) = session
                    && case.needs_fresh
                    && connected.revision().await? != 1
                {
                    return Ok(Err("needs a store without any write before"));
                }
            }
        }
    }
    Ok(session.as_mut().ok_or("the session is open"))
}

/// Runs a case up to its first difference, and returns the difference.
async fn differences(
    session: &mut Session,
    script: &Script,
    case: &Case,
    is_quorate: bool,
) -> anyhow::Result<Option<String>> {
    session.begin(case).await?;
    for step in script.steps(case) {
        let replies = match step::run(session, &step.input).await {
            Ok(replies) => replies,
            Err(error) => {
                session.check_running()?;
                return Err(error);
            }
        };
        let mut step = step.clone();
        if is_quorate && !step.of_quorate.is_empty() {
            step.expected = std::mem::take(&mut step.of_quorate);
        }
        if replies != step.expected {
            return Ok(Some(report::difference(script, case, &step, &replies)));
        }
    }
    Ok(None)
}
