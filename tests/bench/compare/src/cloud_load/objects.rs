//! The objects of a small Kubernetes cluster, and how often each kind is written. Their values do not compress.

use std::f64::consts::TAU;
use std::ops::Range;

use bytes::Bytes;
use fastrand::Rng;
use quorate_harness::load::noise;
use quorate_proto::etcdserverpb::compare::{CompareTarget, TargetUnion};
use quorate_proto::etcdserverpb::request_op::Request;
use quorate_proto::etcdserverpb::{Compare, PutRequest, RangeRequest, RequestOp, TxnRequest};

#[derive(Debug)]
struct Kind {
    name: &'static str,
    value_bytes: f64,
    percent_of_writes: usize,
    percent_of_keys: usize,
}

const LEASES: &str = "leases";
static KINDS: [Kind; 5] = [
    Kind { name: LEASES, value_bytes: 540.0, percent_of_writes: 60, percent_of_keys: 2 },
    Kind { name: "events", value_bytes: 750.0, percent_of_writes: 15, percent_of_keys: 28 },
    Kind { name: "pods", value_bytes: 4400.0, percent_of_writes: 15, percent_of_keys: 40 },
    Kind { name: "nodes", value_bytes: 6700.0, percent_of_writes: 5, percent_of_keys: 2 },
    Kind { name: "custom", value_bytes: 2900.0, percent_of_writes: 5, percent_of_keys: 28 },
];
const KEYS_OF_A_KIND_MIN: usize = 99;
const NAMESPACES: usize = 97;
/// All values are slices that begin in the first half of so many random bytes.
const NOISE_BYTES: usize = 1 << 20;
/// The standard deviation of the logarithm of a size.
const SIZE_SIGMA: f64 = 0.3;

#[derive(Debug)]
struct Object {
    kind: &'static Kind,
    key: Bytes,
    mod_revision: i64,
}

/// The load's record of the store. An object is named by its position.
#[derive(Debug)]
pub(crate) struct Store {
    pub(crate) rng: Rng,
    noise: Bytes,
    objects: Vec<Object>,
    /// The objects of a kind, once for each percent of the writes that go to that kind.
    kinds_by_percent: Vec<Range<usize>>,
    revision: i64,
}

impl Store {
    pub(crate) fn new(count: u32, seed: u64) -> Self {
        let mut objects = Vec::new();
        let mut kinds_by_percent = Vec::new();
        for kind in &KINDS {
            let first = objects.len();
            let keys = (count as usize * kind.percent_of_keys / 100).max(KEYS_OF_A_KIND_MIN);
            objects.extend((0..keys).map(|number| {
                let namespace = number % NAMESPACES;
                let key =
                    format!("/registry/{}/namespace-{namespace}/object-{number:020}", kind.name);
                Object { kind, key: key.into(), mod_revision: 0 }
            }));
            kinds_by_percent.extend(vec![first..objects.len(); kind.percent_of_writes]);
        }
        let noise = noise(NOISE_BYTES).into();
        Self { rng: Rng::with_seed(seed), noise, objects, kinds_by_percent, revision: 0 }
    }

    pub(crate) fn count(&self) -> usize {
        self.objects.len()
    }

    /// Returns the highest revision that a write has reported.
    pub(crate) fn revision(&self) -> i64 {
        self.revision
    }

    pub(crate) fn record_write(&mut self, object: usize, mod_revision: i64) {
        self.objects[object].mod_revision = mod_revision;
        self.revision = self.revision.max(mod_revision);
    }

    /// Returns all objects in a random order.
    pub(crate) fn shuffled(&mut self) -> Vec<usize> {
        let mut objects: Vec<_> = (0..self.count()).collect();
        self.rng.shuffle(&mut objects);
        objects
    }

    /// Draws the object of the next request.
    pub(crate) fn draw(&mut self) -> usize {
        let percent = self.rng.usize(..self.kinds_by_percent.len());
        self.rng.usize(self.kinds_by_percent[percent].clone())
    }

    pub(crate) fn value(&mut self, bytes: usize) -> Bytes {
        let start = self.rng.usize(..NOISE_BYTES / 2);
        self.noise.slice(start..start + bytes)
    }

    pub(crate) fn get(&self, object: usize) -> RangeRequest {
        RangeRequest { key: self.objects[object].key.clone(), ..Default::default() }
    }

    /// Leases hardly vary in size. The sizes of other objects have a log-normal distribution.
    pub(crate) fn put(&mut self, object: usize) -> RequestOp {
        let kind = self.objects[object].kind;
        let factor = if kind.name == LEASES {
            0.95 + 0.1 * self.rng.f64()
        } else {
            (SIZE_SIGMA * self.standard_normal()).exp()
        };
        let value = self.value((kind.value_bytes * factor) as usize);
        let put = PutRequest { key: self.objects[object].key.clone(), value, ..Default::default() };
        RequestOp { request: Some(Request::RequestPut(put)) }
    }

    /// Writes as kube-apiserver does: puts the object if its revision is as expected, and otherwise reads it.
    pub(crate) fn update(&mut self, object: usize) -> TxnRequest {
        let is_unchanged = Compare {
            target: CompareTarget::Mod.into(),
            key: self.objects[object].key.clone(),
            target_union: Some(TargetUnion::ModRevision(self.objects[object].mod_revision)),
            ..Default::default()
        };
        TxnRequest {
            compare: vec![is_unchanged],
            success: vec![self.put(object)],
            failure: vec![RequestOp { request: Some(Request::RequestRange(self.get(object))) }],
        }
    }

    /// Uses the Box-Muller transform.
    fn standard_normal(&mut self) -> f64 {
        let radius = (-2.0 * (1.0 - self.rng.f64()).ln()).sqrt();
        radius * (TAU * self.rng.f64()).cos()
    }
}
