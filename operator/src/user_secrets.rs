//! Polls the Secrets of a cluster's users beside its reconciles, so that no number of users delays a repair.
//!
//! The operator may not watch or list Secrets, so each costs a request. A *poller* reads each Secret once a minute, keeps
//! a copy, and wakes the cluster at a change. A fresh pass reads as many as it can [`briefly`], which usually means all.
//! For the others, it takes the copy.
//!
//! # Why this is safe
//!
//! - A write names the resource version of its copy, so the API server refuses a write that rests on a stale copy.
//! - A CA rotation needs the proof that each Secret has received the present stage, which an older read gives too. The
//!   absence of a Secret counts only if the same pass has seen it.
//! - A password is set only from a Secret that the same pass has read, so an old password never returns.
//! - A pass leaves a user without a copy as it is. Permissions are revoked by the list of users, and need no Secret.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use k8s_openapi::api::core::v1::Secret;
use kube::{Api, Client};
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout, timeout_at};

use crate::objects::{Find as _, USER_REQUESTS_MAX, briefly, reason};
use crate::queue::{Key, Queue};
use crate::values::is_object_name;

/// The time between two polls of one Secret.
const ROUND: Duration = Duration::from_mins(1);
/// The first pause for a Secret for which a user waits. It grows to [`ROUND`].
const AWAITED_PAUSE_MIN: Duration = Duration::from_secs(2);
const READ_TIMEOUT: Duration = Duration::from_secs(20);
/// A copy outlasts one failed poll, but not two.
const AGE_MAX: Duration = Duration::from_secs(100);

/// The knowledge about one Secret. It has private keys, so this type lacks `Debug`.
#[derive(Clone, PartialEq)]
pub(crate) enum Known {
    Unread,
    /// With the error.
    Unreadable(String),
    Missing,
    Present(Box<Secret>),
}

impl From<Secret> for Known {
    fn from(mut secret: Secret) -> Self {
        secret.metadata.managed_fields = None;
        Self::Present(Box::new(secret))
    }
}

struct Entry {
    known: Known,
    /// The knowledge is at least as new as this.
    confirmed: Instant,
    polled: Instant,
    awaited_since: Option<Instant>,
}

impl Entry {
    fn new(known: Known) -> Self {
        let now = Instant::now();
        Self {
            awaited_since: (known == Known::Unread).then_some(now),
            known,
            confirmed: now,
            polled: now,
        }
    }

    fn next_poll(&self) -> Instant {
        let waited = self.awaited_since.map_or(ROUND, |since| self.polled - since);
        self.polled + waited.clamp(AWAITED_PAUSE_MIN, ROUND)
    }
}

/// The copies for one pass.
#[derive(Default)]
pub(crate) struct Copies {
    pub(crate) by_name: BTreeMap<String, Known>,
    /// The Secrets that this pass has read itself.
    pub(crate) fresh: BTreeSet<String>,
}

/// The Secrets that the users of one cluster name.
pub(crate) struct UserSecrets {
    api: Api<Secret>,
    entries: Mutex<BTreeMap<String, Entry>>,
    /// Tells the poller that a poll may be due earlier. `None` stands for a reconcile without a poller.
    rescheduled: Option<Notify>,
}

impl UserSecrets {
    /// Returns the Secrets for a single pass, which has to read them all.
    pub(crate) fn unpolled(client: Client, namespace: &str) -> Self {
        Self {
            api: Api::namespaced(client, namespace),
            entries: Mutex::default(),
            rescheduled: None,
        }
    }

    fn entries(&self) -> MutexGuard<'_, BTreeMap<String, Entry>> {
        self.entries.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Makes these the polled Secrets, and returns their copies. A cached pass sends no request.
    pub(crate) async fn copies(&self, names: BTreeSet<String>, is_cached: bool) -> Copies {
        let began = Instant::now();
        self.entries().retain(|name, _| names.contains(name));
        for name in &names {
            self.entries().entry(name.clone()).or_insert_with(|| Entry::new(Known::Unread));
        }
        match &self.rescheduled {
            _ if is_cached => {}
            Some(poller) => {
                poller.notify_one();
                briefly(Vec::from_iter(names.iter().map(|name| self.read(name)))).await;
            }
            None => self.read_all(Vec::from_iter(names), &|| ()).await,
        }
        let mut copies = Copies::default();
        for (name, entry) in &*self.entries() {
            copies.by_name.insert(name.clone(), entry.known.clone());
            copies.fresh.extend((entry.confirmed >= began).then(|| name.clone()));
        }
        copies
    }

    /// Records the result of a write. `Unread` stands for a conflict.
    pub(crate) fn note(&self, name: &str, known: Known) {
        self.change(name, |entry| *entry = Entry::new(known));
    }

    /// Polls a Secret more often for a while, such as that of a deleted user, which Kubernetes is about to collect.
    pub(crate) fn await_change(&self, name: &str) {
        self.change(name, |entry| {
            entry.awaited_since = entry.awaited_since.or(Some(Instant::now()))
        });
    }

    fn change(&self, name: &str, change: impl FnOnce(&mut Entry)) {
        if let Some(entry) = self.entries().get_mut(name) {
            change(entry);
        }
        self.rescheduled.iter().for_each(Notify::notify_one);
    }

    async fn fetch(&self, name: &str) -> Known {
        // An invalid name must not become part of a URL.
        if !is_object_name(name) {
            return Known::Missing;
        }
        match timeout(READ_TIMEOUT, self.api.find(name)).await {
            Ok(Ok(found)) => found.map_or(Known::Missing, Known::from),
            Ok(Err(error)) => Known::Unreadable(reason(&error)),
            Err(_) => Known::Unreadable("the API server does not respond".to_owned()),
        }
    }

    /// Returns whether the knowledge has changed.
    async fn read(&self, name: &str) -> bool {
        let sent = Instant::now();
        let found = self.fetch(name).await;
        let mut entries = self.entries();
        // A later read or a write has overtaken this read.
        let Some(entry) = entries.get_mut(name).filter(|entry| entry.confirmed <= sent) else {
            return false;
        };
        entry.polled = entry.polled.max(sent);
        if !matches!(found, Known::Unreadable(_)) {
            entry.confirmed = sent;
        } else if sent - entry.confirmed < AGE_MAX || matches!(entry.known, Known::Unreadable(_)) {
            return false;
        }
        if entry.known == found {
            return false;
        }
        // A read that is still running may have seen the version before this change.
        *entry = Entry { polled: entry.polled, ..Entry::new(found) };
        true
    }

    async fn read_all(&self, names: Vec<String>, wake: &(dyn Fn() + Sync)) {
        let read = |name: String| async move {
            if self.read(&name).await {
                wake();
            }
        };
        stream::iter(names).for_each_concurrent(USER_REQUESTS_MAX, read).await;
    }

    fn due(&self) -> Vec<String> {
        let entries = self.entries();
        let due = entries.iter().filter(|(_, entry)| entry.next_poll() <= Instant::now());
        due.map(|(name, _)| name.clone()).collect()
    }

    async fn poll(self: Arc<Self>, wake: impl Fn() + Sync) {
        while let Some(rescheduled) = &self.rescheduled {
            self.read_all(self.due(), &wake).await;
            let next = self.entries().values().map(Entry::next_poll).min();
            let _ =
                timeout_at(next.unwrap_or(Instant::now() + ROUND), rescheduled.notified()).await;
        }
    }
}

struct Poller {
    secrets: Arc<UserSecrets>,
    /// Dropping the set ends the polls.
    _task: JoinSet<()>,
}

impl Poller {
    fn start(client: Client, namespace: &str, wake: impl Fn() + Send + Sync + 'static) -> Self {
        let rescheduled = Some(Notify::new());
        let secrets =
            Arc::new(UserSecrets { rescheduled, ..UserSecrets::unpolled(client, namespace) });
        let mut task = JoinSet::new();
        task.spawn(secrets.clone().poll(wake));
        Self { secrets, _task: task }
    }
}

/// The pollers of all clusters. They end with the Lease, so a copy never predates the work of another process.
#[derive(Default)]
pub(crate) struct Pollers(Mutex<BTreeMap<Key, Poller>>);

impl Pollers {
    pub(crate) fn of_cluster(
        &self,
        key: &Key,
        client: Client,
        queue: &Arc<Queue>,
    ) -> Arc<UserSecrets> {
        let queue = queue.clone();
        let woken = key.clone();
        let start = || Poller::start(client, &key.0, move || queue.wake(&woken));
        let mut pollers = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        pollers.entry(key.clone()).or_insert_with(start).secrets.clone()
    }

    pub(crate) fn forget(&self, key: &Key) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).remove(key);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU16, Ordering::Relaxed};

    use http::{Request, Response};
    use kube::client::Body;
    use serde_json::json;
    use tokio::time::sleep;

    use super::*;

    #[derive(Default)]
    struct Server {
        requests: AtomicU16,
        wakes: AtomicU16,
        /// The error code for the last Secret, or 0.
        error: AtomicU16,
    }

    fn names() -> BTreeSet<String> {
        (100..300).map(|number| format!("user{number}")).collect()
    }

    fn start(delay_ms: u64) -> (Poller, Arc<Server>) {
        let server = Arc::new(Server::default());
        let shared = server.clone();
        let service = tower::service_fn(move |request: Request<Body>| {
            shared.requests.fetch_add(1, Relaxed);
            let is_last = request.uri().path().ends_with("user299");
            let code = if is_last { shared.error.load(Relaxed).max(200) } else { 200 };
            async move {
                sleep(Duration::from_millis(delay_ms)).await;
                let body = json!({"metadata": {}, "code": code}).to_string().into_bytes();
                Response::builder().status(code).body(Body::from(body))
            }
        });
        let shared = server.clone();
        let wake = move || shared.wakes.store(1, Relaxed);
        (Poller::start(Client::new(service, "shop"), "shop", wake), server)
    }

    async fn last_after(poller: &Poller, seconds: u64) -> Known {
        sleep(Duration::from_secs(seconds)).await;
        poller.secrets.copies(names(), true).await.by_name.pop_last().unwrap().1
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_slow_server_leaves_secrets_unread() {
        let is_whole =
            |copies: Copies| copies.by_name.values().all(|known| *known != Known::Unread);
        for (delay_ms, is_read_at_once) in [(100, true), (3000, false)] {
            let (poller, _) = start(delay_ms);
            let copies = timeout(Duration::from_secs(4), poller.secrets.copies(names(), false));
            assert_eq!(is_whole(copies.await.unwrap()), is_read_at_once);
            sleep(Duration::from_secs(30)).await;
            assert!(is_whole(poller.secrets.copies(names(), true).await));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn one_request_a_minute_finds_each_change() {
        let (poller, server) = start(3000);
        poller.secrets.copies(names(), false).await;
        sleep(Duration::from_secs(50)).await;
        server.requests.store(0, Relaxed);
        server.wakes.store(0, Relaxed);
        sleep(Duration::from_mins(5)).await;
        assert_eq!((server.requests.load(Relaxed), server.wakes.load(Relaxed)), (1000, 0));

        server.error.store(404, Relaxed);
        assert!(last_after(&poller, 65).await == Known::Missing && server.wakes.load(Relaxed) == 1);
        server.error.store(500, Relaxed);
        assert!(last_after(&poller, 55).await == Known::Missing);
        assert!(matches!(last_after(&poller, 75).await, Known::Unreadable(_)));
        server.error.store(0, Relaxed);
        assert!(matches!(last_after(&poller, 65).await, Known::Present(_)));
    }

    #[tokio::test(start_paused = true)]
    async fn late_read_does_not_undo_a_write() {
        let (poller, server) = start(500);
        server.error.store(404, Relaxed);
        let write = async {
            sleep(Duration::from_millis(100)).await;
            poller.secrets.note("user299", Secret::default().into());
        };
        let read = poller.secrets.copies(["user299".to_owned()].into(), false);
        assert!(tokio::join!(read, write).0.by_name["user299"] != Known::Missing);
    }
}
