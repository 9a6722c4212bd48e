//! The flags of `quorate snapshot restore` and `resume`.
//!
//! Both commands take the flags of a member, and also flags of their own, such as `--bump-revision`. They end with the
//! command that starts the restored member. A member refuses the latter flags, so that command repeats only the former.
//!
//! `--dry-run` and `--ask` of `resume` are flags, and no variables: an older image must exit at them, instead of starting
//! a cluster.

use std::collections::HashMap;
use std::ffi::{OsStr, OsString};
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;
use std::sync::Arc;

use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Command};
use quorate_proto::input::{self, InputError};
use quorate_proto::jobs::{OWNER_VARIABLE, Report};
use quorate_proto::shell::shell_word;
use quorate_proto::targets::RESTORED_REVISIONS;

use super::job::JobSettings;
use super::list::target_arg;
use super::terminal::Terminal;
use super::{Invocation, flag, keys, snapshot_or_archive};
use crate::cli::discovery::find_members;
use crate::cli::{config_of_stopped_member, variables};
use crate::config::{self, Config};
use crate::server::setup;
use crate::storage::bulk_fs::BulkFs;
use crate::storage::data_dir::{DataDir, DataDirError};
use crate::storage::fs::SharedFs;
use crate::storage::os_fs::OsFs;
use crate::storage::recovery::{RecoverError, Setup, survivor};
use crate::storage::state::Compression;
use crate::tools::backup::archive::{Archive, Target, TimelineId, time_text};
use crate::tools::backup::commands::error::{SnapshotError, failed, restore_refused};
use crate::tools::backup::commands::restore::{
    self, NewMember, ONE_MOMENT, RestoreRequest, RestoreSource,
};
use crate::tools::backup::commands::resume::{self, Backups, ResumeRequest};
use crate::tools::backup::commands::retry::{RestoreAttempt, RestoreJob};
use crate::tools::backup::commands::snapshots::archive_at;
use crate::tools::backup::location::Location;
use crate::tools::backup::{BackupRestoreError, RestoreOptions};

const TO_TIME: &str = "to-time";
const TO_REVISION: &str = "to-revision";
const TIMELINE: &str = "timeline";
/// The flags of `restore` that choose a state of an archive.
const TARGET_FLAGS: [&str; 3] = [TO_TIME, TO_REVISION, TIMELINE];
const SKIP_HASH_CHECK: &str = "skip-hash-check";
const ACCEPT_LOST_USERS: &str = "accept-lost-users";
const BUMP_REVISION: &str = "bump-revision";
const CHOOSE: &str = "choose";
const DRY_RUN: &str = "dry-run";
const ASK: &str = "ask";

/// The first number that `--bump-revision` and `--min-revision` refuse.
const RAISE_END: i64 = 1 << 62;

/// These flags may hold a password, which must not reach a log. A member that has data does not use them.
const UNREPEATED: [&str; 2] = ["discovery-user", "discovery-password"];

/// Returns `restore` without the flags of a member.
pub(super) fn command() -> Command {
    Command::new("restore")
        .about("Creates the data directory of a member from a snapshot or an archive")
        .after_help(
            "Run it once for each member of the new cluster, with the flags with which the member will \
             start.\n\n\
             Example:\n  \
             quorate snapshot restore saved.db --data-dir restored\n  \
             quorate snapshot restore s3://bucket/archive --data-dir restored --to-time '10m ago'",
        )
        .arg(snapshot_or_archive())
        .args(target_args())
        .args(restore_args())
}

/// Returns `resume` without the flags of a member.
pub(super) fn resume_command() -> Command {
    let help = "Start from this backup of `list --write-out=json`, or `empty`, whatever else the target has";
    let id =
        |text: &str| u64::from_str_radix(text, 16).or(Err("expected a cluster ID in hexadecimal"));
    let dry_run = Arg::new(DRY_RUN).long(DRY_RUN).value_name("CLUSTER").value_parser(id);
    let dry_run = dry_run.help(
        "Write nothing; read the state that would come back if the cluster with this ID were lost",
    );
    let ask =
        flag(ASK, "Fail with the candidates for --choose, because their cluster was seen alive");
    Command::new("resume")
        .about("Creates a lone member from the newest backup of SNAPSHOT_OWNER, or empty if it has none")
        .after_help(
            "The Kubernetes operator runs this command. On hosts, use `list` and `restore`.\n\n\
             Example:\n  \
             SNAPSHOT_OWNER=shop/demo quorate snapshot resume s3://bucket/backups --data-dir restored",
        )
        .arg(target_arg())
        .arg(Arg::new(CHOOSE).long(CHOOSE).value_name("ID").help(help))
        .args([dry_run, ask].map(|arg| arg.conflicts_with(CHOOSE)))
}

/// Returns the flags that choose a state of an archive.
fn target_args() -> [Arg; 3] {
    let arg =
        |name: &'static str, value, help| Arg::new(name).long(name).value_name(value).help(help);
    [
        arg(
            TO_TIME,
            "TIME",
            "Restore an archive to this time, such as 2026-12-26T01:00:00Z or '10m ago'",
        )
        .allow_hyphen_values(true),
        arg(TO_REVISION, "NUMBER", "Restore an archive to this revision")
            .value_parser(quorate_proto::input::revision)
            .conflicts_with(TO_TIME),
        arg(TIMELINE, "ID", "Use this timeline of the archive, instead of the newest that fits")
            .value_parser(str::parse::<TimelineId>),
    ]
}

/// Returns the flags of a restore that are no flags of a member.
pub(in crate::cli) fn restore_args() -> [Arg; 6] {
    let bump = |text: &str| raised(config::revision_flag(text));
    let floor = |text: &str| raised(input::revision(text));
    let number = |name: &'static str| Arg::new(name).long(name).value_name("NUMBER");
    [
        flag(SKIP_HASH_CHECK, "Accept a copy of a database file, which has no digest at its end"),
        number(BUMP_REVISION)
            .default_value(RESTORED_REVISIONS.to_string())
            .value_parser(bump)
            .help("Raise the revision and compact the history, so that old watches fail; 0 keeps both"),
        number("min-revision")
            .default_value("0")
            .value_parser(floor)
            .help("Raise the revision at least to this one"),
        flag(ACCEPT_LOST_USERS, "Restore a salvage that has lost the users; the cluster then asks for no login"),
        // etcdutl demands it together with --bump-revision, which implies it here.
        flag("mark-compacted", "").hide(true),
        // It tunes etcd's database.
        number("initial-memory-map-size").value_parser(config::size_flag::<u64>).hide(true),
    ]
}

/// Checks the number of a flag that raises the revision. The new cluster needs revisions above it.
fn raised(number: Result<i64, InputError>) -> Result<i64, String> {
    match number.map_err(|error| error.to_string())? {
        number @ 0..RAISE_END => Ok(number),
        _ => Err("expected a number from 0 to 2^62 - 1".to_owned()),
    }
}

/// Reads the flags of [`restore_args`].
fn options(args: &ArgMatches, job: &JobSettings, config: &Config) -> RestoreOptions {
    // The operator expresses `keepRevision` by a Job without the flag, also with an image that is newer than itself.
    let is_omitted = args.value_source(BUMP_REVISION) == Some(ValueSource::DefaultValue);
    let keeps_revision = is_omitted && job.signs.is_job();
    let bump_revision = *args.get_one(BUMP_REVISION).expect("it has a default");
    RestoreOptions {
        bump_revision: if keeps_revision { 0 } else { bump_revision },
        min_revision: *args.get_one("min-revision").expect("it has a default"),
        refuses_auth: job.refuses_auth,
        accepts_lost_users: args.get_flag(ACCEPT_LOST_USERS),
        data_bytes_max: job.data_bytes_max,
        compression: compression(config, job),
    }
}

/// The operator turns compression off by a Job without the variable, also with an image that is newer than itself.
fn compression(config: &Config, job: &JobSettings) -> Compression {
    match config.storage.compresses {
        None if job.signs.is_job() => Compression::of_setting(false),
        _ => crate::server::compression(config),
    }
}

/// Keeps the member from starting empty if the restore fails. This comes first, because any later step may fail.
///
/// `config` is missing if the member's flags are wrong. Then only the `typed` data directory is known, if any.
pub(in crate::cli) fn announce(
    config: Option<&Config>,
    typed: Option<&OsStr>,
) -> Result<(), SnapshotError> {
    let (data_dir, wal_dir) = match (config, typed) {
        (Some(Config { member, .. }), _) => (&*member.data_dir, member.wal_dir.as_deref()),
        // No shell has expanded a `~`, and a directory of that name would be dangerous to delete.
        (None, Some(typed)) if !matches!(typed.as_bytes(), [] | [b'~', ..]) => {
            (Path::new(typed), None)
        }
        (None, _) => return Ok(()),
    };
    let fs: SharedFs = Arc::new(OsFs);
    match DataDir::announce_restore(&fs, data_dir, wal_dir) {
        // Another process is creating a member there, perhaps an earlier attempt for which this one will wait.
        Ok(()) | Err(DataDirError::Locked { .. }) => Ok(()),
        // The caller reports the wrong flags.
        Err(_) if config.is_none() => Ok(()),
        Err(error) => Err(BackupRestoreError::from(RecoverError::from(error)).into()),
    }
}

/// Keeps the member from starting empty if a refused command line was meant as a restore.
///
/// For example, a script finds no backup, and so passes no file. The parser then returns no flags at all, so this
/// function looks for the data directory among the `words`. `variable` is the value of `ETCD_DATA_DIR`, if it counts.
pub fn announce_refused(words: impl Iterator<Item = OsString>, variable: Option<OsString>) {
    let words: Vec<OsString> = words.collect();
    let is_restore = words.windows(2).any(|pair| pair[0] == "snapshot" && pair[1] == "restore");
    let Some(data_dir) = typed_data_dir(&words).or(variable.as_deref()).filter(|_| is_restore)
    else {
        return;
    };
    let fs: SharedFs = Arc::new(OsFs);
    let check = || DataDir::check_not_restoring(&fs, Path::new(data_dir), None);
    let was_marked = check().is_err();
    // The caller reports the wrong command line.
    let _ = announce(None, Some(data_dir));
    // The user may only have wanted to see the usage, and must learn of the marker.
    if !was_marked && let Err(refusal) = check() {
        super::terminal::warn(&format!("a member would now refuse to start: {refusal}"));
    }
}

/// Returns the value of the last `--data-dir`.
fn typed_data_dir(words: &[OsString]) -> Option<&OsStr> {
    words.iter().enumerate().rev().find_map(|(position, word)| {
        if word == "--data-dir" {
            // After an empty shell variable, the next word is another flag.
            let value = words.get(position + 1).filter(|next| !next.as_bytes().starts_with(b"-"));
            return value.map(OsString::as_os_str);
        }
        word.as_bytes().strip_prefix(b"--data-dir=").map(OsStr::from_bytes)
    })
}

/// Reads the member's settings for `quorate snapshot restore`, and calls [`announce`].
pub(super) fn begin(args: &ArgMatches) -> Result<Config, SnapshotError> {
    let config = config_of_stopped_member(args);
    let variable = std::env::var_os("ETCD_DATA_DIR");
    let typed = args.get_raw("data-dir").and_then(Iterator::last).or(variable.as_deref());
    announce(config.as_ref().ok(), typed)?;
    Ok(config?)
}

/// `config` comes from [`begin`].
pub(super) async fn run(
    invocation: &Invocation<'_>,
    mut config: Config,
    report: &mut Report,
) -> Result<(), SnapshotError> {
    let Invocation { place, args, keyring, job } = *invocation;
    // A snapshot without a digest cannot be compared with the snapshot of an earlier attempt.
    let checks_digest = !args.get_flag(SKIP_HASH_CHECK);
    let attempt = match job.signs.is_job() && checks_digest {
        true => begin_attempt(&config, typed_choice(args), false).await?,
        false => RestoreAttempt::default(),
    };

    let archive = match TARGET_FLAGS.iter().any(|flag| args.contains_id(flag)) {
        true if matches!(place, Location::File(path) if path.is_file()) => {
            let action = format!("choose a state in {place}");
            return Err(failed(&action)(io::Error::other(ONE_MOMENT)));
        }
        true => Some(archive_at(place, keyring)?),
        false => Archive::find(place, keyring.clone()).await,
    };
    // An age must mean one time throughout. The archive refuses an invalid text, and names the times that it has.
    let fixed = |text: &String| crate::text::time_ms(text).map_or_else(|_| text.clone(), time_text);
    let time = args.get_one(TO_TIME).map(fixed);
    let target = match (&time, args.get_one(TO_REVISION)) {
        (Some(time), _) => Target::Time(time),
        (None, Some(revision)) => Target::Revision(*revision),
        (None, None) => Target::Newest,
    };
    let source = match &archive {
        Some(archive) => {
            RestoreSource::Archive { archive, target, timeline: args.get_one(TIMELINE).copied() }
        }
        None => RestoreSource::Snapshot { keyring, checks_digest },
    };
    let request = RestoreRequest {
        place,
        source,
        options: options(args, job, &config),
        successor: job.successor()?,
        start_command: &start_command(args),
    };
    let find_setup = async || discovered_setup(&mut config).await;
    restore::restore(&Terminal, &request, &attempt, find_setup, report).await?;
    report_auth(&config, job, attempt, report);
    Ok(())
}

pub(super) async fn resume(
    invocation: &Invocation<'_>,
    report: &mut Report,
) -> Result<(), SnapshotError> {
    let Invocation { args, job, .. } = *invocation;
    if let Some(&lost) = args.get_one::<u64>(DRY_RUN) {
        return resume::dry_run(&Terminal, backups(invocation)?, Some(lost), report)
            .await
            .map(drop);
    }
    let chosen = args.get_one::<String>(CHOOSE).map(String::as_str);
    let config = config_of_stopped_member(args)?;
    let attempt = match job.signs.is_job() {
        true => begin_attempt(&config, vec!["resume".to_owned()], chosen.is_some()).await?,
        false => RestoreAttempt::default(),
    };
    let options = RestoreOptions {
        bump_revision: RESTORED_REVISIONS.into(),
        min_revision: 0,
        refuses_auth: job.refuses_auth,
        accepts_lost_users: false,
        data_bytes_max: job.data_bytes_max,
        compression: compression(&config, job),
    };
    let request = ResumeRequest {
        backups: backups(invocation)?,
        chosen,
        options,
        start_command: &start_command(args),
    };
    resume::resume(&Terminal, &request, &attempt, setup_of(&config)?, report).await?;
    report_auth(&config, job, attempt, report);
    Ok(())
}

/// Creates the data directory of the member in `config`. `args` has the flags of [`restore_args`] and [`keys::file_arg`].
pub(in crate::cli) async fn restore_with(
    place: &Location,
    config: &mut Config,
    args: &ArgMatches,
) -> Result<(), SnapshotError> {
    let keyring = keys::given(args)?;
    let member = NewMember {
        host: &Terminal,
        setup: discovered_setup(config).await?,
        options: options(args, &JobSettings::read(args), config),
        attempt: &RestoreAttempt::default(),
    };
    let bump_revision = member.options.bump_revision;
    member.restore_snapshot(place, &keyring, !args.get_flag(SKIP_HASH_CHECK)).await?;
    // Users of these commands expect etcd's default, which keeps the revision.
    if bump_revision > 0 && args.value_source(BUMP_REVISION) == Some(ValueSource::DefaultValue) {
        super::terminal::warn(&format!(
            "raised the revision by {bump_revision} and compacted the history, so that old watches fail; \
             --{BUMP_REVISION} 0 keeps both"
        ));
    }
    Ok(())
}

fn backups<'a>(
    &Invocation { place, args, keyring, job }: &Invocation<'a>,
) -> Result<Backups<'a>, SnapshotError> {
    let unset = || restore_refused(format!("set {OWNER_VARIABLE} to NAMESPACE/NAME"));
    let owner = job.owner()?.ok_or_else(unset)?;
    let living_namesakes = job.living_namesakes.as_ref();
    Ok(Backups {
        target: place,
        owner,
        keyring,
        were_seen_alive: args.get_flag(ASK),
        living_namesakes,
    })
}

/// Waits for an earlier attempt of the Job. The other parameters are those of [`RestoreJob`].
async fn begin_attempt(
    config: &Config,
    choice: Vec<String>,
    is_chosen: bool,
) -> Result<RestoreAttempt, SnapshotError> {
    let job = RestoreJob {
        data_dir: &config.member.data_dir,
        wal_dir: config.member.wal_dir.as_deref(),
        is_lone: config.cluster.members.len() == 1,
        choice,
        is_chosen,
    };
    RestoreAttempt::begin(&Terminal, job).await
}

/// Returns [`RestoreJob::choice`] for `restore`.
fn typed_choice(args: &ArgMatches) -> Vec<String> {
    let typed = |flag: &str| Some(format!("--{flag}={}", args.get_raw(flag)?.next()?.display()));
    std::iter::once("restore".to_owned())
        .chain(TARGET_FLAGS.into_iter().filter_map(typed))
        .collect()
}

async fn discovered_setup(config: &mut Config) -> Result<Setup, SnapshotError> {
    find_members(config).await?;
    setup_of(config)
}

fn setup_of(config: &Config) -> Result<Setup, SnapshotError> {
    setup(config, Arc::new(BulkFs)).map_err(failed("start"))
}

/// Reports whether auth is on in the restored member, if the caller wants a report, and then ends the attempt.
///
/// The attempt lasts until the member has been read, or a retry could lock the data directory first.
fn report_auth(config: &Config, job: &JobSettings, attempt: RestoreAttempt, report: &mut Report) {
    report.auth = job.report_file.as_ref().and_then(|_| restored_auth(config));
    drop(attempt);
}

/// The operator admits clients without a certificate by this fact. So it is read from the disk, and any doubt is `None`.
fn restored_auth(Config { member, .. }: &Config) -> Option<bool> {
    let (path, wal_dir) = (&member.data_dir, member.wal_dir.as_deref());
    let fs: SharedFs = Arc::new(OsFs);
    let identity = DataDir::identity_at(&fs, path, wal_dir).ok()??;
    let data_dir = DataDir::open_unchanged(fs.clone(), path, wal_dir, identity).ok()?;
    Some(survivor::stored(&data_dir, &fs).ok()?.has_auth)
}

/// Returns a line for a shell, with each variable and each typed flag of a member.
fn start_command(args: &ArgMatches) -> String {
    let mut command = assignments() + "quorate";
    for flag in config::member_args() {
        let name = flag.get_id().as_str();
        let is_typed = args.value_source(name) == Some(ValueSource::CommandLine);
        if !is_typed || UNREPEATED.contains(&name) {
            continue;
        }
        for value in args.get_raw(name).into_iter().flatten() {
            let word = shell_word(value.as_bytes()).expect("an argument cannot contain a NUL");
            command.push_str(&format!(" --{name}={word}"));
        }
    }
    command
}

/// Returns the environment variables that have set a member's flags, as assignments that precede a command.
///
/// Without them, a member that is started in another shell would create an empty store in the default directory. They
/// cannot become flags, because a member refuses a flag whose variable is set too.
fn assignments() -> String {
    let set: HashMap<String, String> = variables().filter(|(_, value)| !value.is_empty()).collect();
    let mut assignments = String::new();
    for (flag, variable) in config::member_variables() {
        if let Some(value) = set.get(&variable).filter(|_| !UNREPEATED.contains(&flag)) {
            let word = shell_word(value.as_bytes()).expect("a variable cannot contain a NUL");
            assignments.push_str(&format!("{variable}={word} "));
        }
    }
    assignments
}
