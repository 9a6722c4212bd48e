//! Lists each *loss* in a history: a key that was deleted, or a Kubernetes object that began to terminate. Does no I/O.
//!
//! A loss may have *causes*, which are the losses that made Kubernetes delete the object:
//!
//! - the loss of its namespace or its CRD;
//! - the losses of all its owners;
//! - for Endpoints, the loss of their Service;
//! - for a volume that is not retained, the loss of its PVC.
//!
//! Controllers change objects while they tear them down. For example, an operator may scale a database to zero before
//! it removes its finalizer. So the version to bring back is the last one from before the causes, which need not be the
//! last one before the delete. In this example, `!` marks the put that sets `deletionTimestamp`:
//!
//! ```text
//! revision    5       6                7       8       9
//!             put a   put namespace!   put a   del a   del namespace
//! losses      the namespace from 6 to 9; a at 8, caused by the namespace, with its version of revision 5
//! ```
//!
//! The ledger keeps no values, only the revisions at which to find them. Unlike `deletion`, it guesses nothing from
//! pauses.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use quorate_backup::archive::Event;
use quorate_logic::mvcc::stored::{KeyValue, Numbers};

use super::deletion::{Moment, is_lock};
use super::history::Coverage;
use super::kubernetes::{Details, Object, Owner, helm, routine};

/// Positions in [`Ledger::losses`].
pub(super) type LossSet = BTreeSet<usize>;

#[derive(Debug)]
pub(super) struct Loss {
    pub(super) key: Bytes,
    /// `None` for a plain key, and for a routine loss.
    pub(super) object: Option<Box<Object>>,
    /// The version to bring back.
    pub(super) mod_revision: i64,
    /// Whether later versions were ignored only because their encryption may hide a `deletionTimestamp`.
    pub(super) has_ignored_updates: bool,

    pub(super) is_leased: bool,
    pub(super) is_finished_job: bool,
    /// When the key was deleted or began to terminate. The revision is 0 if the object already terminates in the first
    /// state of the history.
    pub(super) began: Moment,
    /// The last revision at which the loss may have begun. For a loss in a gap of the history, `began` is the first
    /// revision of the gap and this is the last. Otherwise both are equal.
    pub(super) began_by: Moment,
    /// The revision of the delete, or of the revert that stopped the deletion. `None` while the object terminates.
    pub(super) ended: Option<i64>,
    /// Positions in [`Ledger::losses`]. Empty if no other loss explains this one, as after a delete by a client.
    pub(super) causes: Vec<usize>,
    /// The losses of the owners whose references the garbage collector had removed from the object earlier.
    ///
    /// Undoing such a loss brings this object back, because the object would have survived with that owner. But the
    /// reverse does not hold, so these are no `causes`: the owner may have been deleted on purpose long ago, and the
    /// advice that rescues this object must not bring that owner back.
    former_owners: Vec<usize>,
    /// Whether a controller has deleted the key in its daily work, and not for a person.
    pub(super) is_routine: bool,
}

impl Loss {
    /// Whether the key counts as missing while it is gone. Routine and transient objects do not count, because
    /// controllers create them again or do not need them.
    pub(super) fn matters(&self) -> bool {
        !self.is_routine && !self.object.as_deref().is_some_and(routine::is_transient)
    }

    /// Whether this is a volume that was not retained and was deleted as a consequence of another loss, normally that
    /// of its PVC. Its driver has then erased the data.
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

/// A key that exists at this point of the history, with its last version from before any teardown.
struct Entry {
    object: Option<Box<Object>>,
    numbers: Numbers,
    /// Whether the object was created while its namespace or owner was already being deleted. Such an object was no
    /// part of the state before the accident, so its loss is routine.
    is_late: bool,
    /// As [`Loss::has_ignored_updates`].
    has_ignored_updates: bool,
    /// Set while the object terminates.
    loss: Option<usize>,
}

/// Takes the events of a history in order, and collects the losses.
#[derive(Default)]
pub(super) struct Ledger {
    root: String,
    /// The first revision of the accident.
    since: i64,
    /// In the order in which they began.
    pub(super) losses: Vec<Loss>,
    pub(super) coverage: Coverage,
    /// The owner references that were removed and not added again, by the UID of the dependent.
    pub(super) removed_references: BTreeMap<String, Vec<RemovedReference>>,
    /// For each namespace, the revisions at which a client has created an object.
    creations: BTreeMap<String, Vec<i64>>,
    live: BTreeMap<Bytes, Entry>,
    /// The losses of the objects that are not back, by UID. A dependent finds the losses of its owners here.
    by_uid: BTreeMap<String, usize>,
    /// The same by key, without transient objects. An object finds the loss of its namespace, CRD or Service here.
    by_key: BTreeMap<Bytes, usize>,
    /// `None` while the events describe the first state.
    moment: Option<Moment>,
    /// The number of losses whose causes are known. The remaining losses belong to the current revision.
    linked: usize,
    /// The puts of the current revision, which are applied only after its losses. A gap in the history appears as one
    /// revision, with both the loss of a namespace and the puts of its teardown. Applied first, such a put would pass
    /// for the good version.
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

    /// Completes the ledger after the last event. A loss in a gap of `coverage` may have happened anywhere in that gap,
    /// so its `began_by` and `ended` move to the gap's end.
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

    /// Records the loss of a live key, and returns its position. If the object already terminates, returns the position
    /// of that loss. Returns `None` for an unknown key.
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
            has_ignored_updates: entry.has_ignored_updates,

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
        // The first state is complete. Its terminating objects were lost before the history began.
        if self.moment.is_none() {
            let is_terminating =
                |it: &Entry| it.object.as_ref().is_some_and(|it| it.is_terminating);
            let keys = self.live.iter().filter(|(_, entry)| is_terminating(entry));
            for key in keys.map(|(key, _)| key.clone()).collect::<Vec<_>>() {
                self.begin_loss(&key);
            }
        }
        self.link_losses();

        // An earlier undo may have brought back an owner and its dependents in one transaction. Mark all of them as
        // back before looking at any. Otherwise a dependent that comes first would seem to be created while its owner
        // is gone, and its next loss would count as routine.
        let puts = std::mem::take(&mut self.puts);
        for (version, object) in &puts {
            self.by_key.remove(&version.key);
            if let Some(object) = object {
                self.by_uid.remove(&object.uid);
            }
        }
        puts.into_iter().for_each(|(version, object)| self.put(&version, object));
    }

    /// Finds the causes of the losses of the current revision, and decides which losses are routine.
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
        // A loss is also routine if all its causes are, such as the Secret of an expired Job. A cause may come later in
        // the same revision, so repeat until a round marks nothing.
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
        // A busy cluster has many routine losses, and no later step needs their objects.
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

    /// Returns the losses of an object's owners. Returns none while any owner lives, because the garbage collector
    /// deletes only an object that has lost all its owners.
    fn lost_owners_of(&self, object: &Object) -> Vec<usize> {
        let losses = object.owners.iter().map(|owner| self.by_uid.get(&owner.uid).copied());
        losses.collect::<Option<_>>().unwrap_or_default()
    }

    /// Returns the losses of the owners that an object had earlier, if it is now deleted with its last owners.
    ///
    /// Suppose that `a` and `b` own a PVC. When `a` is deleted, the garbage collector only removes that reference. When
    /// `b` is deleted, the PVC goes too. With `a` alive it would have survived, so its loss also follows from `a`.
    fn former_owners_of(&self, object: &Object) -> Vec<usize> {
        let removed = self.removed_references.get(&object.uid);
        let removed = removed.filter(|_| !self.lost_owners_of(object).is_empty());
        let uids = removed.into_iter().flatten().map(|removed| &removed.owner.uid);
        uids.filter_map(|uid| self.by_uid.get(uid).copied()).collect()
    }

    /// Applies a put that is not terminating. It becomes the key's good version, unless it is part of a teardown.
    fn put(&mut self, version: &KeyValue, object: Option<Object>) {
        if let Some(object) = &object {
            self.track_references(&version.key, object);
        }
        let revision = self.moment.unwrap_or_default().revision;
        let is_doomed = object.as_ref().is_some_and(|it| !self.causes_of(it).is_empty());
        let mut is_late = false;
        match (self.live.get(&version.key), &object) {
            // The object was terminating and no longer is, so a revert has stopped its deletion.
            (Some(Entry { loss: Some(loss), .. }), _) => self.losses[*loss].ended = Some(revision),
            // A volume always takes its newest version, even after its PVC is lost. Only that version shows whether the
            // volume was released, or whether the user has set it to `Retain` in time.
            (Some(_), Some(Object { details: Details::Volume { .. }, .. })) => {}
            (Some(_), Some(object)) => {
                // Keep the previous version as the good one in three cases: the object's namespace or owner is already
                // lost, the put is encrypted and may have set `deletionTimestamp`, or `helm uninstall` has marked its
                // record.
                let may_terminate = revision >= self.since && routine::may_hide_finalizers(object);
                if is_doomed || may_terminate || helm::is_uninstalled(object) {
                    if let Some(entry) = self.live.get_mut(&version.key) {
                        entry.has_ignored_updates |= may_terminate && !is_doomed;
                    }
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

    /// Records the references to lost owners that the previous version of an object had and the new version lacks. The
    /// garbage collector has removed these. Forgets a recorded reference once the object has it again.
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
        Self {
            object: object.map(Box::new),
            numbers: version.numbers,
            is_late: false,
            has_ignored_updates: false,
            loss: None,
        }
    }
}
