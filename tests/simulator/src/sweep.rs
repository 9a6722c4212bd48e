//! The sweep: damages each page of a small store in each way, under a stopped, a killed and a running member.
//!
//! The member then serves reads, a watch, a hash and a state snapshot. It also writes, compacts, defragments and restarts.
//! Each result must equal that of an undamaged twin, or the member must report the damage as one that a peer can repair.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use prost::Message as _;
use quorate_logic::mvcc::read::ReadError;
use quorate_logic::mvcc::{KeyRange, RowsError};
use quorate_logic::watch::{Filter, Head, Interest, Pulled, Responses, StreamId};
use quorate_member::runtime::handle::Handle;
use quorate_proto::etcdserverpb as pb;
use quorate_storage::flusher::Step;
use quorate_storage::fs::OpenMode;
use quorate_storage::state::{SentForms, StateSource};

use super::clients::{Call, ReadPath, Success};
use super::fs::{Damage, PAGE_BYTES, SimFs};
use super::member::plan::MemberPlan;
use super::member::{Member, RunningMember, STORE_PATH};
use super::network::Network;
use super::runner::{Options, Record, Scenario, SeedReport, run_abortable};
use crate::invariants::Violation;
use crate::model::Request;
use quorate_seeds::Rng;

pub const SCENARIO: Scenario = Scenario { run_seed, possible: |_, _| false };

/// A call that needs more turns hangs.
const TURNS_MAX: usize = 10_000;
const COMPACTED: i64 = 10;

/// When the damage happens.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Moment {
    Stopped,
    Killed,
    Running,
}

/// Why a step has no result.
enum Ended {
    Reported,
    Unexplained(String),
}

/// Takes the result of each step, or `None` if the step has failed with a finding.
type Results<'a> = &'a mut dyn FnMut(Option<Vec<u8>>) -> Result<(), Ended>;

/// The store of one sweep, and the results of its undamaged twin.
struct Sweep {
    disk: SimFs,
    moment: Moment,
    compresses: bool,
    expected: Vec<Option<Vec<u8>>>,
    cases: Vec<(usize, Damage)>,
}

/// Sweeps one store. The seed decides the moment, the number of rows, the flipped bits and the copied pages.
fn run_seed(seed: u64, options: &Options) -> SeedReport {
    let moment = [Moment::Stopped, Moment::Killed, Moment::Running][(seed % 3) as usize];
    let sweep = Arc::new(Sweep::new(moment, options.compresses, Rng::new(seed)));
    let mut total = SeedReport::default();
    for &case in &sweep.cases {
        let sweep = Arc::clone(&sweep);
        let report = run_abortable(seed, move || sweep.run(case));
        total.damages.add(report.damages);
        total.failure = total.failure.or(report.failure);
    }
    total
}

impl Sweep {
    fn new(moment: Moment, compresses: bool, mut rng: Rng) -> Self {
        let disk = SimFs::new(1);
        assert!(
            fill(&disk, moment, compresses, rng.between(50, 70).cast_signed()).is_ok(),
            "an intact member fails"
        );
        let pages = disk.written_pages(Path::new(STORE_PATH));
        let file = disk
            .shared()
            .open(Path::new(STORE_PATH), OpenMode::Existing)
            .expect("the store exists");
        let mut contents = vec![0; file.len().expect("the disk has no faults") as usize];
        file.read_at(0, &mut contents).expect("the disk has no faults");
        drop(file);
        let mut cases = Vec::new();
        for &page in &pages {
            let mut kinds = vec![Damage::Zeros(512), Damage::Former, Damage::Unreadable];
            // The count of a page is in its third byte.
            kinds.push(Damage::Bit(16 + rng.index(3)));
            let bytes = *rng.pick(&[32, 512, 4096]);
            kinds.push(Damage::Bit(rng.index(8 * bytes)));
            kinds.push(Damage::CopyOf(*rng.pick(&pages)));
            kinds.extend(most_similar(&contents, page).map(Damage::CopyOf));
            cases.extend(kinds.into_iter().map(|damage| (page, damage)));
        }
        for &page in &pages {
            let flips = separator_flips(&contents[page * PAGE_BYTES as usize..], &mut rng);
            cases.extend(flips.into_iter().map(|damage| (page, damage)));
        }
        let mut sweep = Self { disk, moment, compresses, expected: Vec::new(), cases };
        let mut expected = Vec::new();
        let played = sweep.play(None, &mut |result| {
            expected.push(result);
            Ok(())
        });
        assert!(played.is_ok(), "an intact member fails");
        assert!(expected.iter().all(Option::is_some), "a false alarm");
        sweep.expected = expected;
        sweep
    }

    fn run(&self, case: (usize, Damage)) -> SeedReport {
        let mut found = Vec::new();
        let name = format!("{:?} {case:?}", self.moment);
        // Each result is compared at once, because redb may end the run later.
        let played = self.play(Some(case), &mut |result| {
            if result.is_some() && result != self.expected[found.len()] {
                return Err(Ended::Unexplained(format!("step {} gives other data", found.len())));
            }
            found.push(result);
            Ok(())
        });
        let mut record = Record::new(false);
        record.damages.pages = 1;
        record.damages.noticed = u64::from(found != self.expected);
        let verdict = match played {
            Err(Ended::Unexplained(text)) => {
                Err(Violation::new("damage is reported", format!("{name}: {text}")))
            }
            Ok(()) | Err(Ended::Reported) => Ok(()),
        };
        record.report(verdict, 0)
    }

    fn play(&self, case: Option<(usize, Damage)>, results: Results<'_>) -> Result<(), Ended> {
        let disk = self.disk.fork(1);
        let damage_if = |is_due: bool| {
            if let Some((page, damage)) = case.filter(|_| is_due) {
                disk.damage(Path::new(STORE_PATH), page, damage);
            }
        };
        damage_if(self.moment != Moment::Running);
        let mut process = Process::start(&disk, self.compresses)?;
        damage_if(self.moment == Moment::Running);
        process.read_all(COMPACTED, results)?;
        (0..8).try_for_each(|number| process.put(number, 1))?;
        process.compact(3 * COMPACTED)?;
        disk.kill();

        let mut process = Process::start(&disk, self.compresses)?;
        // The scrub and the rewrite must read the same file, and a rewrite first waits for the repeated compaction.
        let handle = process.member.handle.clone();
        let finished = process.finish(handle.compaction_finished(3 * COMPACTED))?;
        finished.map_err(|error| Ended::Unexplained(error.to_string()))?;
        process.member.scrub(true);
        let is_clean = finding(&handle).is_none();
        results(is_clean.then(Vec::new))?;
        let check_scrub = || match finding(&handle).filter(|_| is_clean) {
            Some(damage) => Err(Ended::Unexplained(format!("the scrub has missed: {damage}"))),
            None => Ok(()),
        };
        process.read_all(3 * COMPACTED, results)?;
        check_scrub()?;
        process.call(Call::Defragment)?;
        check_scrub()?;
        disk.kill();
        Process::start(&disk, self.compresses)?.read_all(3 * COMPACTED, results)
    }
}

/// Returns the mark of a member, or the failed read that its monitor would examine.
fn finding(handle: &Handle) -> Option<&str> {
    handle.damage().or(handle.has_failed_read().then_some("a failed read"))
}

/// Returns the page that has the most words in common with `page`. That is often an earlier version, with valid checksums.
fn most_similar(file: &[u8], page: usize) -> Option<usize> {
    let pages = Vec::from_iter(file.chunks(PAGE_BYTES as usize));
    let words = |page: usize| pages[page].windows(8).filter(|word| word[0] != word[1]);
    let own = BTreeSet::from_iter(words(page));
    let others = (1..pages.len())
        .filter(|other| pages[*other][0] == pages[page][0] && pages[*other] != pages[page]);
    others.max_by_key(|other| words(*other).filter(|word| own.contains(word)).count())
}

/// Returns flips that lower or raise a separator, if this is a branch page of the rows. A random bit rarely does that.
///
/// The layout is from redb's design document: a head, a checksum and a number for each child, the ends of the keys, the keys.
fn separator_flips(page: &[u8], rng: &mut Rng) -> Vec<Damage> {
    let [2, _, keys @ 1..100, 0, ..] = *page else { return Vec::new() };
    let ends_at = 8 + 24 * (usize::from(keys) + 1);
    let keys_at = ends_at + 4 * usize::from(keys);
    let ends = page[ends_at..keys_at - 4].as_chunks().0.iter();
    let starts = ends.map(|end| u32::from_le_bytes(*end) as usize).chain([keys_at]);
    // The eighth byte of a key is the lowest of its revision.
    let bytes = starts.map(|start| start + 7).filter(|byte| *byte < PAGE_BYTES as usize);
    bytes.map(|byte| Damage::Bit(8 * byte + rng.index(7))).collect()
}

/// Writes leases, roles and history in many flushes, so that pages have a former content.
fn fill(disk: &SimFs, moment: Moment, compresses: bool, puts: i64) -> Result<(), Ended> {
    let mut process = Process::start(disk, compresses)?;
    for number in 0..puts {
        // The number of leases stays the same.
        let lease_grant = Some(pb::LeaseGrantRequest { id: number + 1, ttl: 9000 });
        process.propose(&pb::InternalRaftRequest { lease_grant, ..Default::default() })?;
        if number > 3 {
            process.request(Request::LeaseRevoke(pb::LeaseRevokeRequest { id: number }))?;
        }
        if number % 6 == 0 {
            let auth_role_add = Some(pb::AuthRoleAddRequest { name: format!("role{number}") });
            process.propose(&pb::InternalRaftRequest { auth_role_add, ..Default::default() })?;
        }
        process.put(number, number % 3 + 1)?;
        if number % 11 == 5 {
            let delete = pb::DeleteRangeRequest {
                key: key(number - 2),
                range_end: if number == 49 { "l" } else { "" }.into(),
                ..Default::default()
            };
            process.request(Request::DeleteRange(delete))?;
        }
        if number == 30 {
            process.compact(COMPACTED)?;
        }
    }
    let mut member = process.member;
    if moment == Moment::Stopped {
        let failed =
            |error: quorate_member::runtime::RunError| Ended::Unexplained(error.to_string());
        member.begin_stop().map_err(failed)?;
        while !member.stop_step().map_err(failed)? {}
        return member.close().map_err(failed);
    }
    disk.kill();
    Ok(())
}

fn key(number: i64) -> bytes::Bytes {
    format!("k{}", number * number % 29).into()
}

/// A member that leads alone. It lists an unstarted peer, so that it goes on after a failed read.
struct Process {
    member: RunningMember,
    compresses: bool,
}

impl Process {
    fn start(disk: &SimFs, compresses: bool) -> Result<Self, Ended> {
        let mut plan = MemberPlan::for_cuts(&mut Rng::new(1));
        plan.store.cache_bytes = 4 << 10;
        plan.store.segment_bytes = 32 << 10;
        plan.store.index_file_interval_bytes = 1 << 20;
        plan.store.compresses = compresses;
        plan.window_bytes = 0;
        plan.step = 20;
        let mut member = Member::new((1, vec![1, 2]), disk.clone(), plan, Network::none());
        let mut process = match member.start().expect("a new member remembers no vote") {
            Ok(member) => Self { member, compresses },
            Err(_) if member.needs_repair() => return Err(Ended::Reported),
            Err(exit) => return Err(Ended::Unexplained(exit.text)),
        };
        let handle = process.member.handle.clone();
        handle.enable_repairs();
        process.finish(handle.linearize())?.map_err(|it| Ended::Unexplained(it.to_string()))?;
        process.member.set_ready();
        Ok(process)
    }

    /// Runs all threads until `future` has ended.
    fn finish<T>(&mut self, future: impl Future<Output = T>) -> Result<T, Ended> {
        let member = &mut self.member;
        let mut future = std::pin::pin!(future);
        for _ in 0..TURNS_MAX {
            if let Poll::Ready(output) =
                future.as_mut().poll(&mut Context::from_waker(Waker::noop()))
            {
                return Ok(output);
            }
            member.owner_turn().map_err(|error| {
                match member.handle.has_ended_for_repair(&error) {
                    true => Ended::Reported,
                    false => Ended::Unexplained(error.to_string()),
                }
            })?;
            while !matches!(member.flusher_step(), Some(Step::Idle) | None) {}
            member.deliver_replies();
        }
        Err(Ended::Unexplained("a call hangs".to_owned()))
    }

    /// Returns `None` if the call has failed with a finding.
    fn call(&mut self, call: Call) -> Result<Option<Success>, Ended> {
        match self.finish(self.member.api.clone().call(call, ReadPath::Unary))? {
            Err(status) if finding(&self.member.handle).is_none() => {
                Err(Ended::Unexplained(status.to_string()))
            }
            answer => Ok(answer.ok()),
        }
    }

    fn request(&mut self, request: Request) -> Result<Option<Vec<u8>>, Ended> {
        Ok(match self.call(Call::Request(0, request))? {
            Some(Success::Reply(crate::model::Reply::Range(reply))) => Some(reply.encode_to_vec()),
            Some(Success::Reply(reply)) => Some(format!("{reply:?}").into_bytes()),
            _ => None,
        })
    }

    fn propose(&mut self, command: &pb::InternalRaftRequest) -> Result<(), Ended> {
        let handle = self.member.handle.clone();
        let proposed = self.finish(handle.propose(command.encode_to_vec().into()))?;
        proposed.map(drop).map_err(|error| Ended::Unexplained(error.to_string()))
    }

    fn put(&mut self, number: i64, lease: i64) -> Result<(), Ended> {
        let mut value = vec![number as u8; if number == 40 { 6000 } else { 500 }];
        if self.compresses {
            // A third of the values do not shrink, so each page has rows of both forms.
            let random_bytes = if number % 3 == 0 { value.len() } else { value.len() / 2 };
            value[..random_bytes]
                .copy_from_slice(&Rng::new(number.unsigned_abs()).bytes(random_bytes));
        }
        let put =
            pb::PutRequest { key: key(number), value: value.into(), lease, ..Default::default() };
        self.request(Request::Put(put)).map(drop)
    }

    fn compact(&mut self, revision: i64) -> Result<(), Ended> {
        self.request(Request::Compact(pb::CompactionRequest { revision, physical: true })).map(drop)
    }

    fn read_all(&mut self, oldest: i64, results: Results<'_>) -> Result<(), Ended> {
        for revision in [oldest, 45, 0] {
            let all = pb::RangeRequest {
                key: "k".into(),
                range_end: "l".into(),
                revision,
                ..Default::default()
            };
            results(self.request(Request::Range(all))?)?;
        }
        results(self.request(Request::HashKv(pb::HashKvRequest { revision: 0 }))?)?;

        let handle = self.member.handle.clone();
        let events = watch(&handle, oldest).map_err(|error| handle.fail(&error)).ok();
        results(events.clone())?;
        let capture =
            self.finish(handle.capture())?.map_err(|it| Ended::Unexplained(it.to_string()))?;
        let mut source = StateSource::new(
            &capture.history,
            &capture.inventory,
            capture.origin.clone(),
            handle.rows().clone(),
            SentForms::AsStored,
        );
        let mut state = Vec::new();
        let read = std::iter::from_fn(|| source.next_part().transpose()).try_for_each(|part| {
            let part = part?;
            state.extend(
                part.records.into_iter().flat_map(|it| [it.key, it.value.unwrap_or_default()]),
            );
            let rows = part.rows.iter().map(|row| row.to_plain().expect("no corrupt row is sent"));
            state.extend(rows.map(|row| row.stored));
            Ok::<_, ReadError>(())
        });
        if let Err(ReadError::Rows(error)) = &read {
            handle.fail(error);
        }
        results(read.is_ok().then(|| state.concat()))?;
        if (events.is_none() || read.is_err()) && finding(&handle).is_none() {
            return Err(Ended::Unexplained("a read fails without a finding".to_owned()));
        }
        Ok(())
    }
}

/// Returns the events from `start_revision` on.
fn watch(handle: &Handle, start_revision: i64) -> Result<Vec<u8>, RowsError> {
    let hub = handle.watches().hub();
    let stream = hub.open("a simulated client".to_owned());
    let events = read_stream(handle, stream, start_revision);
    // No thread advances the hub here, so a remaining watcher would delay each compaction for ever.
    hub.close(stream);
    events
}

fn read_stream(
    handle: &Handle,
    stream: StreamId,
    start_revision: i64,
) -> Result<Vec<u8>, RowsError> {
    let hub = handle.watches().hub();
    let filter = Filter::default();
    let interest = Interest {
        range: KeyRange::all(),
        start_revision,
        watch_id: 0,
        filter,
        progress_notify: false,
        fragment: false,
    };
    hub.create(stream, interest, handle.view()).expect("the stream is open");
    let mut events = Vec::new();
    loop {
        let mut responses = Responses::new(Head { cluster_id: 1, member_id: 1, raft_term: 1 });
        match hub.pull(stream, &mut responses, Waker::noop()) {
            Pulled::Lagging(mut scan) => while !scan.step(hub, handle.view(), &**handle.rows())? {},
            Pulled::Idle | Pulled::Closed if responses.is_empty() => return Ok(events),
            _ => {}
        }
        for message in super::clients::watches::messages(responses) {
            let response = pb::WatchResponse::decode(message).expect("the hub has encoded it");
            events.extend(response.events.iter().flat_map(prost::Message::encode_to_vec));
        }
    }
}
