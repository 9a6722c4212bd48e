//! A member in this process, on a simulated disk: starts after a kill or a power cut, and stops after a failure.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::channel;
use std::task::{Context, Waker};
use std::time::{Duration, Instant};

use prost::Message as _;
use quorate_logic::consensus::{self, Entry, EntryKind};
use quorate_logic::mvcc::{Limits, RowsError};
use quorate_logic::replica::{
    self, AutoCompaction, FlushGrowth, FlushLimits, LeaseConfig, MembershipConfig,
};
use quorate_logic::state_machine::{ConfChange, ConfChangeKind, FlushBatch, Member};
use quorate_member::peer::Peers;
use quorate_member::runtime::handle::Handle;
use quorate_member::runtime::{
    Assembled, BackgroundWork, Connections, Options, Owner, RunError, SegmentJob, assemble, start,
};
use quorate_member::telemetry::Metrics;
use quorate_proto::etcdserverpb::{InternalRaftRequest, LeaseGrantRequest};
use quorate_simulator::fs::{DiskFault, SimFs};
use quorate_storage::data_dir::DataDir;
use quorate_storage::recovery::{
    CreationFacts, Progress, RecoverError, Recovered, Report, Setup, Survival, recover,
};
use quorate_storage::state::{Identity, Rewrite, RewriteProgress, StateStore, StoreOptions};
use quorate_storage::wal::WalOptions;

/// Power cuts after each operation. Each loses another part of the data that was not synced.
const POWER_CUTS: u64 = 6;
const TICK: Duration = Duration::from_millis(100);

fn setup(disk: &SimFs) -> Setup {
    let member = Member { id: 1, name: "one".into(), ..Member::default() };
    Setup {
        fs: disk.shared(),
        data_dir: PathBuf::from("a/b/data"),
        wal_dir: None,
        cluster_id: 7,
        survival: Survival::default(),
        initial_members: vec![member.clone()],
        joining_members: Vec::new(),
        member,
        creation: CreationFacts::default(),
        incarnation: 9,
        wal: WalOptions { segment_bytes: 8192, segments_max: 2 },
        cache_bytes: 1 << 20,
        limits: Limits::window(1000),
    }
}

fn recover_on(disk: &SimFs) -> Result<Report, RecoverError> {
    recover(&setup(disk), &Progress::default()).map(|recovered| recovered.report)
}

/// A start that is killed leaves names of files that exist in memory only. The next start has to sync them.
#[test]
fn killed_start_then_power_cut_loses_nothing() {
    let whole = SimFs::new(1);
    recover_on(&whole).unwrap();
    for operation in 1..=whole.changes_total() {
        for cut in 0..POWER_CUTS {
            let disk = SimFs::new(1);
            disk.fail_at(operation, DiskFault::Kill);
            // A start that is killed after its last operation succeeds.
            let _ = recover_on(&disk);
            disk.kill();
            recover_on(&disk).unwrap();
            disk.crash(cut);
            assert!(!recover_on(&disk).unwrap().created, "killed at {operation}, power cut {cut}");
        }
    }
}

/// A survivor of three members whose log has a lease, and the removal of the survivor itself. Neither is committed.
fn lost_cluster() -> SimFs {
    let disk = SimFs::new(1);
    let mut setup = setup(&disk);
    setup.initial_members.extend([2, 3].map(|id| Member { id, ..Member::default() }));
    let mut recovered = recover(&setup, &Progress::default()).expect("the disk works");
    let lease_grant = Some(LeaseGrantRequest { ttl: 60, id: 7 });
    let grant = InternalRaftRequest { lease_grant, ..InternalRaftRequest::default() };
    let removal = ConfChange { id: 0, kind: ConfChangeKind::Remove, member: setup.member };
    let entries = [
        Entry { index: 4, term: 2, kind: EntryKind::ConfChange, data: removal.encode() },
        Entry { index: 5, term: 2, kind: EntryKind::Normal, data: grant.encode_to_vec().into() },
    ];
    recovered.wal.append(&entries, None).expect("the disk works");
    recovered.wal.sync().expect("the disk works");
    drop(recovered);
    disk.sync_all();
    disk.kill();
    disk
}

/// Starts with `--force-new-cluster`, as a server does after it has read the identity.
fn force_on(disk: &SimFs) -> Result<(Setup, Recovered), RecoverError> {
    let setup = setup(disk);
    let identity = DataDir::identity_at(&setup.fs, &setup.data_dir, None)?;
    let is_survivor = identity.is_some_and(|identity| identity.survivor.is_none());
    let survival = Survival { is_survivor, is_forced: true };
    let setup = Setup { cluster_id: 8, survival, ..setup };
    let recovered = recover(&setup, &Progress::default())?;
    Ok((setup, recovered))
}

#[test]
fn crashed_survivor_finishes_new_cluster() {
    let lost = lost_cluster();
    let mut operation = 0;
    loop {
        operation += 1;
        for cut in 0..POWER_CUTS {
            let disk = lost.fork(cut);
            disk.fail_at(disk.changes_total() + operation, DiskFault::Crash);
            let is_done = force_on(&disk).is_ok() && !disk.is_down();
            disk.crash(cut);
            disk.clear_plan();
            let (setup, recovered) = force_on(&disk).expect("the disk works");
            let owner = lead(&setup, recovered).0;
            assert!(owner.lessor().contains(7), "crash in {operation}, power cut {cut}");
            if is_done {
                return assert!(operation > 10, "a start of {operation} operations");
            }
        }
    }
}

fn open_store(disk: &SimFs) -> StateStore {
    let options = StoreOptions {
        cache_bytes: 1 << 20,
        identity: Identity { cluster_id: 7, incarnation: 9 },
        create: true,
        generation: 1,
    };
    StateStore::open(disk.shared(), Path::new("state.redb"), &options)
        .expect("the disk works")
        .store
}

fn flush(store: &mut StateStore, applied_index: u64) {
    let batch = FlushBatch { generation: 1, applied_index, revision: 1, ..FlushBatch::default() };
    store.flush(batch).expect("the disk works");
}

/// Returns whether the rewrite was finished.
fn rewrite(store: &mut StateStore) -> bool {
    let Ok(mut rewrite) = Rewrite::begin(store, 0) else { return false };
    loop {
        match rewrite.step(store, 100) {
            Ok(RewriteProgress::More) => {}
            Ok(RewriteProgress::CaughtUp) => return rewrite.finish(store).is_ok(),
            Err(_) => return false,
        }
    }
}

/// After a killed rewrite, a power cut must not bring back the store from before the rewrite: the log may be trimmed
/// for a later flush.
#[test]
fn killed_rewrite_then_power_cut_keeps_flush() {
    let mut offset = 0;
    loop {
        offset += 1;
        for cut in 0..POWER_CUTS {
            let disk = SimFs::new(1);
            let mut store = open_store(&disk);
            flush(&mut store, 1);
            disk.fail_at(disk.changes_total() + offset, DiskFault::Kill);
            if rewrite(&mut store) && !disk.is_down() {
                return assert!(offset > 5, "a rewrite of {offset} operations");
            }
            disk.kill();
            drop(store);
            let mut store = open_store(&disk);
            flush(&mut store, 2);
            disk.crash(cut);
            drop(store);
            assert_eq!(open_store(&disk).applied_index(), 2, "killed at {offset}, power cut {cut}");
        }
    }
}

/// A flusher that has ended: it takes batches and never answers.
struct EndedFlusher;

impl BackgroundWork for EndedFlusher {
    fn flush(&mut self, _: FlushBatch) {}

    fn prepare(&mut self, job: SegmentJob) {
        job.run();
    }
}

fn options(member: Member) -> Options {
    Options {
        replica: replica::Config {
            log: replica::LogLimits::default(),
            member,
            consensus: consensus::Config::new(1, 3),
            request_ticks: 70,
            flush: FlushLimits {
                batch_bytes: 1000,
                log_bytes: 1 << 20,
                interval_ticks: 10,
                unflushed_bytes_max: 10_000,
                growth: FlushGrowth::NONE,
            },
            auto_compaction: AutoCompaction::Off,
            compact_when_full: replica::CompactWhenFull::Never,
            disarm_below_bytes: None,
            disarms_unknown_alarms: false,
            lease: LeaseConfig { checkpoint_ms: None, extend_ms: 1000, retry_ms: 7000 },
            membership: MembershipConfig::default(),
            divergence_check: replica::DivergenceCheck::EntriesAndCompactions,
            boot_nonce: 1,
        },
        tick: TICK,
        first_request_id: 1,
        request_bytes_max: 1 << 20,
        fragment_bytes: 1 << 20,
        watch_log_bytes_max: 1 << 20,
        quota_bytes: None,
        lease_ttl_min_s: 2,
        request_timeout: None,
        slow_apply: Duration::MAX,
        index_file_interval_bytes: 1 << 20,
        space_limits: None,
    }
}

fn peers() -> Arc<Peers> {
    Arc::new(Peers::new(1, &Member::default(), Arc::new(Metrics::new(&[], false))))
}

/// Returns the owner of a member that leads.
fn leader() -> (Owner<EndedFlusher>, Handle) {
    let setup = setup(&SimFs::new(1));
    let recovered = recover(&setup, &Progress::default()).expect("the disk works");
    lead(&setup, recovered)
}

/// Runs a member until it leads alone.
fn lead(setup: &Setup, recovered: Recovered) -> (Owner<EndedFlusher>, Handle) {
    let metrics = Arc::new(Metrics::new(&[], false));
    let connections = Connections { metrics, peers: peers(), rewrites: channel().0 };
    let Assembled { core, handle, .. } =
        assemble(setup, recovered, options(setup.member.clone()), connections)
            .expect("the log continues");
    let mut owner = Owner::new(core, handle.clone(), EndedFlusher);
    while !owner.published().raft.leads_alone {
        owner.tick(TICK).expect("the disk works");
        owner.round().expect("the disk works");
    }
    (owner, handle)
}

/// An owner that misses the failure waits for ever for the last flush.
#[test]
fn stop_reports_failure_of_flusher() {
    let failure = || RowsError::Io("the disk is gone".into());
    let (mut owner, handle) = leader();
    handle.fail(&failure());
    let ended = owner.begin_stop(Ok(()));
    assert!(matches!(ended, Err(RunError::Failed(why)) if why.ends_with("the disk is gone")));

    let (mut owner, handle) = leader();
    owner.begin_stop(Ok(())).unwrap();
    assert!(!owner.flush_rest().unwrap(), "the flusher has a batch");
    handle.fail(&failure());
    let batch = handle.queue().next_batch(Instant::now());
    assert!(matches!(owner.take(batch), Err(RunError::Failed(_))));
}

/// A flusher that outlives its member would write into a data directory that another process can lock.
#[tokio::test]
async fn stopped_member_has_no_thread_left() {
    for fails in [true, false] {
        let setup = setup(&SimFs::new(1));
        let recovered = recover(&setup, &Progress::default()).expect("the disk works");
        let metrics = Arc::new(Metrics::new(&[], false));
        let running = start(&setup, recovered, options(setup.member.clone()), metrics, peers())
            .expect("threads can be started");
        if fails {
            running.handle.fail(&RowsError::Io("the disk is gone".into()));
        } else {
            running.handle.stop();
        }
        assert_eq!(running.ended().await.is_err(), fails);
        assert_eq!(Arc::strong_count(&setup.fs), 1, "a thread still holds the file system");
        assert!(setup.fs.lock(&setup.data_dir.join("lock")).is_ok());
    }
}

/// While a sync hangs, both the renewal of a lease and the tick that expires the lease have to wait.
#[test]
fn renewal_comes_before_late_tick() {
    const TTL_S: i64 = 1;
    let (mut owner, handle) = leader();
    let mut context = Context::from_waker(Waker::noop());
    let lease_grant = Some(LeaseGrantRequest { ttl: TTL_S, id: 7 });
    let grant = InternalRaftRequest { lease_grant, ..InternalRaftRequest::default() };
    let mut granted = Box::pin(handle.propose(grant.encode_to_vec().into()));
    assert!(granted.as_mut().poll(&mut context).is_pending());
    owner.take(handle.queue().next_batch(Instant::now())).unwrap();
    owner.round().unwrap();
    owner.tick(TICK).unwrap();
    owner.round().unwrap();

    let mut renewed = Box::pin(handle.renew(7));
    assert!(renewed.as_mut().poll(&mut context).is_pending());
    assert!(!owner.take_then_tick(Instant::now(), Duration::from_secs(1)).unwrap());
    owner.round().unwrap();
    assert_eq!(owner.published().leases.renewed, 1);
    assert!(owner.lessor().contains(7), "the renewed lease has expired");
    owner.take_then_tick(Instant::now(), Duration::from_secs(1)).unwrap();
    owner.round().unwrap();
    assert!(!owner.lessor().contains(7), "a lease without a renewal has to expire");
}
