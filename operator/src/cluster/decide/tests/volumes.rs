//! A cluster that grows a hundredfold without an edit of its spec.

use std::collections::BTreeSet;
use std::sync::Mutex;

use super::world::{Cloud, World};
use super::{for_seeds, turn};
use crate::cluster::backend_quota::rule::quota_for_volume;
use crate::cluster::decide::step::{Plan, Step};

const MIB: u64 = 1 << 20;
const GIB: u64 = 1 << 30;
const FIRST_LIVE_BYTES: u64 = 100 * MIB;
const MAX_BYTES: u64 = 100 * GIB;

struct Run {
    world: World,
    cloud: Cloud,
    /// The number of turns for which no operator runs.
    absent_turns: u32,
    /// The number of reconciles in a row that have seen a volume below its request.
    late_reconciles: u32,
    warnings: BTreeSet<String>,
    lost_members: u32,
}

impl Run {
    fn new(seed: u64) -> Self {
        let mut run = Self {
            world: World::new(seed),
            cloud: Cloud::new("1Gi", "100Gi"),
            absent_turns: 0,
            late_reconciles: 0,
            warnings: BTreeSet::new(),
            lost_members: 0,
        };
        run.cloud.live_bytes = FIRST_LIVE_BYTES;
        run.settle();
        run
    }

    /// Lets half an hour pass, with one reconcile unless the operator is down.
    fn turn(&mut self) {
        if self.absent_turns > 0 {
            self.absent_turns -= 1;
            self.world.advance();
        } else {
            let cluster = self.cloud.reconcile(&mut self.world);
            self.check_warning();
            let plan = turn(&mut self.world);
            assert!(!matches!(plan, Plan::Do(Step::RestartPod { .. })), "a member restarts");
            self.cloud.follow_step(&self.world, &cluster, &plan);
        }
        self.cloud.advance(&self.world);
    }

    /// Outlasts each fault, and the repairs and expansions that it has held up.
    fn settle(&mut self) {
        (0..100).for_each(|_| self.turn());
        assert!(self.world.is_as_wanted(), "{:#?}", self.world);
    }

    fn disturb(&mut self) {
        let ordinal = self.world.rng.u32(..3);
        match self.world.rng.u32(..400) {
            0..4 if self.world.is_as_wanted() && self.cloud.template_bytes().is_some() => {
                self.world.lose_disk(ordinal);
                self.cloud.advance(&self.world);
                self.lost_members += 1;
            }
            4..8 if self.absent_turns == 0 => self.absent_turns = self.world.rng.u32(1..6),
            // A new refusal begins only once the earlier expansions have arrived.
            8..24 if self.cloud.refusing_turns == 0 && self.cloud.warning().is_none() => {
                self.cloud.refusing_turns = self.world.rng.u32(1..24);
            }
            24 => {
                self.cloud.object.status = None;
                self.late_reconciles = 0;
            }
            _ => {}
        }
    }

    /// A refused or late expansion is reported by the reconcile that sees it.
    fn check_warning(&mut self) {
        let cloud = &self.cloud;
        let is_short = cloud.disks.values().any(|disk| disk.capacity_bytes < disk.requested_bytes);
        self.late_reconciles = if is_short { self.late_reconciles + 1 } else { 0 };
        if cloud.has_refused {
            assert_eq!(cloud.warning(), Some("ExpansionRefused"), "{cloud:#?}");
        } else if self.late_reconciles > 2 {
            assert_eq!(cloud.warning(), Some("ExpansionLate"), "{cloud:#?}");
        }
        self.warnings.extend(cloud.warning().map(str::to_owned));
    }

    fn check_sizes(&self) {
        let cloud = &self.cloud;
        assert!(cloud.live_bytes < cloud.quota_bytes, "a write fails: {cloud:#?}");
        for disk in cloud.disks.values() {
            let holds_data = cloud.live_bytes < quota_for_volume(disk.capacity_bytes);
            assert!(holds_data, "a member's volume is too small: {cloud:#?}");
        }
        let requests = cloud.disks.values().map(|disk| disk.requested_bytes);
        for bytes in requests.chain(cloud.template_bytes()) {
            assert!(bytes <= MAX_BYTES, "a request exceeds the spec: {cloud:#?}");
            let is_needed = bytes == GIB || 2 * cloud.live_bytes > quota_for_volume(bytes / 2);
            assert!(is_needed, "a volume has grown before the data: {cloud:#?}");
        }
    }

    /// Lets the data double every three days.
    fn grow_to(&mut self, live_bytes: u64) {
        while self.cloud.live_bytes < live_bytes {
            self.cloud.live_bytes = live_bytes.min(self.cloud.live_bytes / 200 * 201);
            self.disturb();
            self.turn();
            self.check_sizes();
        }
        self.settle();
    }
}

#[test]
fn cluster_grows_a_hundredfold_without_a_restart_or_a_failed_write() {
    let met = Mutex::new((BTreeSet::new(), 0));
    for_seeds(200, |seed| {
        let mut run = Run::new(seed);
        run.grow_to(100 * FIRST_LIVE_BYTES);
        let sizes = Vec::from_iter(run.cloud.disks.values().map(|disk| disk.capacity_bytes));
        assert_eq!(sizes, [MAX_BYTES; 3]);
        assert_eq!((run.cloud.template_bytes(), run.cloud.warning()), (Some(MAX_BYTES), None));

        // The limit is reported long before the quota of 20Gi, until the spec allows more.
        run.grow_to(11 * GIB);
        assert_eq!(run.cloud.warning(), Some("MaxSizeReached"));
        run.cloud.object.spec.storage.max_size.as_mut().unwrap().0 = "1Ti".to_owned();
        run.settle();
        assert_eq!((run.cloud.quota_bytes, run.cloud.warning()), (40 * GIB, None));

        let mut met = met.lock().unwrap();
        met.0.append(&mut run.warnings);
        met.1 += run.lost_members;
    });
    let (warnings, lost_members) = met.into_inner().unwrap();
    assert_eq!(Vec::from_iter(warnings), ["ExpansionLate", "ExpansionRefused", "MaxSizeReached"]);
    assert!(lost_members > 0, "the runs must lose members");
}
