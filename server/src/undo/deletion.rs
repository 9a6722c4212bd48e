//! Chooses one deletion from the history of a selection, for an undelete without `--since`.
//!
//! The store records deletes of keys, but not the command behind them, and Kubernetes deletes one key per revision. So
//! this module groups deletes into *deletions*, each of which probably came from one command:
//!
//! ```text
//! revision   5      6      7      8      9      10           11     12
//!            del x  put a  del a  del b  del c  del d, e, f  del g  del h
//! deletion   [ 1 ]         [        2        ]  [    3    ]  [    4     ]
//! ```
//!
//! - A revision that deletes several keys is a deletion of its own. So is a namespace, with all its objects.
//! - Single deletes form one deletion, until a pause or a write in the selection separates them.
//! - Kubernetes begins a graceful deletion with a put that sets `deletionTimestamp`. That put counts as the delete,
//!   because the version before it is the one to bring back.
//! - An object belongs to the deletion of its owner, however late the garbage collector deletes it.
//! - *Routine* deletes, such as expired leases and replaced pods, go on all the time. They neither prolong nor end
//!   another deletion, so that they cannot hide the user's mistake or join it to an unrelated one.
//!
//! In doubt, the rules choose the smaller deletion, because bringing back a key that was deleted on purpose can do
//! harm. The plan names the earlier deletions, and the user can join them with [`Choice::since_revision`].

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use quorate_backup::archive::Event;
use quorate_logic::mvcc::stored::KeyValue;

use super::kubernetes::{Namespace, Object, Path, rules};

/// A longer pause between two deletes separates them.
const PAUSE_MS_MAX: i64 = 5000;
/// The longest pause in revisions, for a source without times: the cluster's history or a snapshot.
const PAUSE_REVISIONS_MAX: i64 = 50;
/// An archive records when a revision reached the archiver. After an outage, the archiver gives the same time to all
/// revisions that it catches up on, so deletes that were hours apart would look like one deletion. More than this many
/// revisions therefore count as a pause even if the times are close.
const TIMED_PAUSE_REVISIONS_MAX: i64 = 1000;
/// A plan names at most this many earlier deletions.
const EARLIER_MAX: usize = 3;

/// The deletion that the user asks for. The default is the latest one.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Choice {
    /// The deletion began at or before this revision.
    pub(crate) revision: Option<i64>,
    /// The deletion began at or before this time.
    pub(crate) time_ms: Option<i64>,
    /// All deletes from this revision on, up to `revision` and `time_ms`, are one deletion.
    pub(crate) since_revision: Option<i64>,
}

impl Choice {
    /// Whether a delete at this moment lies within the user's bounds.
    pub(super) fn admits(&self, moment: Moment) -> bool {
        let is_later = self.revision.is_some_and(|revision| moment.revision > revision)
            || self.time_ms.zip(moment.time_ms).is_some_and(|(limit, time)| time > limit);
        !is_later && self.since_revision.is_none_or(|since| moment.revision >= since)
    }
}

/// A point in a history. Only an archive knows the time.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Moment {
    pub(super) revision: i64,
    pub(super) time_ms: Option<i64>,
}

impl Moment {
    /// Whether no pause lies between `earlier` and this moment. That also holds if this moment comes before `earlier`.
    pub(super) fn closely_follows(self, earlier: Self) -> bool {
        let revisions = self.revision - earlier.revision;
        match self.time_ms.zip(earlier.time_ms) {
            Some((now, then)) => {
                now - then <= PAUSE_MS_MAX && revisions <= TIMED_PAUSE_REVISIONS_MAX
            }
            None => revisions <= PAUSE_REVISIONS_MAX,
        }
    }
}

#[derive(Clone, Debug, Default)]
pub(super) struct Deletion {
    pub(super) first: Moment,
    pub(super) last: Moment,
    pub(super) keys: BTreeSet<Bytes>,
    /// These namespaces were deleted with all their objects.
    pub(super) namespaces: BTreeSet<Namespace>,
    /// The leases of the deleted keys, except for locks. If one still exists, its key did not expire but was deleted.
    pub(super) leases: BTreeSet<i64>,
    /// Whether the deletion began before the history, which therefore lacks the versions to bring back.
    pub(super) is_cut_off: bool,
    /// Whether all its deletes are routine.
    pub(super) is_routine: bool,
    /// Whether the source has none of the deletes, so that they were inferred from the keys that the cluster lacks.
    pub(super) is_inferred: bool,
    /// The keys whose deletes were routine. They may have joined only because they fell into the same period.
    routine_keys: BTreeSet<Bytes>,
    /// Whether no later delete can join.
    is_closed: bool,
    /// The UIDs of the deleted Kubernetes objects that are not back yet. Later deletes of their dependents join this
    /// deletion.
    uids: BTreeSet<String>,
}

impl Deletion {
    pub(super) fn contains(&self, key: &[u8]) -> bool {
        self.keys.contains(key) || is_within(&self.namespaces, key)
    }

    /// Whether this deletion has taken a key of `other`. A key that happened to expire meanwhile does not count, unless
    /// `other` has only such keys.
    pub(super) fn shares_key_with(&self, other: &Self) -> bool {
        let mut shared = self.keys.intersection(&other.keys);
        shared.any(|key| other.is_routine || !self.routine_keys.contains(key))
    }

    /// Returns the deletion of keys by one revision.
    pub(super) fn at(revision: i64, keys: BTreeSet<Bytes>) -> Self {
        let moment = Moment { revision, time_ms: None };
        Self { first: moment, last: moment, keys, ..Self::default() }
    }

    /// Returns the deletion of keys that vanished after the last revision of a source.
    pub(super) fn after(revision: i64, keys: BTreeSet<Bytes>) -> Self {
        Self { is_inferred: true, ..Self::at(revision + 1, keys) }
    }

    fn add(&mut self, deleted: &[(Bytes, Mark)]) {
        for (key, mark) in deleted {
            self.keys.insert(key.clone());
            self.routine_keys.extend(mark.is_routine.then(|| key.clone()));
            self.uids.extend(mark.uid.clone());
            self.namespaces.extend(mark.namespace.as_deref().cloned());
            self.leases
                .extend((mark.lease != 0 && !is_lock(key, mark.lease)).then_some(mark.lease));
        }
    }
}

/// Whether a key belongs to a lock or an election of etcd's clients. Such a key ends with the ID of its lease.
///
/// An unlock deletes the key while the session's lease lives on, so it looks like a deletion by a person. Bringing the
/// key back would take the lock again for a client that has released it, and block all other clients.
pub(super) fn is_lock(key: &[u8], lease: i64) -> bool {
    lease != 0 && key.ends_with(format!("/{lease:x}").as_bytes())
}

fn is_within(namespaces: &BTreeSet<Namespace>, key: &[u8]) -> bool {
    let scope = |namespace: &Namespace| Path::parse(&namespace.root, key)?.scope();
    namespaces.iter().any(|namespace| scope(namespace).as_ref() == Some(namespace))
}

/// The facts about a live key that are needed to classify its delete. A delete event carries no value, so the
/// [`Finder`] keeps these facts from the key's last put.
#[derive(Clone, Debug, Default)]
pub(super) struct Mark {
    pub(super) create_revision: i64,
    lease: i64,
    pub(super) is_routine: bool,
    pub(super) is_terminating: bool,
    /// Set if the key is a namespace.
    namespace: Option<Box<Namespace>>,
    /// Set if the key is a readable Kubernetes object.
    uid: Option<String>,
    owner_uids: Vec<String>,
}

/// A sequence of deletions: either the deliberate or the routine ones.
#[derive(Debug, Default)]
pub(super) struct Track {
    pub(super) latest: Option<Deletion>,
    /// The first revision and the number of keys of each deletion before the latest one, the newest first.
    pub(super) earlier: VecDeque<(Moment, usize)>,
    /// The deletion just before the latest one, until [`Finder::take_replaced`] takes it.
    replaced: Option<Deletion>,
}

impl Track {
    /// Returns the latest deletion, if a delete at this moment can join it.
    fn open(&mut self, moment: Moment, choice: &Choice) -> Option<&mut Deletion> {
        self.latest.as_mut().filter(|latest| match choice.since_revision {
            Some(_) => choice.admits(moment),
            None => !latest.is_closed && moment.closely_follows(latest.last),
        })
    }

    /// Adds the deletes of one revision to the latest deletion, or starts a new deletion with them if the user's bounds
    /// admit that.
    fn add(&mut self, moment: Moment, deleted: &[(Bytes, Mark)], choice: &Choice) {
        let stands_alone =
            deleted.len() > 1 || deleted.iter().any(|(_, it)| it.namespace.is_some());
        if stands_alone {
            self.close();
        }
        if let Some(open) = self.open(moment, choice) {
            open.last = moment;
            open.is_routine &= deleted.iter().all(|(_, mark)| mark.is_routine);
            open.add(deleted);
        } else if choice.admits(moment) {
            // With `--since-revision N`, the user wants the values from before N, even if the first delete is later.
            let first = match choice.since_revision {
                Some(revision) if revision < moment.revision => Moment { revision, time_ms: None },
                _ => moment,
            };
            let mut new =
                Deletion { first, last: moment, is_closed: stands_alone, ..Deletion::default() };
            new.is_routine = deleted.iter().all(|(_, mark)| mark.is_routine);
            new.add(deleted);
            if let Some(former) = self.latest.replace(new).filter(|it| !it.is_cut_off) {
                self.earlier.push_front((former.first, former.keys.len()));
                self.earlier.truncate(EARLIER_MAX);
                self.replaced = Some(former);
            }
        }
    }

    fn close(&mut self) {
        self.latest.iter_mut().for_each(|latest| latest.is_closed = true);
    }
}

/// Reads the events of a selection in order. Keeps no values, and only the keys of the latest deletions.
#[derive(Debug, Default)]
pub(super) struct Finder {
    root: String,
    choice: Choice,
    pub(super) live: BTreeMap<Bytes, Mark>,
    /// Deletions with at least one delete that is not routine.
    pub(super) deliberate: Track,
    pub(super) routine: Track,
    /// The last revision of the events so far.
    pub(super) moment: Moment,
    /// The deletes of that revision. They are classified together, once the revision is complete.
    pending: Vec<(Bytes, Mark)>,
    /// The namespaces that terminate at this point of the history.
    terminating: BTreeSet<Namespace>,
    /// Whether the first state of the history, the *base*, has been read completely.
    has_left_base: bool,
    /// Whether a Namespace object is encrypted. Its `deletionTimestamp` is then unreadable, so the finder cannot tell
    /// at which revision its deletion began.
    pub(super) has_encrypted_namespace: bool,
}

impl Finder {
    pub(super) fn new(root: &str, choice: Choice) -> Self {
        Self { root: root.to_owned(), choice, ..Self::default() }
    }

    pub(super) fn push(&mut self, event: &Event) {
        if !event.is_base && event.revision != self.moment.revision {
            self.finish_revision();
            self.moment = Moment { revision: event.revision, time_ms: event.time_ms };
        }
        let key = Bytes::copy_from_slice(&event.key);
        let new = event.version.as_ref().map(|version| self.mark(version, event.is_base));
        let old = match new.clone() {
            Some(new) => self.live.insert(key.clone(), new),
            None => self.live.remove(&key),
        };
        let Some(old) = old.filter(|_| !event.is_base) else { return };
        // Count each object once, at the put that starts its termination or else at its delete. The objects of a
        // terminating namespace do not count at all, because the deletion of the namespace stands for them.
        let is_alive = new.as_ref().is_some_and(|new| !new.is_terminating);
        if !old.is_terminating && !is_alive && !is_within(&self.terminating, &key) {
            self.pending.push((key, old.clone()));
        }
        if let Some(namespace) = old.namespace {
            match new.is_some_and(|new| new.is_terminating) {
                true => self.terminating.insert(*namespace),
                false => self.terminating.remove(&namespace),
            };
        }
    }

    /// Takes the deletions that a later one has replaced. A caller that asks after each event sees them all.
    pub(super) fn take_replaced(&mut self) -> impl Iterator<Item = Deletion> + use<> {
        self.deliberate.replaced.take().into_iter().chain(self.routine.replaced.take())
    }

    /// Returns the facts about a put. If the put shows ordinary use of the selection, it also ends the open deletion.
    fn mark(&mut self, version: &KeyValue, is_base: bool) -> Mark {
        let object = Object::read(&self.root, &version.key, &version.value);
        let namespace = object.as_ref().filter(|object| object.path.is_namespace());
        self.has_encrypted_namespace |= namespace.is_some_and(|it| it.is_encrypted());
        let numbers = version.numbers;
        let mark = Mark {
            create_revision: numbers.create_revision,
            lease: numbers.lease,
            is_routine: numbers.lease != 0 || object.as_ref().is_some_and(rules::is_routine),
            is_terminating: object.as_ref().is_some_and(|object| object.is_terminating),
            namespace: namespace.and_then(|it| it.path.scope()).map(Box::new),
            uid: object.as_ref().filter(|it| !it.is_encrypted()).map(|it| it.uid.clone()),
            owner_uids: object.iter().flat_map(|it| &it.owners).map(|it| it.uid.clone()).collect(),
        };
        // If an earlier undo has brought back an owner, a later delete of its dependent is a new deletion.
        let is_creation = numbers.create_revision == numbers.mod_revision;
        if let Some((latest, uid)) = self.deliberate.latest.as_mut().zip(mark.uid.as_ref())
            && is_creation
        {
            latest.uids.remove(uid);
        }
        // Controllers keep updating objects and creating dependents during a deletion, so these puts must not split it.
        // Only a put of a plain key, or the creation of an object without an owner, shows that the deletion is over.
        let is_use = object.is_none_or(|object| is_creation && object.owners.is_empty());
        if is_use && !is_base {
            self.routine.close();
            if !mark.is_routine {
                self.deliberate.close();
            }
        }
        mark
    }

    /// Sorts the pending deletes into deletions. The caller must call this once more after the last event.
    pub(super) fn finish_revision(&mut self) {
        if !std::mem::replace(&mut self.has_left_base, true) {
            self.leave_base();
        }
        let deleted = std::mem::take(&mut self.pending);
        if deleted.is_empty() {
            return;
        }
        let is_deliberate = deleted.iter().any(|(_, mark)| !mark.is_routine);
        let is_cause = |latest: &&mut Deletion| {
            deleted.iter().all(|(_, it)| it.owner_uids.iter().any(|uid| latest.uids.contains(uid)))
        };
        if let Some(cause) = self.deliberate.latest.as_mut().filter(is_cause) {
            // The garbage collector is removing the dependents of the latest deletion, however long ago that was.
            cause.add(&deleted);
        } else if is_deliberate || self.choice.since_revision.is_some() {
            self.deliberate.add(self.moment, &deleted, &self.choice);
            self.join_leased_start();
        } else if let Some(open) = self.deliberate.open(self.moment, &self.choice) {
            // A routine delete in the middle of a deliberate deletion may be part of it, so its key joins. But `last`
            // stays, or a steady stream of expiring keys would keep the deletion open forever.
            open.add(&deleted);
        } else {
            self.routine.add(self.moment, &deleted, &self.choice);
        }
    }

    /// Moves the deletes of leased keys just before a new deliberate deletion into that deletion.
    ///
    /// A script that deletes a prefix key by key may happen to start with keys that have leases. These deletes look
    /// like expiries, and go to the routine track. Only the first delete of a key without a lease shows that they were
    /// the start of the mistake.
    fn join_leased_start(&mut self) {
        let moment = self.moment;
        let is_new = |it: &&mut Deletion| it.first.revision == moment.revision && !it.is_closed;
        let is_start = |it: &mut Deletion| {
            !it.is_closed && it.uids.is_empty() && moment.closely_follows(it.last)
        };
        if let Some(new) = self.deliberate.latest.as_mut().filter(is_new)
            && let Some(start) = self.routine.latest.take_if(is_start)
        {
            new.first = start.first;
            new.keys.extend(start.keys);
            new.routine_keys.extend(start.routine_keys);
        }
    }

    /// Records the deletions that were under way when the history began.
    ///
    /// An object that already terminates in the base has no good version in this source. Its deletion is marked as cut
    /// off, so that the command can say that the history begins too late.
    fn leave_base(&mut self) {
        for mark in self.live.values().filter(|mark| mark.is_terminating) {
            self.terminating.extend(mark.namespace.as_deref().cloned());
            if self.choice.since_revision.is_none() {
                let track = if mark.is_routine { &mut self.routine } else { &mut self.deliberate };
                track.latest =
                    Some(Deletion { is_cut_off: true, is_closed: true, ..Deletion::default() });
            }
        }
    }

    /// Whether a live key terminates, or lies in a namespace that terminates.
    pub(super) fn is_doomed(&self, key: &[u8], mark: &Mark) -> bool {
        mark.is_terminating || is_within(&self.terminating, key)
    }
}
