//! Pins: revisions that compaction must leave readable.
//!
//! # The rule
//!
//! A compaction refuses new reads at once, but deletes nothing that a response in progress still needs. This holds for
//! ranges, previous versions, snapshots, and the unsent events of a watcher that was current. The reader has a pin, and
//! renews the pin whenever its client takes a piece. The compaction waits for these times at most:
//!
//! | the client    | usually                        | in a full store                                 |
//! |---------------|--------------------------------|-------------------------------------------------|
//! | takes nothing | [`PIN_MS_MAX`]                 | [`FULL_STALL_MS_MAX`]                           |
//! | keeps reading | an hour, and a minute per GiB  | [`FULL_DELAY_MS_MAX`], for all clients together |
//!
//! Then the pin expires, and the response ends with an error. The time is that of the owner's ticks.
//!
//! A watch has no end, so a slow watcher would hold history until the store is full. In a nearly full store, its pin
//! therefore expires once puts have taken seven eighths of the remaining space, or half of it if a write waits already.
//! Other watchers have [`FULL_STALL_MS_MAX`] while a write waits. A cleanup puts nothing, and so ends no watch early.
//!
//! With early compaction, a write waits for free space and is not refused. Each watcher then has those
//! [`FULL_STALL_MS_MAX`], and `replica/early_compaction` also limits state transfers. Without early compaction,
//! `replica/kept_log.rs` does.
//!
//! A client may also wait for the compaction, in `compact --physical` or `defrag`. A watcher that has stopped reading must not
//! fail that call, so its pin then expires after [`AWAITED_STALL_MS_MAX`]. The watcher is cancelled as compacted, and its client
//! lists again. Watchers that keep reading, lists and backups keep the limits of the table. The member sees a client read
//! only when the buffers of its connection have room again, which can take a megabyte.
//!
//! # Why this is safe
//!
//! While a pin is valid, no compaction above its revision has begun. A pin begins in one of two ways, and both keep that:
//!
//! - At a readable revision, under the lock of the key space. A compaction is scheduled under the same lock.
//! - At or above a pin that never expires. The watch hub has such a pin, and passes it on to its streams.
//!
//! A pin only moves up. So a reader that finds its pin valid after a read has missed no row.
//! Pins delay only the deletions of this member. They change no result of an entry, so all members still agree.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering::Relaxed};

use parking_lot::Mutex;

use super::{ReadError, View};
use crate::mvcc::RowsError;

/// The time after which a pin expires, unless its reader renews it.
pub const PIN_MS_MAX: u64 = 60_000;

/// Replaces [`PIN_MS_MAX`] for a client that delays a compaction in a full store. A put that waits so long still meets
/// the timeout of `etcdctl`.
const FULL_STALL_MS_MAX: u64 = 4_000;

/// The time for which all clients together may delay a compaction in a full store. Writes wait meanwhile.
const FULL_DELAY_MS_MAX: u64 = 10_000;

/// Replaces [`PIN_MS_MAX`] for a watcher that delays a compaction for which a call waits. The compaction or defragmentation
/// then has 2 s left before `etcdctl` gives up.
const AWAITED_STALL_MS_MAX: u64 = 3_000;

/// The time of expiry of a pin that lasts until it is dropped.
const NEVER_MS: u64 = u64::MAX;

/// Returns how long a client may take to read `bytes`: an hour, and a minute for each GiB.
pub(super) const fn client_read_ms_max(bytes: u64) -> u64 {
    60 * 60_000 + bytes.div_ceil(1 << 30) * 60_000
}

/// The pins of all reads in progress.
#[derive(Default)]
pub(super) struct Pins(Mutex<Registered>);

#[derive(Default)]
struct Registered {
    now_ms: u64,
    next_id: u64,
    /// The time at which each pin expires, by revision and id.
    pins: BTreeMap<(i64, u64), u64>,
    /// The readers that go as fast as a client, by the id of their pins. An expired pin stays here, since it may revive.
    clients: BTreeMap<u64, Client>,
    /// The clients whose pins expired since the last [`Pins::take_stalled`], with the pinned revisions.
    stalled: Vec<(i64, String)>,
    /// The ids of the pins of state transfers, to which the limits for clients do not apply.
    transfers: BTreeSet<u64>,
    urgent: Option<UrgentCompaction>,
    /// The number of [`CompactionWait`]s.
    waiting_calls: usize,
    /// The puts of the key space at the last [`Pins::limit_watchers`].
    puts: u64,
}

struct Client {
    name: String,
    /// The time at which the client last took a piece.
    read_ms: u64,
    is_watcher: bool,
    /// The most free quota that a nearly full store has had while this client delayed a compaction.
    free_bytes_max: u64,
    /// Puts have taken half of that.
    fills_store: bool,
}

/// A compaction whose free space a full store needs, until it begins.
#[derive(Clone, Copy)]
struct UrgentCompaction {
    revision: i64,
    /// Later compactions and later readers do not move this time.
    deadline_ms: u64,
    /// The same for watchers.
    watchers_deadline_ms: u64,
}

/// Limits the time for which stopped watchers delay the last compaction, while a call waits for it and holds this.
pub struct CompactionWait {
    view: Arc<View>,
    began_ms: u64,
}

impl CompactionWait {
    pub fn new(view: &Arc<View>) -> Self {
        let mut registered = view.pins.0.lock();
        registered.waiting_calls += 1;
        Self { view: Arc::clone(view), began_ms: registered.now_ms }
    }

    /// Returns whether a watcher delays the compaction that has read something since this wait began.
    pub fn meets_reading_watcher(&self) -> bool {
        let scheduled = self.view.compact_revision();
        let registered = self.view.pins.0.lock();
        let below = registered.pins.range(..(scheduled, 0));
        let mut clients = below.filter_map(|((_, id), _)| registered.clients.get(id));
        clients.any(|client| client.is_watcher && client.read_ms > self.began_ms)
    }
}

impl Drop for CompactionWait {
    fn drop(&mut self) {
        self.view.pins.0.lock().waiting_calls -= 1;
    }
}

/// Keeps a revision readable until it is dropped or expires.
pub struct Pin {
    view: Arc<View>,
    /// Changes only under the lock of the pins.
    revision: AtomicI64,
    id: u64,
    /// The time at which the pin expires even if it is renewed.
    ends_ms: AtomicU64,
}

impl Pins {
    pub(super) fn now_ms(&self) -> u64 {
        self.0.lock().now_ms
    }

    /// Advances the clock. `scheduled` and `begun` are the last such compactions.
    pub(super) fn advance_clock(&self, elapsed_ms: u64, scheduled: i64, begun: i64) {
        let mut registered = self.0.lock();
        registered.now_ms += elapsed_ms;
        let now_ms = registered.now_ms;
        registered.expire(|_, _, expires_ms| expires_ms <= now_ms);
        if scheduled <= begun {
            // No client delays a compaction any more.
            for client in registered.clients.values_mut() {
                client.free_bytes_max = 0;
                client.fills_store = false;
            }
        }

        if registered.waiting_calls > 0 {
            let has_stopped = |client: &Client| {
                client.is_watcher && client.read_ms + AWAITED_STALL_MS_MAX <= now_ms
            };
            registered.expire(|revision, client, _| {
                revision < scheduled && client.is_some_and(has_stopped)
            });
        }

        registered.urgent.take_if(|urgent| urgent.revision <= begun);
        let Some(urgent) = registered.urgent else { return };
        let must_end = |client: &Client| {
            let deadline_ms =
                if client.is_watcher { urgent.watchers_deadline_ms } else { urgent.deadline_ms };
            deadline_ms.min(client.read_ms + FULL_STALL_MS_MAX) <= now_ms
        };
        registered
            .expire(|revision, client, _| revision < scheduled && client.is_some_and(must_end));
    }

    /// Applies the limits of a full store until the compaction at `revision` begins.
    pub(super) fn make_urgent(&self, revision: i64) {
        let mut registered = self.0.lock();
        let deadline_ms = registered.now_ms + FULL_DELAY_MS_MAX;
        registered.urgent.get_or_insert(UrgentCompaction {
            revision,
            deadline_ms,
            watchers_deadline_ms: deadline_ms,
        });
    }

    /// Ends the pins of watchers that fill the store. Other watchers have [`FULL_STALL_MS_MAX`] from now.
    pub(super) fn hurry_watchers(&self) {
        self.0.lock().expire(|_, client, _| client.is_some_and(|client| client.fills_store));
        self.shorten_watchers_delay();
    }

    /// Lets watchers delay an urgent compaction for at most [`FULL_STALL_MS_MAX`] from now.
    pub(super) fn shorten_watchers_delay(&self) {
        let Registered { now_ms, urgent: Some(urgent), .. } = &mut *self.0.lock() else { return };
        urgent.watchers_deadline_ms = urgent.watchers_deadline_ms.min(*now_ms + FULL_STALL_MS_MAX);
    }

    /// Takes the free quota of a nearly full store, and ends the pins below `scheduled` of watchers that have used it up.
    pub(super) fn limit_watchers(&self, scheduled: i64, free_bytes: u64, puts: u64) {
        let registered = &mut *self.0.lock();
        // Tombstones take space too, but the quota refuses no deletion.
        if std::mem::replace(&mut registered.puts, puts) == puts {
            return;
        }
        for ((_, id), _) in registered.pins.range(..(scheduled, 0)) {
            if let Some(client) = registered.clients.get_mut(id) {
                client.free_bytes_max = client.free_bytes_max.max(free_bytes);
                client.fills_store = client.is_watcher && free_bytes < client.free_bytes_max / 2;
            }
        }
        let must_end =
            |client: &Client| client.is_watcher && free_bytes < client.free_bytes_max / 8;
        registered
            .expire(|revision, client, _| revision < scheduled && client.is_some_and(must_end));
    }

    /// Returns whether a client or the watch hub has a pin below `revision`.
    pub(super) fn has_client_below(&self, revision: i64) -> bool {
        let registered = self.0.lock();
        let mut below = registered.pins.range(..(revision, 0));
        below.any(|((_, id), expires_ms)| {
            *expires_ms == NEVER_MS || registered.clients.contains_key(id)
        })
    }

    /// Returns whether a read has a pin below `revision`. The pins of watchers and of the watch hub do not count.
    pub(super) fn has_finite_read_below(&self, revision: i64) -> bool {
        let registered = self.0.lock();
        let is_watcher =
            |id: &u64| registered.clients.get(id).is_some_and(|client| client.is_watcher);
        let mut below = registered.pins.range(..(revision, 0));
        below.any(|((_, id), expires_ms)| *expires_ms != NEVER_MS && !is_watcher(id))
    }

    /// Ends the reads of clients that keep a compaction at `compact_revision` from its work.
    pub(super) fn expire_clients(&self, compact_revision: i64) {
        self.0.lock().expire(|revision, client, _| client.is_some() && revision < compact_revision);
    }

    pub(super) fn has_transfer_below(&self, revision: i64) -> bool {
        let registered = self.0.lock();
        registered.pins.range(..(revision, 0)).any(|((_, id), _)| registered.transfers.contains(id))
    }

    /// Ends the state transfers that keep a compaction at `compact_revision` from its work.
    pub(super) fn expire_transfers(&self, compact_revision: i64) {
        let Registered { pins, transfers, .. } = &mut *self.0.lock();
        pins.retain(|(revision, id), _| *revision >= compact_revision || !transfers.contains(id));
    }

    /// Takes the names of the clients whose pins have expired, and whose revision is below `compact_revision`.
    pub(super) fn take_stalled(&self, compact_revision: i64) -> Vec<String> {
        let stalled = std::mem::take(&mut self.0.lock().stalled);
        let delayed = stalled.into_iter().filter(|(revision, _)| *revision < compact_revision);
        delayed.map(|(_, client)| client).collect()
    }

    pub(super) fn oldest(&self) -> Option<i64> {
        self.0.lock().pins.first_key_value().map(|((revision, _), _)| *revision)
    }
}

impl Registered {
    /// Removes the pins for which `has_expired` returns `true`. It gets the revision, the client if there is one, and the
    /// time at which the pin expires.
    fn expire(&mut self, has_expired: impl Fn(i64, Option<&Client>, u64) -> bool) {
        let Self { pins, clients, stalled, .. } = self;
        pins.retain(|(revision, id), expires_ms| {
            let client = clients.get(id);
            let has_expired = has_expired(*revision, client, *expires_ms);
            if has_expired && let Some(client) = client {
                stalled.push((*revision, client.name.clone()));
            }
            !has_expired
        });
    }
}

impl Pin {
    /// Registers a pin. The caller holds the lock of the key space, and has checked that `revision` is
    /// readable.
    pub(in crate::mvcc) fn new(view: Arc<View>, revision: i64) -> Self {
        Self::limited(view, revision, u64::MAX)
    }

    /// Registers a pin as [`Pin::new`]. It expires after `ms_max` even if it is renewed.
    pub(super) fn limited(view: Arc<View>, revision: i64, ms_max: u64) -> Self {
        let mut registered = view.pins.0.lock();
        registered.next_id += 1;
        let id = registered.next_id;
        let ends_ms = registered.now_ms.saturating_add(ms_max);
        let expires_ms = (registered.now_ms + PIN_MS_MAX).min(ends_ms);
        registered.pins.insert((revision, id), expires_ms);
        drop(registered);
        Self { view, revision: revision.into(), id, ends_ms: ends_ms.into() }
    }

    /// Registers a pin as [`Pin::new`] that never expires. Its owner must move it after each compaction, and never renews it.
    pub(super) fn lasting(view: Arc<View>, revision: i64) -> Self {
        let mut registered = view.pins.0.lock();
        registered.next_id += 1;
        let id = registered.next_id;
        registered.pins.insert((revision, id), NEVER_MS);
        drop(registered);
        Self { view, revision: revision.into(), id, ends_ms: NEVER_MS.into() }
    }

    /// Returns a pin for a watcher at `revision`, which may be compacted. This pin must be a [lasting](Pin::lasting) one.
    ///
    /// # Panics
    /// If `revision` is below this pin.
    pub(crate) fn pass_on(&self, revision: i64, client: String) -> Self {
        assert!(revision >= self.revision(), "a compaction may have begun below the pin");
        let pin = Self::new(Arc::clone(&self.view), revision);
        pin.hand_to_client(client);
        self.view.pins.0.lock().clients.entry(pin.id).and_modify(|client| client.is_watcher = true);
        pin
    }

    /// Moves the pin up to `revision`, unless it is higher. The time of expiry stays.
    pub fn raise(&self, revision: i64) {
        let mut registered = self.view.pins.0.lock();
        let before = self.revision.fetch_max(revision, Relaxed);
        if let Some(expires_ms) = registered.pins.remove(&(before, self.id)) {
            registered.pins.insert((self.revision(), self.id), expires_ms);
        }
    }

    /// Names the client that is reported if the pin expires and delays a compaction.
    pub fn name_client(&self, client: String) {
        let mut registered = self.view.pins.0.lock();
        let read_ms = registered.now_ms;
        registered.clients.insert(
            self.id,
            Client {
                name: client,
                read_ms,
                is_watcher: false,
                free_bytes_max: 0,
                fills_store: false,
            },
        );
    }

    /// Marks the pin as that of a state transfer to another member.
    pub(super) fn mark_transfer(&self) {
        self.view.pins.0.lock().transfers.insert(self.id);
    }

    /// Names the client, and gives the pin the end of [`View::pin_for_stream`], unless it ends earlier.
    pub fn hand_to_client(&self, client: String) {
        let ms_max = client_read_ms_max(self.view.sizes().total_bytes);
        self.ends_ms.fetch_min(self.now_ms().saturating_add(ms_max), Relaxed);
        self.name_client(client);
    }

    /// Returns the pinned main revision.
    pub fn revision(&self) -> i64 {
        self.revision.load(Relaxed)
    }

    /// Returns the time on the clock of the pins.
    pub fn now_ms(&self) -> u64 {
        self.view.pins.now_ms()
    }

    /// Returns whether the pin has not expired.
    pub fn is_valid(&self) -> bool {
        let registered = self.view.pins.0.lock();
        registered.pins.contains_key(&(self.revision(), self.id))
    }

    /// Lets the pin last for another minute, but not beyond its end. Returns whether the pin is valid now.
    ///
    /// This revives an expired pin unless its revision was compacted since.
    pub fn renew(&self) -> bool {
        if self.prolong(false) {
            return true;
        }
        // The lock keeps a compaction from being scheduled between the check and the pin.
        let key_space = self.view.read();
        key_space.compact_revision() <= self.revision() && self.prolong(true)
    }

    fn prolong(&self, may_revive: bool) -> bool {
        let mut registered = self.view.pins.0.lock();
        let expires_ms = (registered.now_ms + PIN_MS_MAX).min(self.ends_ms.load(Relaxed));
        let name = (self.revision(), self.id);
        let is_valid = registered.pins.contains_key(&name);
        let renews = is_valid || may_revive && expires_ms > registered.now_ms;
        if renews {
            registered.pins.insert(name, expires_ms);
            let now_ms = registered.now_ms;
            registered.clients.entry(self.id).and_modify(|client| client.read_ms = now_ms);
        }
        renews
    }

    /// Renews the pin, and moves its end to `ms_max` from now.
    pub(in crate::mvcc) fn extend(&mut self, ms_max: u64) {
        *self.ends_ms.get_mut() = self.view.pins.0.lock().now_ms.saturating_add(ms_max);
        self.renew();
    }

    /// Explains an error of a read under this pin. If the pin has expired, a missing row was compacted.
    /// Otherwise the state store is damaged.
    pub fn explain(&self, error: RowsError) -> ReadError {
        match error {
            RowsError::Missing(_) if !self.is_valid() => ReadError::Compacted,
            error => ReadError::Rows(error),
        }
    }
}

impl std::fmt::Debug for Pin {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "Pin({})", self.revision())
    }
}

impl Drop for Pin {
    fn drop(&mut self) {
        let mut registered = self.view.pins.0.lock();
        registered.pins.remove(&(self.revision(), self.id));
        registered.clients.remove(&self.id);
        registered.transfers.remove(&self.id);
    }
}
