//! The flags of `quorate snapshot restore` and `resume`.
//!
//! Both commands take the flags of a member, and also flags of their own, such as `--bump-revision`. They end with the
//! command that starts the restored member. A member refuses the latter flags, so that command repeats only the former.
//!
//! `--dry-run` and `--ask` of `resume` are flags, and no variables: an older image must exit at them, instead of starting
//! a cluster.

use std::ffi::{OsStr, OsString};
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;
use std::sync::Arc;

use clap::Args;
use quorate_backup::archive::{Archive, Target, TimelineId, time_text};
use quorate_backup::commands::error::{SnapshotError, failed, restore_refused};
use quorate_backup::commands::restore::{
    self, NewMember, ONE_MOMENT, RestoreRequest, RestoreSource,
};
use quorate_backup::commands::resume::{self, Backups, ResumeRequest};
use quorate_backup::commands::retry::{RestoreAttempt, RestoreJob};
use quorate_backup::commands::snapshots::archive_at;
use quorate_backup::location::Location;
use quorate_backup::{BackupRestoreError, RestoreOptions};
use quorate_member::config::{self, Config, ConfigError};
use quorate_proto::input::{self, InputError};
use quorate_proto::jobs::{OWNER_VARIABLE, Report};
use quorate_proto::targets::RESTORED_REVISIONS;
use quorate_storage::bulk_fs::BulkFs;
use quorate_storage::data_dir::{DataDir, DataDirError};
use quorate_storage::fs::SharedFs;
use quorate_storage::os_fs::OsFs;
use quorate_storage::recovery::{RecoverError, Setup, survivor};
use quorate_storage::state::Compression;

use super::invocation::{BACKUP_HELP, DIRECTORY_HELP, Invocation};
use super::job::JobSettings;
use super::keys::{self, KeyFile};
use super::terminal::Terminal;
use crate::cli::common::flags::{ArgForms as _, Sourced, WithSource, hex_id};
use crate::cli::common::member_flags::MemberFlags;
use crate::cli::discovery::find_members;
use crate::lifecycle::{is_local, setup};

/// The first number that `--bump-revision` and `--min-revision` refuse.
const RAISE_END: i64 = 1 << 62;

/// Creates the data directory of a member from a snapshot or an archive
#[derive(Args)]
#[group(skip)]
#[command(
    after_help = "Run it once for each member of the new cluster, with the flags with which the member will \
    start.\n\n\
    Example:\n  \
    quorate snapshot restore saved.db --data-dir restored\n  \
    quorate snapshot restore s3://bucket/archive --data-dir restored --to-time '10m ago'"
)]
pub(super) struct RestoreArgs {
    #[arg(value_name = "SNAPSHOT", help = BACKUP_HELP)]
    pub(super) place: String,
    /// Restore an archive to this time, such as 2026-12-26T01:00:00Z or '10m ago'
    #[arg(long, value_name = "TIME", allow_hyphen_values = true)]
    to_time: Option<String>,
    /// Restore an archive to this revision
    #[arg(long, value_name = "NUMBER", value_parser = WithSource(input::revision))]
    #[arg(conflicts_with = "to_time")]
    to_revision: Option<Sourced<i64>>,
    /// Use this timeline of the archive, instead of the newest that fits
    #[arg(long, value_name = "ID", value_parser = WithSource(str::parse::<TimelineId>))]
    timeline: Option<Sourced<TimelineId>>,
    #[command(flatten)]
    flags: RestoreFlags,
    #[command(flatten)]
    member: MemberFlags,
}

/// Creates a lone member from the newest backup of SNAPSHOT_OWNER, or empty if it has none
#[derive(Args)]
#[group(skip)]
#[command(
    after_help = "The Kubernetes operator runs this command. On hosts, use `list` and `restore`.\n\n\
    Example:\n  \
    SNAPSHOT_OWNER=shop/demo quorate snapshot resume s3://bucket/backups --data-dir restored"
)]
pub(super) struct ResumeArgs {
    #[arg(value_name = "TARGET", help = DIRECTORY_HELP)]
    pub(super) place: String,
    /// Start from this backup of `list --write-out=json`, or `empty`, whatever else the target has
    #[arg(long, value_name = "ID")]
    choose: Option<String>,
    /// Write nothing; read the state that would come back if the cluster with this ID were lost
    #[arg(long, value_name = "CLUSTER", value_parser = cluster_id, conflicts_with = "choose")]
    dry_run: Option<u64>,
    /// Fail with the candidates for --choose, because their cluster was seen alive
    #[arg(long, switch(), conflicts_with = "choose")]
    ask: bool,
    #[command(flatten)]
    member: MemberFlags,
}

/// The flags that the restore of `etcdutl` has too, and that are no flags of a member.
#[derive(Args)]
#[group(skip)]
pub(in crate::cli) struct RestoreFlags {
    /// Accept a copy of a database file, which has no digest at its end
    #[arg(long, switch())]
    skip_hash_check: bool,
    /// Raise the revision and compact the history, so that old watches fail; 0 keeps both
    #[arg(long, value_name = "NUMBER", default_value = RESTORED_REVISIONS.to_string())]
    #[arg(value_parser = WithSource(|text: &str| raised(config::revision_flag(text))))]
    bump_revision: Sourced<i64>,
    /// Raise the revision at least to this one
    #[arg(long, value_name = "NUMBER", default_value = "0")]
    #[arg(value_parser = |text: &str| raised(input::revision(text)))]
    min_revision: i64,
    /// Restore a salvage that has lost the users; the cluster then asks for no login
    #[arg(long, switch())]
    accept_lost_users: bool,
    // etcdutl demands it together with --bump-revision, which implies it here.
    #[arg(long, switch(), help = "", hide = true)]
    mark_compacted: bool,
    // It tunes etcd's database.
    #[arg(long, value_name = "NUMBER", value_parser = config::size_flag::<u64>, hide = true)]
    initial_memory_map_size: Option<u64>,
}

fn cluster_id(text: &str) -> Result<u64, &'static str> {
    hex_id(text.as_bytes()).ok_or("expected a cluster ID in hexadecimal")
}

/// Checks the number of a flag that raises the revision. The new cluster needs revisions above it.
fn raised(number: Result<i64, InputError>) -> Result<i64, String> {
    match number.map_err(|error| error.to_string())? {
        number @ 0..RAISE_END => Ok(number),
        _ => Err("expected a number from 0 to 2^62 - 1".to_owned()),
    }
}

fn options(args: &RestoreFlags, job: &JobSettings, config: &Config) -> RestoreOptions {
    // The operator expresses `keepRevision` by a Job without the flag, also with an image that is newer than itself.
    let is_omitted = args.bump_revision.typed.is_none();
    let keeps_revision = is_omitted && job.signs.is_job();
    RestoreOptions {
        bump_revision: if keeps_revision { 0 } else { args.bump_revision.value },
        min_revision: args.min_revision,
        refuses_auth: job.refuses_auth,
        accepts_lost_users: args.accept_lost_users,
        data_bytes_max: job.data_bytes_max,
        compression: compression(config, job),
    }
}

/// The operator turns compression off by a Job without the variable, also with an image that is newer than itself.
fn compression(config: &Config, job: &JobSettings) -> Compression {
    match config.storage.compresses {
        None if job.signs.is_job() => Compression::of_setting(false),
        _ => crate::lifecycle::compression(config),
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
pub(super) fn begin(args: &RestoreArgs) -> Result<Config, SnapshotError> {
    let config = args.member.config_to_restore();
    let variable = std::env::var_os("ETCD_DATA_DIR");
    let typed = args.member.data_dir().or(variable.as_deref());
    announce(config.as_ref().ok(), typed)?;
    config.map_err(invalid)
}

/// `config` comes from [`begin`].
pub(super) async fn run(
    Invocation { place, keyring, job, .. }: &Invocation<'_>,
    args: &RestoreArgs,
    mut config: Config,
    report: &mut Report,
) -> Result<(), SnapshotError> {
    // A snapshot without a digest cannot be compared with the snapshot of an earlier attempt.
    let checks_digest = !args.flags.skip_hash_check;
    let attempt = match job.signs.is_job() && checks_digest {
        true => begin_attempt(&config, typed_choice(args), false).await?,
        false => RestoreAttempt::default(),
    };

    let chooses_state =
        args.to_time.is_some() || args.to_revision.is_some() || args.timeline.is_some();
    let archive = match chooses_state {
        true if matches!(place, Location::File(path) if path.is_file()) => {
            let action = format!("choose a state in {place}");
            return Err(failed(&action)(io::Error::other(ONE_MOMENT)));
        }
        true => Some(archive_at(place, keyring)?),
        false => Archive::find(place, keyring.clone()).await,
    };
    // An age must mean one time throughout. The archive refuses an invalid text, and names the times that it has.
    let fixed =
        |text: &String| quorate_base::text::time_ms(text).map_or_else(|_| text.clone(), time_text);
    let time = args.to_time.as_ref().map(fixed);
    let target = match (&time, &args.to_revision) {
        (Some(time), _) => Target::Time(time),
        (None, Some(revision)) => Target::Revision(revision.value),
        (None, None) => Target::Newest,
    };
    let source = match &archive {
        Some(archive) => RestoreSource::Archive {
            archive,
            target,
            timeline: args.timeline.as_ref().map(|id| id.value),
        },
        None => RestoreSource::Snapshot { keyring, checks_digest },
    };
    let request = RestoreRequest {
        place,
        source,
        options: options(&args.flags, job, &config),
        successor: job.successor()?,
        start_command: &args.member.start_command(),
    };
    let find_setup = async || discovered_setup(&mut config).await;
    restore::restore(&Terminal, &request, &attempt, find_setup, report).await?;
    warn_if_alone(&config);
    report_auth(&config, job, attempt, report);
    Ok(())
}

pub(super) async fn resume(
    invocation: &Invocation<'_>,
    args: &ResumeArgs,
    report: &mut Report,
) -> Result<(), SnapshotError> {
    let job = invocation.job;
    if let Some(lost) = args.dry_run {
        return resume::dry_run(&Terminal, backups(invocation, args)?, Some(lost), report)
            .await
            .map(drop);
    }
    let chosen = args.choose.as_deref();
    let config = args.member.config_to_restore().map_err(invalid)?;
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
        backups: backups(invocation, args)?,
        chosen,
        options,
        start_command: &args.member.start_command(),
    };
    resume::resume(&Terminal, &request, &attempt, setup_of(&config)?, report).await?;
    report_auth(&config, job, attempt, report);
    Ok(())
}

/// Creates the data directory of the member in `config`.
pub(in crate::cli) async fn restore_with(
    place: &Location,
    config: &mut Config,
    args: &RestoreFlags,
    key_file: Option<&KeyFile>,
) -> Result<(), SnapshotError> {
    let keyring = keys::given(key_file)?;
    let member = NewMember {
        host: &Terminal,
        setup: discovered_setup(config).await?,
        options: options(args, &JobSettings::read(None), config),
        attempt: &RestoreAttempt::default(),
    };
    let bump_revision = member.options.bump_revision;
    member.restore_snapshot(place, &keyring, !args.skip_hash_check).await?;
    warn_if_alone(config);
    // Users of these commands expect etcd's default, which keeps the revision.
    if bump_revision > 0 && args.bump_revision.typed.is_none() {
        super::terminal::warn(&format!(
            "raised the revision by {bump_revision} and compacted the history, so that old watches fail; \
             --bump-revision 0 keeps both"
        ));
    }
    Ok(())
}

/// Warns if a member that other hosts can reach was restored without a list of members.
///
/// The first host of a cluster that has grown has no such list in its settings. It would serve as a cluster of one, beside
/// the cluster that the other hosts restore.
fn warn_if_alone(config: &Config) {
    let mut urls = config.cluster.members.iter().flat_map(|member| &member.peer_urls);
    if config.join.is_alone_by_default && urls.any(|url| !is_local(url)) {
        super::terminal::warn(&format!(
            "no list of members is given, so {} is the only member of the restored cluster, and will accept writes on \
             its own. If it belongs to a larger cluster, do not start it: move {} aside, and restore again with the same \
             --initial-cluster (ETCD_INITIAL_CLUSTER) as on the other hosts",
            config.cluster.to_flag(),
            config.member.data_dir.join("member").display()
        ));
    }
}

fn backups<'a>(
    Invocation { place, keyring, job, .. }: &'a Invocation<'_>,
    args: &ResumeArgs,
) -> Result<Backups<'a>, SnapshotError> {
    let unset = || restore_refused(format!("set {OWNER_VARIABLE} to NAMESPACE/NAME"));
    let owner = job.owner()?.ok_or_else(unset)?;
    let living_namesakes = job.living_namesakes.as_ref();
    Ok(Backups { target: place, owner, keyring, were_seen_alive: args.ask, living_namesakes })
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
fn typed_choice(args: &RestoreArgs) -> Vec<String> {
    let flags = [
        ("to-time", args.to_time.as_deref().map(OsStr::new)),
        ("to-revision", args.to_revision.as_ref().and_then(|revision| revision.typed.as_deref())),
        ("timeline", args.timeline.as_ref().and_then(|id| id.typed.as_deref())),
    ];
    let typed =
        flags.into_iter().filter_map(|(name, text)| Some(format!("--{name}={}", text?.display())));
    std::iter::once("restore".to_owned()).chain(typed).collect()
}

async fn discovered_setup(config: &mut Config) -> Result<Setup, SnapshotError> {
    find_members(config).await.map_err(invalid)?;
    setup_of(config)
}

fn invalid(error: ConfigError) -> SnapshotError {
    SnapshotError::Config(error.to_string())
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
