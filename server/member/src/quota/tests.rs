//! Members with a key space each. A test plays the Raft log and the clock.

use std::collections::VecDeque;

use fastrand::Rng;
use quorate_logic::mvcc::testing::Store;
use quorate_logic::mvcc::{DeleteRange, KeyRange, KeySpace, Limits, Op, Put};

use super::account::{IN_FLIGHT_PUTS_MAX, KEY_MARGIN_BYTES};
use super::*;

struct Member {
    view: Arc<View>,
    quotas: Arc<Quotas>,
    now: Instant,
}

impl Member {
    fn new(quotas: &[Quota]) -> Self {
        let view = View::new(KeySpace::new(Limits::window(u64::MAX)));
        let member = Self { view, quotas: Arc::default(), now: Instant::now() };
        member.load(quotas);
        member
    }

    fn load(&self, quotas: &[Quota]) {
        self.quotas.replace(QuotaFile { version: "1".into(), quotas: quotas.into() }, &self.view);
    }

    /// Returns the ruling on the branch `success`, or the text of its refusal.
    fn judge(&self, txn: &Txn) -> Result<Ruling, String> {
        let mut applicant = Applicant { may_refuse: true, ..Applicant::default() };
        let ruling = self.quotas.judge(&mut applicant, txn, &self.view, self.now);
        applicant.refusals[0].as_ref().map_or(Ok(ruling), |refusal| Err(refusal.to_string()))
    }

    fn reserve(&self, txn: &Txn) -> Option<Reservation> {
        match self.judge(txn) {
            Ok(Ruling::Admitted(reservation)) => reservation,
            _ => None,
        }
    }

    fn apply(&self, txn: &Txn) {
        self.view.write().txn(txn, &|_| true, &Store::default()).unwrap().unwrap();
    }

    fn write(&self, ops: Vec<Op>) -> Result<(), String> {
        let txn = txn(ops, Vec::new());
        let ruling = self.judge(&txn)?;
        assert!(matches!(ruling, Ruling::Admitted(_)), "the write has to wait");
        self.apply(&txn);
        Ok(())
    }

    fn repayment(&self, op: Op) -> Option<Duration> {
        match self.judge(&one(op)).unwrap() {
            Ruling::Wait(delay) => delay.repayment,
            _ => None,
        }
    }

    fn usage(&self) -> QuotaUsage {
        self.quotas.report().quotas.remove(0)
    }
}

fn keys(prefix: &str, limit: u64) -> Quota {
    Quota { prefix: prefix.into(), keys: Some(limit), ..Quota::default() }
}

fn bytes(prefix: &str, limit: u64) -> Quota {
    Quota { prefix: prefix.into(), live_bytes: Some(limit), ..Quota::default() }
}

fn rate(prefix: &str, limit: u64) -> Quota {
    Quota { prefix: prefix.into(), written_bytes_per_second: Some(limit), ..Quota::default() }
}

fn put(key: &str, len: usize) -> Op {
    let value = Some(vec![0; len].into());
    Op::Put(Put { key: key.to_owned().into(), value, lease: Some(0), prev_kv: false })
}

fn delete(key: &str) -> Op {
    Op::DeleteRange(DeleteRange { keys: KeyRange::single(key.to_owned().into()), prev_kv: false })
}

fn txn(success: Vec<Op>, failure: Vec<Op>) -> Txn {
    Txn { compares: Vec::new(), success, failure }
}

fn one(op: Op) -> Txn {
    txn(vec![op], Vec::new())
}

#[test]
fn each_enclosing_prefix_limits_new_keys() {
    let member = Member::new(&[keys("a/", 3), keys("a/b/", 1), keys("a/c/", 9)]);
    member.write(vec![put("a/b/1", 0)]).unwrap();
    assert_eq!(
        member.write(vec![put("a/b/2", 0)]).unwrap_err(),
        "prefix quota exceeded: prefix \"a/b/\" has 1 keys, the write adds 1, and the limit is 1; \
         delete keys or raise the quota"
    );
    member.write(vec![put("a/c/1", 0), put("a/d", 0), put("a/b/1", 99), put("b", 0)]).unwrap();
    assert!(member.write(vec![put("a/c/2", 0)]).unwrap_err().contains("\"a/\" has 3 keys"));
    member.write(vec![delete("a/d")]).unwrap();
    member.write(vec![put("a/c/2", 0)]).unwrap();
}

#[test]
fn nested_transaction_counts_its_larger_branch() {
    let member = Member::new(&[keys("", 2)]);
    let nested = |failure| Op::Txn(txn(vec![put("a", 0)], failure));
    let two = nested(vec![put("b", 0), put("c", 0)]);
    assert!(member.write(vec![two, put("d", 0)]).unwrap_err().contains("adds 3"));
    member.write(vec![nested(vec![put("b", 0)]), put("d", 0)]).unwrap();
}

#[test]
fn full_prefix_can_always_be_cleaned_up() {
    let member = Member::new(&[bytes("", 100_000)]);
    member.write(vec![put("a", 49_000), put("b", 49_000), put("c", 200)]).unwrap();
    assert!(member.write(vec![put("d", 2000)]).unwrap_err().contains("limit is 100000"));
    member.write(vec![put("a", 60_000)]).expect("existing keys share a margin");
    member.write(vec![put("a", 62_000)]).unwrap_err();

    for limit in [100_000, 10] {
        member.load(&[bytes("", limit)]);
        member.write(vec![put("b", 50_000)]).expect("each key has a margin of its own");
        member.write(vec![put("a", 60_000)]).expect("the key does not grow");
    }
    // With more than 127 puts, the revision and the version of the key would take a further byte each.
    let lengths = (200..5000).step_by(32);
    let largest = lengths.take_while(|len| member.write(vec![put("c", *len)]).is_ok()).last();
    assert_eq!(largest, Some(200 + KEY_MARGIN_BYTES as usize));
    member.write(vec![put("c", 1), delete("a")]).unwrap();
}

#[test]
fn growth_by_other_means_spends_no_margin() {
    let member = Member::new(&[bytes("", 100)]);
    member.apply(&one(put("a", 1000)));
    member.write(vec![put("a", 6000)]).unwrap_err();
    // Another member still had space in the shared margin.
    member.apply(&one(put("a", 6000)));
    for _failed_compare in 0..20 {
        member.reserve(&one(put("a", 6100))).unwrap();
    }
    member.write(vec![put("a", 7000)]).unwrap();
    member.write(vec![put("a", 7100)]).unwrap_err();
}

#[test]
fn warning_quota_counts_and_lets_pass() {
    let quota = Quota { keys: Some(1), warns_only: true, ..rate("", 1000) };
    let member = Member::new(&[quota]);
    ["a", "b", "c"].iter().for_each(|key| member.write(vec![put(key, 600)]).unwrap());
    let usage = member.usage();
    assert_eq!((usage.sums.keys, usage.refused_writes, usage.delayed_writes), (3, 2, 1));
}

#[test]
fn rate_pays_for_applied_puts_of_all_members() {
    let mut member = Member::new(&[rate("a", 10_000)]);
    for _failed_write in 0..10 {
        member.reserve(&one(put("a", 9000))).unwrap();
    }
    member.write(vec![put("a", 9950)]).unwrap();
    assert_eq!(member.repayment(put("a", 0)), None, "the burst has paid");
    // A put that keeps its value writes the whole row again, here through another member.
    member.apply(&one(Op::Put(Put { key: "a".into(), value: None, lease: None, prev_kv: false })));
    assert_eq!(member.repayment(put("a", 0)).map(|time| time.as_millis()), Some(999));
    assert_eq!([put("b", 0), delete("a")].map(|op| member.repayment(op)), [None, None]);
    member.load(&[rate("a", 10_000), keys("b", 1)]);
    assert!(member.repayment(put("a", 0)).is_some(), "a reload forgives no debt");
    member.now += Duration::from_secs(1);
    assert_eq!(member.repayment(put("a", 0)), None);
}

#[tokio::test]
async fn reservation_survives_reload_and_wakes_next_write() {
    let member = Member::new(&[keys("b", 1)]);
    let reservation = member.reserve(&one(put("b1", 0))).unwrap();
    member.load(&[keys("a", 1), keys("b", 1)]);
    let mut applicant = Applicant::default();
    let second = one(put("b2", 0));
    let judge =
        |applicant: &mut _| member.quotas.judge(applicant, &second, &member.view, member.now);
    let Ruling::Wait(turn) = judge(&mut applicant) else { panic!("the first write is in flight") };
    applicant.wait(turn).await;
    let Ruling::Wait(delay) = judge(&mut applicant) else { panic!("the first write is in flight") };
    drop(reservation);
    applicant.wait(delay).await;
    assert!(matches!(judge(&mut applicant), Ruling::Admitted(Some(_))));
}

#[test]
fn puts_of_existing_keys_are_bounded_too() {
    let member = Member::new(&[keys("", 1)]);
    member.write(vec![put("a", 0)]).unwrap();
    let in_flight = Vec::from_iter((0..2000).map_while(|_| member.reserve(&one(put("a", 0)))));
    assert_eq!(in_flight.len() as u64, IN_FLIGHT_PUTS_MAX);
}

/// Floods members that apply the log at random speeds, and returns the usage at the end.
fn flood(quota: &Quota, member_count: usize, rng: &mut Rng) -> PrefixSums {
    let members =
        Vec::from_iter((0..member_count).map(|_| Member::new(std::slice::from_ref(quota))));
    let mut unapplied = Vec::from_iter(members.iter().map(|_| VecDeque::new()));
    let lags =
        Vec::from_iter((0..member_count).map(|position| 1 + rng.u32(..50) * position as u32));
    for step in 0..1000 * member_count {
        let called = rng.usize(..member_count);
        let write = Arc::new(one(put(&format!("{step:04}"), 50)));
        if let Some(reservation) = members[called].reserve(&write) {
            unapplied.iter_mut().for_each(|log| log.push_back((Arc::clone(&write), None)));
            unapplied[called].back_mut().unwrap().1 = Some(reservation);
        }
        if rng.u32(..3 * lags[called]) == 0 {
            unapplied[called]
                .drain(..)
                .for_each(|(write, _reserved)| members[called].apply(&write));
        }
    }
    unapplied[0].iter().for_each(|(write, _)| members[0].apply(write));
    members[0].usage().sums
}

#[test]
fn each_member_adds_at_most_one_percent() {
    const ROW_BYTES_MAX: u64 = 100;
    for seed in quorate_seeds::seeds(5) {
        let rng = &mut Rng::with_seed(seed);
        assert_eq!(flood(&keys("", 300), 1, rng).keys, 300, "seed {seed}");
        let used = flood(&keys("", 300), 3, rng).keys;
        assert!((300..=300 + 3 * 3).contains(&used), "seed {seed}: {used}");
        let used = flood(&bytes("", 30_000), 3, rng).live_bytes;
        assert!(
            (29_900..=30_000 + 3 * (300 + ROW_BYTES_MAX)).contains(&used),
            "seed {seed}: {used}"
        );
    }
}
