//! Turns facts into a plan that creates keys again. [`plan()`] does no I/O.
//!
//! The plan first looks at each key alone: is it back already, is its lease gone, has a new key taken its place? It
//! then drops the Kubernetes objects that could not live among the others, and orders the rest into transactions.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use prost::Message;
use quorate_logic::mvcc::stored::KeyValue;

use super::kubernetes::hazards::{Encodings, exposed_to_collector};
use super::kubernetes::rules::{self, Objects, Surroundings};
use super::kubernetes::{Object, order, routine};
use super::{DEFAULT_ROOT, State};

/// The default of `--max-txn-ops` in a member.
pub(super) const TRANSACTION_KEYS_MAX: usize = 128;
/// Most of the default of `--max-request-bytes` in a member.
const TRANSACTION_BYTES_MAX: usize = 1_400_000;
const SUSPECT: &str = "it has vanished too, but is encrypted, so its owner is unknown; `undelete --namespace` \
    brings it back together with its owner";

/// The write of one key.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Change {
    #[prost(bytes = "bytes", tag = "1")]
    pub(crate) key: Bytes,
    /// The value to put, or `None` to delete the key.
    #[prost(bytes = "bytes", optional, tag = "2")]
    pub(crate) value: Option<Bytes>,
    #[prost(int64, tag = "3")]
    pub(crate) lease: i64,
    /// The `mod_revision` that the key must still have. It is 0 for an absent key, as in a compare.
    #[prost(int64, tag = "4")]
    pub(crate) read_mod_revision: i64,
    #[prost(int64, tag = "5")]
    pub(crate) read_lease: i64,
    /// Earlier keys of the plan. If one of them cannot be written, this key is skipped too.
    #[prost(bytes = "bytes", repeated, tag = "6")]
    pub(super) prerequisites: Vec<Bytes>,
}

impl Change {
    /// Returns the write that turns the version `read` into the version `wanted`.
    pub(super) fn between(key: Bytes, read: Option<&KeyValue>, wanted: Option<&KeyValue>) -> Self {
        let read = read.map(|kv| kv.numbers).unwrap_or_default();
        Self {
            key,
            value: wanted.map(|kv| kv.value.clone()),
            lease: wanted.map_or(0, |kv| kv.numbers.lease),
            read_mod_revision: read.mod_revision,
            read_lease: read.lease,
            prerequisites: Vec::new(),
        }
    }

    /// Returns the namespace and the resource, if the change puts a Kubernetes object.
    pub(crate) fn kind(&self, root: &str) -> Option<(String, String)> {
        let Object { path, .. } = Object::read(root, &self.key, self.value.as_ref()?)?;
        Some((path.namespace, path.resource))
    }

    /// Returns whether a key, or its absence, already equals the result of this change.
    ///
    /// Controllers update a Kubernetes object as soon as it is back. A repeated command would then see other bytes, and
    /// report a conflict with its own earlier write. So if the change creates an object, the same UID is enough.
    pub(super) fn is_met_by(&self, root: &str, found: Option<&KeyValue>) -> bool {
        let (Some(value), Some(found)) = (&self.value, found) else {
            return self.value.is_none() && found.is_none();
        };
        let uid = |value: &Bytes| {
            Object::read(root, &self.key, value).filter(|it| !it.is_encrypted()).map(|it| it.uid)
        };
        let is_same_object = || uid(value).is_some_and(|old| uid(&found.value) == Some(old));
        let is_equal = found.value == *value && found.numbers.lease == self.lease;
        is_equal || (self.read_mod_revision == 0 && is_same_object())
    }
}

/// The reason why a key is not written.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Obstacle {
    /// A client has written the key since the plan.
    Changed,
    LeaseGone,
    Denied,
    TooLarge,
    /// The key exists with another value.
    Exists,
    /// A controller makes the object again, or Kubernetes does not need it.
    Remade,
    /// The source has no version from before the object's deletion.
    Terminating,
    NamespaceGone,
    /// Has the kind and the name of the owner, quoted.
    OwnerGone(String),
    /// Names the Service that has the address or the port.
    AddressInUse(String),
    /// The namespace or an owner could not be written.
    Prerequisite,
    /// The object exists, but terminates.
    Unfinished,
    /// Says why the API server may be unable to read the value.
    Undecodable(String),
    /// The driver of a volume has erased it, or would erase it.
    Reclaimed,
    /// The object records the present state of the control plane, such as a leader or an attached volume. An old
    /// version would be false.
    Current,
}

impl Obstacle {
    /// Whether `--force` overrides the obstacle.
    pub(crate) fn is_hazard(&self) -> bool {
        matches!(self, Self::Undecodable(_) | Self::Reclaimed | Self::Current)
    }
}

/// All that a plan depends on.
pub(super) struct Facts {
    /// The `--etcd-prefix` of Kubernetes.
    pub(super) root: String,
    /// The versions to bring back.
    pub(super) wanted: State,
    /// The current versions of the wanted keys, and of the objects to which the wanted objects refer.
    pub(super) current: State,
    pub(super) live_leases: BTreeSet<i64>,
    /// Keys that come back even if a controller would make them again, because the user has asked for exactly these.
    pub(super) demanded: BTreeSet<Bytes>,
    /// Encrypted objects outside the selection that have vanished too. The wanted objects may have owned them.
    pub(super) suspects: Vec<Bytes>,
    /// Finished Jobs that controllers have deleted routinely since the accident began. A guess may have taken them for
    /// a part of the accident, so the plan must leave them out.
    pub(super) expired: BTreeSet<Bytes>,
    /// Volumes that their driver has erased. The wanted version may be older than that, and still look healthy.
    pub(super) reclaimed: BTreeSet<Bytes>,
    /// The encodings of live values, by the prefix of their resource. A resource that the user cannot read is absent.
    pub(super) encodings: BTreeMap<Bytes, Encodings>,
    /// Whether the user accepts all hazards.
    pub(super) is_forced: bool,
}

impl Default for Facts {
    fn default() -> Self {
        Self {
            root: DEFAULT_ROOT.to_owned(),
            wanted: State::new(),
            current: State::new(),
            live_leases: BTreeSet::new(),
            demanded: BTreeSet::new(),
            suspects: Vec::new(),
            expired: BTreeSet::new(),
            reclaimed: BTreeSet::new(),
            encodings: BTreeMap::new(),
            is_forced: false,
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct Plan {
    /// Changes in any order, which the writer may batch.
    pub(crate) plain: Vec<Change>,
    /// The transactions of Kubernetes objects, in order.
    pub(crate) transactions: Vec<Vec<Change>>,
    pub(crate) skipped: Vec<(Change, Obstacle)>,
    /// The number of keys that are back already.
    pub(crate) present: u64,
    /// Keys that need the user's attention, each with a problem that the plan cannot solve.
    pub(crate) warnings: Vec<(Bytes, String)>,
    /// The PVCs that are back after the plan, but without their volumes.
    pub(crate) lost_claims: Vec<Bytes>,
    /// The objects in `transactions`.
    pub(super) objects: Objects,
    /// The terminating objects whose controllers would delete wanted objects again.
    pub(crate) unfinished: BTreeSet<Bytes>,
    /// The objects that the garbage collector may delete again, unless it has restarted.
    pub(super) exposed: Vec<Bytes>,
    /// The owners of exposed objects that an earlier undo has brought back. The garbage collector must have restarted
    /// since their deletion too.
    pub(super) returned_owners: Vec<Bytes>,
}

impl Plan {
    pub(crate) fn grants_access(&self, key: &Bytes) -> bool {
        self.objects.get(key).is_some_and(routine::grants_access)
    }

    /// Returns the changes in the order of writing.
    pub(crate) fn changes(&self) -> impl Iterator<Item = &Change> {
        self.plain.iter().chain(self.transactions.iter().flatten())
    }
}

pub(super) fn objects_in(root: &str, state: &State) -> Objects {
    let read = |kv: &KeyValue| Some((kv.key.clone(), Object::read(root, &kv.key, &kv.value)?));
    state.values().filter_map(read).collect()
}

/// Returns a plan that only creates keys. Each write demands that its key is absent.
pub(super) fn plan(facts: &Facts) -> Plan {
    let Facts { root, wanted, current, suspects, .. } = facts;
    let creation = |key: &Bytes| Change::between(key.clone(), None, wanted.get(key));
    let objects = objects_in(root, wanted);
    let existing = objects_in(root, current);
    let surroundings = Surroundings::new(&existing);
    let mut plan = plan_each_key(facts, &objects, &existing);
    plan.unfinished =
        objects.iter().filter_map(|(key, it)| surroundings.terminating(key, it)).collect();
    let mut planned = std::mem::take(&mut plan.objects);

    // Drop the objects that cannot come back. If such an object is an owner, the garbage collector would delete its
    // dependents at once, so they must be dropped too. Repeat until a round drops nothing.
    loop {
        let uids = rules::by_uid(&planned);
        let blocked: Vec<(Change, Obstacle)> = (planned.iter())
            .filter_map(|(key, it)| {
                let live = facts.encodings.get(&it.path.resource_prefix());
                let hazard =
                    || surroundings.hazard(it, &planned, live).filter(|_| !facts.is_forced);
                Some((creation(key), surroundings.obstacle(it, &planned, &uids).or_else(hazard)?))
            })
            .collect();
        if blocked.is_empty() {
            break;
        }
        for (change, obstacle) in blocked {
            planned.remove(&change.key);
            plan.skipped.push((change, obstacle));
        }
    }

    // Order the objects, and name the risks.
    plan.warnings.extend(
        suspects
            .iter()
            .filter(|key| !wanted.contains_key(*key))
            .map(|key| (key.clone(), SUSPECT.to_owned())),
    );
    let before = order::prerequisites(&planned);
    for keys in order::transactions(&planned) {
        let warning =
            |key: &&Bytes| Some(((*key).clone(), surroundings.warning(&planned[*key], &planned)?));
        plan.warnings.extend(keys.iter().filter_map(warning));
        let prerequisites =
            |key: &Bytes| before[key].iter().map(|first| (*first).clone()).collect();
        let changes: Vec<Change> = keys
            .iter()
            .map(|key| Change { prerequisites: prerequisites(key), ..creation(key) })
            .collect();
        plan.warnings.extend(size_warning(&changes));
        plan.transactions.push(changes);
    }
    // Check the volumes of the PVCs that are back already too, so that a repeated command still reports a lost volume.
    let back = objects.iter().filter(|(key, it)| {
        planned.contains_key(*key) || existing.get(*key).is_some_and(|live| live.uid == it.uid)
    });
    plan.lost_claims = back
        .filter(|(_, it)| surroundings.lacks_volume(it, &planned))
        .map(|(key, _)| key.clone())
        .collect();
    plan.objects = planned;
    find_exposed(&mut plan, facts, &existing);
    plan
}

/// Records the planned objects that the garbage collector may delete again, and their owners that are back already.
fn find_exposed(plan: &mut Plan, facts: &Facts, existing: &Objects) {
    // An owner is older than any version that refers to it. So if the owner's key is newer than the dependent's wanted
    // version, the owner was deleted, and an earlier undo has brought it back with the same UID.
    let has_returned = |owner: &Bytes, dependent: &Bytes| {
        facts.current[owner].numbers.create_revision > facts.wanted[dependent].numbers.mod_revision
    };
    let live = rules::by_uid(existing);
    for key in exposed_to_collector(&plan.objects, existing, has_returned) {
        let owners = plan.objects[key].owners.iter();
        let owners = owners.filter_map(|owner| live.get(owner.uid.as_str()).copied());
        plan.returned_owners.extend(owners.filter(|owner| has_returned(owner, key)).cloned());
        plan.exposed.push(key.clone());
    }
}

/// Sorts out the keys that are back already, or that have an obstacle of their own. The remaining plain keys go to
/// `plain`. The remaining objects go to `objects`, and are not yet ordered into transactions.
fn plan_each_key(facts: &Facts, objects: &Objects, existing: &Objects) -> Plan {
    let Facts { root, wanted, current, live_leases, demanded, expired, .. } = facts;
    let mut remade = rules::remade(objects);
    remade.extend(expired.iter().cloned());
    let mut plan = Plan::default();
    for (key, version) in wanted {
        let change = Change::between(key.clone(), None, Some(version));
        let object = objects.get(key);
        let is_back = change.is_met_by(root, current.get(key));
        let obstacle = if remade.contains(key) && !demanded.contains(key) {
            Some(Obstacle::Remade)
        } else if is_back && existing.get(key).is_some_and(|it| it.is_terminating) {
            Some(Obstacle::Unfinished)
        } else if is_back {
            plan.present += 1;
            continue;
        } else if change.lease != 0 && !live_leases.contains(&change.lease) {
            Some(Obstacle::LeaseGone)
        } else if current.contains_key(key) {
            Some(Obstacle::Exists)
        } else if facts.reclaimed.contains(key) && !facts.is_forced {
            Some(Obstacle::Reclaimed)
        } else {
            object.filter(|object| object.is_terminating).map(|_| Obstacle::Terminating)
        };
        match (obstacle, object) {
            (Some(obstacle), _) => plan.skipped.push((change, obstacle)),
            (None, Some(object)) => drop(plan.objects.insert(key.clone(), object.clone())),
            (None, None) => plan.plain.push(change),
        }
    }
    plan
}

pub(super) fn still_terminating(key: &[u8]) -> String {
    format!(
        "{} is still terminating, so its controllers would delete the objects again",
        quorate_base::text::key(key)
    )
}

/// Warns if an owner and its dependents probably do not fit into one transaction. The writer then splits them, and a
/// controller that sees the owner first may create a new dependent before the old one is back.
fn size_warning(changes: &[Change]) -> Option<(Bytes, String)> {
    let bytes: usize = changes.iter().map(Message::encoded_len).sum();
    let is_large = changes.len() > TRANSACTION_KEYS_MAX || bytes > TRANSACTION_BYTES_MAX;
    let [first, rest @ ..] = changes else { return None };
    let text = format!(
        "with its {} related objects, it exceeds the default limits of a transaction; stop their controllers first, \
         or these may create an object anew",
        rest.len()
    );
    (is_large && !rest.is_empty()).then(|| (first.key.clone(), text))
}
