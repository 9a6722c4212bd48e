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
//!
//! A user can name any Secret of another namespace as its export. So a Secret there counts as missing unless it has the
//! annotation [`SECRET_FOR`]: the operator keeps no copy of it, and its changes wake no cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use k8s_openapi::api::core::v1::Secret;
use kube::{Api, Client, ResourceExt as _};
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout, timeout_at};

use crate::api::keys::SECRET_FOR;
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

/// The namespace and the name of a Secret.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Place {
    /// `None` stands for the cluster's namespace.
    pub(crate) namespace: Option<String>,
    pub(crate) name: String,
}

impl Place {
    /// Returns a place beside the cluster.
    pub(crate) fn local(name: &str) -> Self {
        Self { namespace: None, name: name.to_owned() }
    }
}

/// The knowledge about one Secret. It has private keys, so this type lacks `Debug`.
#[derive(Clone, PartialEq)]
pub(crate) enum Known {
    Unread,
    /// With the error.
    Unreadable(String),
    /// The operator lacks the right to read this Secret of another namespace. With the error.
    Forbidden(String),
    Missing,
    Present(Box<Secret>),
}

impl From<Secret> for Known {
    fn from(mut secret: Secret) -> Self {
        secret.metadata.managed_fields = None;
        Self::Present(Box::new(secret))
    }
}

/// A write that has failed, although this version of the Secret needs it.
struct FailedWrite {
    problem: String,
    /// The first poll from then on forgets the failure, and wakes the cluster.
    retry_at: Instant,
}

struct Entry {
    known: Known,
    /// The knowledge is at least as new as this.
    confirmed: Instant,
    polled: Instant,
    awaited_since: Option<Instant>,
    failed_write: Option<FailedWrite>,
}

impl Entry {
    fn new(known: Known) -> Self {
        let now = Instant::now();
        Self {
            awaited_since: (known == Known::Unread).then_some(now),
            known,
            confirmed: now,
            polled: now,
            failed_write: None,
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
    /// The Secrets beside the cluster.
    pub(crate) by_name: BTreeMap<String, Known>,
    /// The Secrets beside the cluster that this pass has read itself.
    pub(crate) fresh: BTreeSet<String>,
    /// The Secrets in other namespaces.
    pub(crate) exported: BTreeMap<Place, Known>,
}

/// The Secrets that the users of one cluster name.
pub(crate) struct UserSecrets {
    client: Client,
    /// The cluster's namespace.
    namespace: String,
    entries: Mutex<BTreeMap<Place, Entry>>,
    /// Tells the poller that a poll may be due earlier. `None` stands for a reconcile without a poller.
    rescheduled: Option<Notify>,
}

impl UserSecrets {
    /// Returns the Secrets for a single pass, which has to read them all.
    pub(crate) fn unpolled(client: Client, namespace: &str) -> Self {
        Self {
            client,
            namespace: namespace.to_owned(),
            entries: Mutex::default(),
            rescheduled: None,
        }
    }

    fn entries(&self) -> MutexGuard<'_, BTreeMap<Place, Entry>> {
        self.entries.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Makes these the polled Secrets, and returns their copies. A cached pass sends no request.
    pub(crate) async fn copies(&self, places: BTreeSet<Place>, is_cached: bool) -> Copies {
        let began = Instant::now();
        self.entries().retain(|place, _| places.contains(place));
        for place in &places {
            self.entries().entry(place.clone()).or_insert_with(|| Entry::new(Known::Unread));
        }
        match &self.rescheduled {
            _ if is_cached => {}
            Some(poller) => {
                poller.notify_one();
                briefly(Vec::from_iter(places.iter().map(|place| self.read(place)))).await;
            }
            None => self.read_all(Vec::from_iter(places), &|| ()).await,
        }
        let mut copies = Copies::default();
        for (place, entry) in &*self.entries() {
            if place.namespace.is_some() {
                copies.exported.insert(place.clone(), entry.known.clone());
                continue;
            }
            copies.by_name.insert(place.name.clone(), entry.known.clone());
            copies.fresh.extend((entry.confirmed >= began).then(|| place.name.clone()));
        }
        copies
    }

    /// Records the result of a write. `Unread` stands for a conflict.
    pub(crate) fn note(&self, place: &Place, known: Known) {
        self.change(place, |entry| *entry = Entry::new(known));
    }

    /// Polls a Secret more often for a while, such as that of a deleted user, which Kubernetes is about to collect.
    pub(crate) fn await_change(&self, place: &Place) {
        self.change(place, |entry| {
            entry.awaited_since = entry.awaited_since.or(Some(Instant::now()))
        });
    }

    /// Remembers a failed write until the Secret changes, or a growing pause ends. The poller then wakes the cluster.
    pub(crate) fn note_failed_write(&self, place: &Place, problem: String) {
        let now = Instant::now();
        self.change(place, |entry| {
            let waited = now - *entry.awaited_since.get_or_insert(now);
            let retry_at = now + waited.clamp(AWAITED_PAUSE_MIN, ROUND);
            entry.failed_write = Some(FailedWrite { problem, retry_at });
        });
    }

    /// Returns the problem of the last write, unless it is time for another attempt.
    pub(crate) fn failed_write(&self, place: &Place) -> Option<String> {
        Some(self.entries().get(place)?.failed_write.as_ref()?.problem.clone())
    }

    fn change(&self, place: &Place, change: impl FnOnce(&mut Entry)) {
        if let Some(entry) = self.entries().get_mut(place) {
            change(entry);
        }
        self.rescheduled.iter().for_each(Notify::notify_one);
    }

    async fn fetch(&self, place: &Place) -> Known {
        let namespace = place.namespace.as_ref().unwrap_or(&self.namespace);
        // An invalid name must not become part of a URL.
        if !is_object_name(namespace) || !is_object_name(&place.name) {
            return Known::Missing;
        }
        let is_local = place.namespace.is_none();
        let is_visible =
            |secret: &Secret| is_local || secret.annotations().contains_key(SECRET_FOR);
        let api = Api::<Secret>::namespaced(self.client.clone(), namespace);
        match timeout(READ_TIMEOUT, api.find(&place.name)).await {
            Ok(Ok(found)) => found.filter(is_visible).map_or(Known::Missing, Known::from),
            Ok(Err(kube::Error::Api(status))) if status.code == 403 && !is_local => {
                Known::Forbidden(status.message)
            }
            Ok(Err(error)) => Known::Unreadable(reason(&error)),
            Err(_) => Known::Unreadable("the API server does not respond".to_owned()),
        }
    }

    /// Returns whether the knowledge has changed, or a write should be repeated.
    async fn read(&self, place: &Place) -> bool {
        let sent = Instant::now();
        let found = self.fetch(place).await;
        let mut entries = self.entries();
        // A later read or a write has overtaken this read.
        let Some(entry) = entries.get_mut(place).filter(|entry| entry.confirmed <= sent) else {
            return false;
        };
        entry.polled = entry.polled.max(sent);
        if !matches!(found, Known::Unreadable(_)) {
            entry.confirmed = sent;
        } else if sent - entry.confirmed < AGE_MAX || matches!(entry.known, Known::Unreadable(_)) {
            return false;
        }
        if entry.known == found {
            return entry.failed_write.take_if(|failed| failed.retry_at <= sent).is_some();
        }
        // A read that is still running may have seen the version before this change.
        *entry = Entry { polled: entry.polled, ..Entry::new(found) };
        true
    }

    async fn read_all(&self, places: Vec<Place>, wake: &(dyn Fn() + Sync)) {
        let read = |place: Place| async move {
            if self.read(&place).await {
                wake();
            }
        };
        stream::iter(places).for_each_concurrent(USER_REQUESTS_MAX, read).await;
    }

    fn due(&self) -> Vec<Place> {
        let entries = self.entries();
        let due = entries.iter().filter(|(_, entry)| entry.next_poll() <= Instant::now());
        due.map(|(place, _)| place.clone()).collect()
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

    fn names() -> BTreeSet<Place> {
        (100..300).map(|number| Place::local(&format!("user{number}"))).collect()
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
    async fn other_namespace_shows_a_refusal_at_once_and_hides_an_unmarked_secret() {
        let (poller, server) = start(100);
        let place = Place { namespace: Some("app".to_owned()), name: "user299".to_owned() };
        let read = async || poller.secrets.copies([place.clone()].into(), false).await.exported;
        server.error.store(403, Relaxed);
        assert!(matches!(read().await[&place], Known::Forbidden(_)));
        server.error.store(0, Relaxed);
        assert!(read().await[&place] == Known::Missing);
    }

    #[tokio::test(start_paused = true)]
    async fn failed_write_wakes_the_cluster_once_after_a_pause() {
        let (poller, server) = start(100);
        poller.secrets.copies(names(), false).await;
        last_after(&poller, 70).await;
        server.wakes.store(0, Relaxed);
        let place = Place::local("user299");
        poller.secrets.note_failed_write(&place, "refused".to_owned());
        poller.secrets.copies(names(), false).await;
        assert_eq!(poller.secrets.failed_write(&place).as_deref(), Some("refused"));
        last_after(&poller, 10).await;
        assert_eq!((server.wakes.swap(0, Relaxed), poller.secrets.failed_write(&place)), (1, None));
        last_after(&poller, 300).await;
        assert_eq!(server.wakes.load(Relaxed), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn late_read_does_not_undo_a_write() {
        let (poller, server) = start(500);
        server.error.store(404, Relaxed);
        let write = async {
            sleep(Duration::from_millis(100)).await;
            poller.secrets.note(&Place::local("user299"), Secret::default().into());
        };
        let read = poller.secrets.copies([Place::local("user299")].into(), false);
        assert!(tokio::join!(read, write).0.by_name["user299"] != Known::Missing);
    }
}
