//! Lists each *loss* in a history: a key that was deleted, or a Kubernetes object that began to terminate. Pure.
//!
//! A loss may have *causes*: the loss of its namespace, of its CRD, or of all its owners. Controllers change objects
//! while they tear them down, so a loss names the last version from before its causes.
//!
//! ```text
//! revision    5       6                7       8       9
//!             put a   put namespace!   put a   del a   del namespace
//! losses      the namespace from 6 to 9; a at 8, caused by the namespace, with its version of revision 5
//! ```
//!
//! The ledger keeps no values, and guesses nothing from pauses.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::deletion::{Moment, is_lock};
use super::history::Coverage;
use super::kubernetes::{Details, Object, Owner, helm, routine};
use crate::logic::mvcc::stored::{KeyValue, Numbers};
use crate::tools::backup::archive::Event;

/// Positions in [`Ledger::losses`].
pub(super) type LossSet = BTreeSet<usize>;

#[derive(Debug)]
pub(super) struct Loss {
    pub(super) key: Bytes,
    /// `None` for a plain key, and for a routine loss.
    pub(super) object: Option<Box<Object>>,
    /// The version to bring back.
    pub(super) mod_revision: i64,

    pub(super) is_leased: bool,
    pub(super) is_finished_job: bool,
    /// Has revision 0 if the object was terminating before the history.
    pub(super) began: Moment,
    /// The last revision at which the loss may have begun. It differs from `began` only in a gap.
    pub(super) began_by: Moment,
    /// The revision of the delete, or of the revert that stopped the deletion.
    pub(super) ended: Option<i64>,
    pub(super) causes: Vec<usize>,
    /// The losses of the owners whose references were removed earlier. Such a loss may be old and deliberate.
    former_owners: Vec<usize>,
    /// Whether a controller has deleted the key in its daily work, and not for a person.
    pub(super) is_routine: bool,
}

impl Loss {
    /// Whether the key is missing as long as it is gone. Controllers make the other keys again, or do not need them.
    pub(super) fn matters(&self) -> bool {
        !self.is_routine && !self.object.as_deref().is_some_and(routine::is_transient)
    }

    /// Whether a volume has followed its PVC, so that its driver has erased it.
    pub(super) fn is_reclaimed(&self) -> bool {
        let details = self.object.as_ref().map(|object| &object.details);
        matches!(details, Some(Details::Volume { is_retained: false, .. }))
            && !self.causes.is_empty()
    }

    pub(super) fn is_endpoints(&self) -> bool {
        self.object.as_ref().is_some_and(|object| object.path.service_key().is_some())
    }

    pub(super) fn namespace(&self) -> &str {
        self.object.as_ref().map_or("", |object| &object.path.namespace)
    }
}

/// An owner reference that a dependent has lost while the owner was gone.
pub(super) struct RemovedReference {
    pub(super) dependent: Bytes,
    pub(super) owner_key: Bytes,
    pub(super) owner: Owner,
}

/// The last good version of a key that exists.
struct Entry {
    object: Option<Box<Object>>,
    numbers: Numbers,
    /// Whether the object was created only during the deletion of its namespace or owner.
    is_late: bool,
    /// Set while the object terminates.
    loss: Option<usize>,
}

#[derive(Default)]
pub(super) struct Ledger {
    root: String,
    /// The first revision of the accident.
    since: i64,
    /// In the order in which they began.
    pub(super) losses: Vec<Loss>,
    pub(super) coverage: Coverage,
    /// By the UID of the dependent.
    pub(super) removed_references: BTreeMap<String, Vec<RemovedReference>>,
    /// For each namespace, the revisions at which a client has created an object.
    creations: BTreeMap<String, Vec<i64>>,
    live: BTreeMap<Bytes, Entry>,
    /// The losses of the objects that are not back.
    by_uid: BTreeMap<String, usize>,
    by_key: BTreeMap<Bytes, usize>,
    /// `None` while the events describe the first state.
    moment: Option<Moment>,
    /// The number of losses whose causes are known.
    linked: usize,
    /// The puts of the current revision. They follow its losses, because a gap has both in one revision.
    puts: Vec<(KeyValue, Option<Object>)>,
}

impl Ledger {
    pub(super) fn new(root: &str, since: i64) -> Self {
        Self { root: root.to_owned(), since, ..Self::default() }
    }

    pub(super) fn push(&mut self, event: Event) {
        if !event.is_base && self.moment.is_none_or(|it| it.revision != event.revision) {
            self.finish_revision();
            self.moment = Some(Moment { revision: event.revision, time_ms: event.time_ms });
        }
        let key = Bytes::copy_from_slice(&event.key);
        let Some(version) = event.version else {
            if !event.is_base
                && let Some(loss) = self.begin_loss(&key)
            {
                self.losses[loss].ended = Some(event.revision);
            }
            self.live.remove(&key);
            return;
        };
        let object = Object::read(&self.root, &key, &version.value);
        let version = KeyValue { key, value: Bytes::new(), numbers: version.numbers };
        if event.is_base {
            self.live.insert(version.key.clone(), Entry::new(&version, object));
        } else if object.as_ref().is_some_and(|object| object.is_terminating) {
            self.live.entry(version.key.clone()).or_insert_with(|| Entry::new(&version, object));
            self.begin_loss(&version.key);
        } else {
            self.puts.push((version, object));
        }
    }

    /// The caller calls this after the last event.
    pub(super) fn finish(&mut self, coverage: Coverage) {
        self.finish_revision();
        let latest = |revision: i64| {
            let gap = coverage.gaps.iter().find(|gap| *gap.start() == revision);
            gap.map_or(revision, |gap| *gap.end())
        };
        for loss in &mut self.losses {
            loss.began_by.revision = latest(loss.began.revision);
            loss.ended = loss.ended.map(latest);
        }
        self.coverage = coverage;
        self.live.clear();
    }

    /// Returns the loss of a key that exists, which may have begun earlier.
    fn begin_loss(&mut self, key: &Bytes) -> Option<usize> {
        let entry = self.live.get_mut(key)?;
        if entry.loss.is_some() {
            return entry.loss;
        }
        let position = self.losses.len();
        if let Some(object) = &entry.object {
            self.by_uid.extend((!object.is_encrypted()).then(|| (object.uid.clone(), position)));
            self.by_key.extend((!routine::is_transient(object)).then(|| (key.clone(), position)));
        }
        let began = self.moment.unwrap_or_default();
        self.losses.push(Loss {
            key: key.clone(),
            object: entry.object.clone(),
            mod_revision: entry.numbers.mod_revision,

            is_leased: entry.numbers.lease != 0,
            began,
            is_finished_job: entry
                .object
                .as_ref()
                .is_some_and(|it| matches!(it.details, Details::Job { is_finished: true, .. })),
            began_by: began,
            ended: None,
            causes: Vec::new(),
            former_owners: Vec::new(),
            is_routine: entry.is_late || is_lock(key, entry.numbers.lease),
        });
        entry.loss = Some(position);
        entry.loss
    }

    fn finish_revision(&mut self) {
        if self.moment.is_none() {
            let is_terminating =
                |it: &Entry| it.object.as_ref().is_some_and(|it| it.is_terminating);
            let keys = self.live.iter().filter(|(_, entry)| is_terminating(entry));
            for key in keys.map(|(key, _)| key.clone()).collect::<Vec<_>>() {
                self.begin_loss(&key);
            }
        }
        self.link_losses();

        // One transaction of an undo brings back an owner and its dependents.
        let puts = std::mem::take(&mut self.puts);
        for (version, object) in &puts {
            self.by_key.remove(&version.key);
            if let Some(object) = object {
                self.by_uid.remove(&object.uid);
            }
        }
        puts.into_iter().for_each(|(version, object)| self.put(&version, object));
    }

    /// Finds the causes of the new losses. A loss with causes is routine if they are.
    fn link_losses(&mut self) {
        let new = self.linked..self.losses.len();
        self.linked = new.end;
        for position in new.clone() {
            let Some(object) = &self.losses[position].object else { continue };
            let causes = self.causes_of(object);
            let is_routine = routine::is_bookkeeping(&object.path)
                || causes.is_empty() && routine::is_deleted_routinely(object);
            self.losses[position].former_owners = self.former_owners_of(object);
            self.losses[position].causes = causes;
            self.losses[position].is_routine |= is_routine;
        }
        // Each round marks at least one loss.
        let mut has_marked = true;
        while std::mem::take(&mut has_marked) {
            for position in new.clone() {
                let Loss { causes, is_routine, .. } = &self.losses[position];
                let inherits =
                    !causes.is_empty() && causes.iter().all(|it| self.losses[*it].is_routine);
                has_marked |= inherits && !is_routine;
                self.losses[position].is_routine |= inherits;
            }
        }
        self.losses[new].iter_mut().filter(|it| it.is_routine).for_each(|it| it.object = None);
    }

    fn causes_of(&self, object: &Object) -> Vec<usize> {
        let path = &object.path;
        let keys = [path.namespace_key(), path.definition_key(), path.service_key()];
        let mut causes: Vec<usize> =
            keys.iter().flatten().filter_map(|key| self.by_key.get(key).copied()).collect();
        causes.extend(self.lost_owners_of(object));
        if let Details::Volume { claim, is_retained: false, .. } = &object.details {
            causes.extend(self.by_uid.get(&claim.uid));
        }
        causes
    }

    /// Returns the losses of the owners, or nothing while one owner lives.
    fn lost_owners_of(&self, object: &Object) -> Vec<usize> {
        let losses = object.owners.iter().map(|owner| self.by_uid.get(&owner.uid).copied());
        losses.collect::<Option<_>>().unwrap_or_default()
    }

    /// An object that goes with its last owners would have survived if any former owner had.
    fn former_owners_of(&self, object: &Object) -> Vec<usize> {
        let removed = self.removed_references.get(&object.uid);
        let removed = removed.filter(|_| !self.lost_owners_of(object).is_empty());
        let uids = removed.into_iter().flatten().map(|removed| &removed.owner.uid);
        uids.filter_map(|uid| self.by_uid.get(uid).copied()).collect()
    }

    fn put(&mut self, version: &KeyValue, object: Option<Object>) {
        if let Some(object) = &object {
            self.track_references(&version.key, object);
        }
        let revision = self.moment.unwrap_or_default().revision;
        let is_doomed = object.as_ref().is_some_and(|it| !self.causes_of(it).is_empty());
        let mut is_late = false;
        match (self.live.get(&version.key), &object) {
            (Some(Entry { loss: Some(loss), .. }), _) => self.losses[*loss].ended = Some(revision),
            // The last version of a volume shows whether its storage was reclaimed.
            (Some(_), Some(Object { details: Details::Volume { .. }, .. })) => {}
            (Some(_), Some(object)) => {
                let may_terminate = revision >= self.since && routine::may_hide_finalizers(object);
                if is_doomed || may_terminate || helm::is_uninstalled(object) {
                    return;
                }
            }
            (None, Some(object)) if version.numbers.create_revision == revision => {
                is_late = is_doomed;
                if routine::is_created_by_client(object) {
                    self.creations.entry(object.path.namespace.clone()).or_default().push(revision);
                }
            }
            _ => {}
        }
        self.live.insert(version.key.clone(), Entry { is_late, ..Entry::new(version, object) });
    }

    /// Notes the references to lost owners that a new version lacks. Forgets the references that are back.
    fn track_references(&mut self, key: &Bytes, object: &Object) {
        let mut removed = self.removed_references.remove(&object.uid).unwrap_or_default();
        let former = self.live.get(key).and_then(|entry| entry.object.as_deref());
        let former = former.filter(|former| former.uid == object.uid);
        for owner in former.iter().flat_map(|former| &former.owners) {
            let is_known = removed.iter().any(|known| known.owner.uid == owner.uid);
            if let Some(loss) = self.by_uid.get(&owner.uid).filter(|_| !is_known) {
                let owner_key = self.losses[*loss].key.clone();
                let owner = owner.clone();
                removed.push(RemovedReference { dependent: key.clone(), owner_key, owner });
            }
        }
        removed.retain(|removed| !object.is_owned_by(&removed.owner.uid));
        if !removed.is_empty() {
            self.removed_references.insert(object.uid.clone(), removed);
        }
    }

    /// Whether a client has created an object in the namespace of a loss, between that loss and a revision.
    pub(super) fn has_creation(&self, after: &Loss, before: i64) -> bool {
        let revisions = self.creations.get(after.namespace()).map_or(&[][..], Vec::as_slice);
        let next = revisions.partition_point(|revision| *revision <= after.began_by.revision);
        revisions.get(next).is_some_and(|revision| *revision < before)
    }

    pub(super) fn select(&self, is_wanted: impl Fn(&Loss) -> bool) -> LossSet {
        (0..self.losses.len()).filter(|position| is_wanted(&self.losses[*position])).collect()
    }

    pub(super) fn iter<'a>(&'a self, set: &'a LossSet) -> impl Iterator<Item = &'a Loss> + Clone {
        set.iter().map(|position| &self.losses[*position])
    }

    /// Adds the losses that follow from these, directly or through others.
    pub(super) fn with_consequences(&self, mut set: LossSet) -> LossSet {
        let mut count = 0;
        while std::mem::replace(&mut count, set.len()) != set.len() {
            for (position, loss) in self.losses.iter().enumerate().filter(|it| !it.1.is_routine) {
                if loss.causes.iter().chain(&loss.former_owners).any(|cause| set.contains(cause)) {
                    set.insert(position);
                }
            }
        }
        set
    }

    /// Adds the losses from which these follow, directly or through others.
    pub(super) fn with_causes(&self, mut set: LossSet) -> LossSet {
        let mut open = Vec::from_iter(set.iter().copied());
        while let Some(position) = open.pop() {
            open.extend(self.losses[position].causes.iter().filter(|cause| set.insert(**cause)));
        }
        set
    }

    /// Keeps the first loss of each key.
    pub(super) fn first_of_each_key(&self, mut set: LossSet) -> LossSet {
        let mut keys = BTreeSet::new();
        set.retain(|position| keys.insert(&self.losses[*position].key));
        set
    }
}

impl Entry {
    fn new(version: &KeyValue, object: Option<Object>) -> Self {
        Self { object: object.map(Box::new), numbers: version.numbers, is_late: false, loss: None }
    }
}
