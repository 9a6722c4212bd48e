//! Rehearses a migration beside a running member of etcd, and changes nothing there.
//!
//! ```text
//! etcd --- snapshot ---> conversion ---> scratch store <--- translation <--- committed entries of etcd's WAL
//!   |                                          |
//!   +--- HashKV at revision R ---- equal? -----+--- if not, a second snapshot shows the first differing row
//! ```
//!
//! The conversion and the translation are those of the migration in place, and the state machine is that of a member.
//! An *attempt* lasts from one snapshot to a gap in the WAL, a difference, or the end.
//!
//! - `source` makes the requests to etcd.
//! - `scratch` has the private directory, and the store in that directory.
//! - `attempt` replays the WAL, and decides which hashes are comparable.
//! - `bump` hashes like an etcd that was restored with `--bump-revision`.
//! - `difference` names the row behind unequal hashes.
//! - `report` has the result.

mod attempt;
mod bump;
mod difference;
mod report;
mod scratch;
mod source;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use self::attempt::Attempt;
pub(crate) use self::attempt::HashInterval;
pub(crate) use self::bump::bump_hashes;
use self::difference::Difference;
use self::report::Conversion;
pub(crate) use self::report::Report;
use quorate_backup::{Forecast, MigrateError, Migration};
use quorate_base::text;
use quorate_storage::etcd::{EtcdError, EtcdMember, FollowError, LiveWal};
use quorate_storage::recovery::Setup;
use quorate_storage::state::Compression;

use self::scratch::{ScratchDir, ScratchStore};
use self::source::Source;
use crate::client::Credentials;

/// The rehearsal starts over after so many listed differences, and ends at the next difference.
const LISTED_MAX: usize = 3;
/// The rehearsal ends after so many gaps without a compared revision between them. Each gap costs etcd a snapshot.
const FUTILE_GAPS_MAX: u32 = 5;
/// The pause at the end of the WAL, and between two checks for a signal.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The pause between two requests for etcd's status.
const STATUS_INTERVAL: Duration = Duration::from_secs(1);

/// The settings of a rehearsal, and its connections to the caller.
pub(crate) struct Plan<'a> {
    /// The member as a migration would see it. Its directories are etcd's.
    pub(crate) setup: Setup,
    pub(crate) compression: Compression,
    pub(crate) drops_v2: bool,
    /// The rehearsal chooses the endpoint of the member that owns the WAL.
    pub(crate) endpoints: Vec<String>,
    pub(crate) credentials: Credentials,
    /// The parent of the scratch directory.
    pub(crate) scratch_parent: PathBuf,
    pub(crate) duration: Option<Duration>,
    pub(crate) hash_interval: HashInterval,
    /// The number of requests to stop. The first request leads to a last comparison, and the second skips that.
    pub(crate) signals: &'a AtomicU32,
    /// Adds the findings about the member's settings and certificates.
    pub(crate) check_settings: &'a dyn Fn(&Migration, &mut Forecast),
    /// Takes each event, as a sentence.
    pub(crate) say: &'a dyn Fn(&str),
    /// Takes a line that replaces the previous one.
    pub(crate) show_progress: &'a dyn Fn(&str),
}

/// Why an attempt ends early.
#[derive(Debug, thiserror::Error)]
enum Stop {
    #[error(transparent)]
    Wal(#[from] FollowError),
    #[error("{0}")]
    Different(Difference),
    #[error("a signal has arrived")]
    Signal,
    /// A request to etcd has failed.
    #[error("{0}")]
    Request(String),
    #[error("{0}")]
    Unsuitable(String),
    #[error(transparent)]
    Etcd(#[from] EtcdError),
    #[error(transparent)]
    Migrate(#[from] MigrateError),
    #[error("cannot use {} for the scratch store: {error}; choose another --scratch-dir", path.display())]
    Scratch { path: PathBuf, error: io::Error },
    #[error("the scratch store has failed: {0}")]
    Store(Box<dyn std::error::Error>),
}

impl Stop {
    fn scratch(path: &Path) -> impl FnOnce(io::Error) -> Self {
        move |error| Self::Scratch { path: path.to_owned(), error }
    }

    fn store(error: impl std::error::Error + 'static) -> Self {
        Self::Store(Box::new(error))
    }
}

/// The state that outlasts an attempt.
struct Rehearsal<'a> {
    plan: &'a Plan<'a>,
    began: Instant,
    wal_dir: PathBuf,
    dir: ScratchDir,
    source: Source<'a>,
    /// The last snapshot has several members.
    has_peers: bool,
    report: &'a mut Report,
}

/// Rehearses until a signal, the end of the duration or an unlisted difference. Adds all findings to `report`.
pub(crate) fn run(plan: &Plan<'_>, report: &mut Report) {
    let began = Instant::now();
    let ended = Rehearsal::new(plan, report).and_then(Rehearsal::run);
    report.finish(began.elapsed(), ended.err().map(|stop| stop.to_string()));
}

impl<'a> Rehearsal<'a> {
    fn new(plan: &'a Plan<'a>, report: &'a mut Report) -> Result<Self, Stop> {
        let Setup { data_dir, wal_dir, .. } = &plan.setup;
        let database = data_dir.join("member/snap/db");
        match std::fs::File::open(&database) {
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                return Err(EtcdError::Io { path: database, error }.into());
            }
            _ if EtcdMember::exists(&data_dir.join("member")) => {}
            _ => return Err(MigrateError::NotEtcd { path: data_dir.clone() }.into()),
        }
        let wal_dir = wal_dir.clone().unwrap_or_else(|| data_dir.join("member/wal"));
        let etcd_dirs = [data_dir.as_path(), &wal_dir];
        let dir = ScratchDir::create(&plan.scratch_parent, etcd_dirs)?;
        if etcd_dirs.into_iter().any(|etcd_dir| dir.shares_disk_with(etcd_dir)) {
            let warning = "the scratch store is on etcd's disk, and may delay etcd's syncs; name another disk with --scratch-dir";
            report.warn_now(warning, plan.say);
        }
        Ok(Self {
            plan,
            began: Instant::now(),
            wal_dir,
            dir,
            source: Source::new(plan)?,
            has_peers: false,
            report,
        })
    }

    fn run(mut self) -> Result<(), Stop> {
        let mut min_index = 0;
        let mut futile_gaps = 0;
        loop {
            let compared = self.report.revisions.compared;
            let ended = self
                .begin(min_index)
                .and_then(|(store, wal)| Attempt::new(&mut self, store, wal).run());
            if self.report.revisions.compared > compared {
                futile_gaps = 0;
            }
            let reason = match ended {
                Ok(()) | Err(Stop::Signal) => return Ok(()),
                Err(Stop::Different(difference)) => {
                    let is_listed = difference.listed.is_some();
                    let reason = difference.to_string();
                    self.report.differences.push(difference);
                    if !is_listed || self.report.differences.len() > LISTED_MAX {
                        return Ok(());
                    }
                    reason
                }
                Err(stop @ Stop::Request(_)) if !self.has_begun() => return Err(stop),
                Err(stop @ (Stop::Wal(FollowError::Gap { .. }) | Stop::Request(_))) => {
                    futile_gaps += 1;
                    if futile_gaps > FUTILE_GAPS_MAX {
                        return Err(stop);
                    }
                    min_index = if let Stop::Wal(FollowError::Gap { index, .. }) = stop {
                        index
                    } else {
                        0
                    };
                    stop.to_string()
                }
                Err(stop) => return Err(stop),
            };
            if self.is_over() {
                self.report
                    .warn(format!("the rehearsal has ended instead of starting over: {reason}"));
                return Ok(());
            }
            (self.plan.say)(&format!("Starting over: {reason}."));
            self.report.start_overs.push(reason);
        }
    }

    fn has_begun(&self) -> bool {
        self.report.conversion.is_some()
    }

    fn signals(&self) -> u32 {
        self.plan.signals.load(Ordering::Relaxed)
    }

    fn is_over(&self) -> bool {
        self.signals() > 0 || self.plan.duration.is_some_and(|limit| self.began.elapsed() >= limit)
    }

    /// Converts a new snapshot that has at least the entry `min_index`.
    fn begin(&mut self, min_index: u64) -> Result<(ScratchStore, LiveWal), Stop> {
        let Plan { setup, drops_v2, check_settings, say, .. } = self.plan;
        self.dir.clear()?;

        // Wait for the member. At the first start, a failure is more likely a wrong flag than a restart.
        let status = loop {
            match self.source.choose(LiveWal::owner(&self.wal_dir)?) {
                Ok(status) if status.applied_index >= min_index => break status,
                Err(stop) if !self.has_begun() => return Err(stop),
                _ if self.is_over() => return Err(Stop::Signal),
                _ => std::thread::sleep(STATUS_INTERVAL),
            }
        };
        let member = format!("etcd {} at {}", status.version, self.source.endpoint());
        say(&format!("Taking a snapshot of {} from {member}.", text::size(status.database_bytes)));
        self.report.member = Some(member);
        let path = self.source.download(&self.dir, status.database_bytes, 1)?;

        // Check the snapshot as `migrate --check` would check the member.
        let member_dir = setup.data_dir.join("member");
        let etcd = EtcdMember::of_snapshot(&path, status.ids, &member_dir, &self.wal_dir)?;
        let wal = LiveWal::open(&self.wal_dir, etcd.inventory.applied_index)?;
        self.has_peers = etcd.inventory.members.len() > 1;
        let converting = Instant::now();
        let mut forecast =
            Forecast::new(setup, &etcd, self.plan.compression, *drops_v2, self.dir.path())?;
        let migration = Migration::Whole(Box::new(etcd));
        check_settings(&migration, &mut forecast);
        let Migration::Whole(etcd) = migration else {
            unreachable!("the migration was made above")
        };
        for refusal in std::mem::take(&mut forecast.refusals) {
            self.report.refuse(refusal, say);
        }
        forecast.warnings.into_iter().for_each(|warning| self.report.warn(warning));

        // Convert the snapshot, and open the result as a start would.
        self.dir.check_space(forecast.state_bytes)?;
        let store = ScratchStore::convert(self.plan, &etcd, self.dir.path())?;
        self.report.conversion = Some(Conversion {
            database_bytes: etcd.image.bytes(),
            needed_bytes: forecast.needed_bytes,
            seconds: converting.elapsed().as_secs_f64(),
        });
        if store.bump_row.is_some() {
            let warning = "etcd was once restored with --bump-revision, so `endpoint hashkv` will print another hash \
                           for the same keys after a migration";
            self.report.warn(warning.to_owned());
        }
        std::fs::remove_file(&path).map_err(Stop::scratch(&path))?;
        say(&format!("Following the WAL from revision {}.", store.revision()));
        Ok((store, wal))
    }
}
