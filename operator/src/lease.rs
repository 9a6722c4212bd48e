//! Lets one of several operator processes work at a time, by a Lease object.
//!
//! The Lease only spares work. A process may lose it in the middle of a step. So the module `cluster` records
//! each step before taking it, and another process waits until that step has ended.
//!
//! A standby takes over 15 s after it has seen the last renewal. The holder counts from the moment at which it
//! *sent* that renewal, so it stops earlier, however slow the API server is.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use k8s_openapi::api::coordination::v1::{Lease, LeaseSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::MicroTime;
use k8s_openapi::jiff::Timestamp;
use kube::Api;
use kube::api::{ObjectMeta, PostParams};
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};

use crate::context::Context;

/// The time between the requests of two renewals.
const RENEW_INTERVAL: Duration = Duration::from_secs(3);
/// The pause of a standby, and the pause after a failed renewal.
const RETRY_PAUSE: Duration = Duration::from_secs(2);
/// A holder stops working this long after it has sent its last successful renewal.
const RENEW_DEADLINE: Duration = Duration::from_secs(13);
/// A Lease that did not change for this long is free. Released operators use the same time.
const DURATION: Duration = Duration::from_secs(15);
/// A request on a dead connection would otherwise never end. Two such requests fit into [`RENEW_DEADLINE`].
const REQUEST_TIMEOUT: Duration = Duration::from_secs(6);

/// A successful write of the Lease.
#[derive(Clone)]
struct Renewal {
    lease: Lease,
    sent: Instant,
}

/// The right to work.
pub struct WorkLease {
    api: Api<Lease>,
    name: String,
    identity: String,
    last: Mutex<Option<Renewal>>,
}

impl WorkLease {
    /// Names the Lease after the watched namespace, so that operators of several namespaces can run in one.
    pub fn new(context: &Context, namespace: &str) -> Self {
        let name = match &context.watch_namespace {
            Some(watched) => format!("quorate-operator-{watched}"),
            None => "quorate-operator".to_owned(),
        };
        let api = Api::namespaced(context.client.clone(), namespace);
        Self { api, name, identity: context.identity.clone(), last: Mutex::new(None) }
    }

    fn last(&self) -> MutexGuard<'_, Option<Renewal>> {
        self.last.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn last_sent(&self) -> Option<Instant> {
        self.last().as_ref().map(|last| last.sent)
    }

    fn is_own(&self, lease: &Lease) -> bool {
        lease.spec.as_ref().and_then(|spec| spec.holder_identity.as_ref()) == Some(&self.identity)
    }

    async fn read(&self) -> kube::Result<Option<Lease>> {
        limited(self.api.get_opt(&self.name)).await
    }

    /// Returns once this process may work.
    pub async fn acquire(&self) {
        // The holder's clock may differ from ours, so only the time since the last change that we saw counts.
        let mut seen: Option<(LeaseSpec, Instant)> = None;
        loop {
            match self.try_acquire(&mut seen).await {
                Ok(true) => return,
                Ok(false) => {}
                Err(error) => tracing::warn!(%error, "the Lease cannot be read"),
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    async fn try_acquire(&self, seen: &mut Option<(LeaseSpec, Instant)>) -> kube::Result<bool> {
        let Some(lease) = self.read().await? else {
            return self.write(None).await;
        };
        let spec = lease.spec.clone().unwrap_or_default();
        let is_free =
            spec.holder_identity.as_ref().is_none_or(String::is_empty) || self.is_own(&lease);
        let has_expired = match seen {
            Some((before, since)) if *before == spec => since.elapsed() > DURATION,
            _ => {
                *seen = Some((spec, Instant::now()));
                false
            }
        };
        if is_free || has_expired { self.write(Some(lease)).await } else { Ok(false) }
    }

    /// Writes the Lease with this process as its holder. Returns false if the Lease differs from `old` by now.
    async fn write(&self, old: Option<Lease>) -> kube::Result<bool> {
        let now = Some(MicroTime(Timestamp::now()));
        let spec = LeaseSpec {
            holder_identity: Some(self.identity.clone()),
            lease_duration_seconds: i32::try_from(DURATION.as_secs()).ok(),
            renew_time: now.clone(),
            acquire_time: now,
            ..LeaseSpec::default()
        };
        let params = PostParams::default();
        let sent = Instant::now();
        let written = match old {
            Some(old) => {
                let lease = Lease { spec: Some(spec), ..old };
                limited(self.api.replace(&self.name, &params, &lease)).await
            }
            None => {
                let metadata =
                    ObjectMeta { name: Some(self.name.clone()), ..ObjectMeta::default() };
                limited(self.api.create(&params, &Lease { metadata, spec: Some(spec) })).await
            }
        };
        match written {
            Ok(lease) => {
                *self.last() = Some(Renewal { lease, sent });
                Ok(true)
            }
            Err(kube::Error::Api(status)) if [404, 409].contains(&status.code) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Renews the Lease, and returns when another process may have it.
    pub async fn keep(&self) {
        loop {
            let sent = self.last_sent().unwrap_or_else(Instant::now);
            match timeout_at(sent + RENEW_DEADLINE, self.next_renewal(sent)).await {
                Ok(true) => {}
                Ok(false) => return tracing::warn!("another operator process has taken the Lease"),
                Err(_) => {
                    let seconds = RENEW_DEADLINE.as_secs();
                    return tracing::warn!(
                        seconds,
                        "the API server did not renew the Lease in time"
                    );
                }
            }
        }
    }

    /// Returns whether this process still has the Lease, as soon as the API server has answered.
    async fn next_renewal(&self, last_sent: Instant) -> bool {
        sleep_until(last_sent + RENEW_INTERVAL).await;
        loop {
            let began = Instant::now();
            match self.renew().await {
                Ok(Some(is_held)) => return is_held,
                Ok(None) => {}
                Err(error) => tracing::warn!(%error, "the Lease cannot be renewed"),
            }
            sleep_until(began + RETRY_PAUSE).await;
        }
    }

    /// Usually needs one request. Returns `None` if the Lease has changed between a read and a write.
    async fn renew(&self) -> kube::Result<Option<bool>> {
        let last = self.last().clone();
        if let Some(last) = last
            && self.write(Some(last.lease)).await?
        {
            return Ok(Some(true));
        }
        // A renewal whose response was lost has changed the Lease, too.
        match self.read().await? {
            Some(lease) if !self.is_own(&lease) => Ok(Some(false)),
            found => Ok(self.write(found).await?.then_some(true)),
        }
    }

    /// Gives the Lease to the next process at once.
    pub async fn release(&self) {
        if let Err(error) = limited(self.try_release()).await {
            tracing::warn!(%error, "the Lease was not released");
        }
    }

    async fn try_release(&self) -> kube::Result<()> {
        let Some(mut lease) = self.api.get_opt(&self.name).await? else { return Ok(()) };
        let own = |spec: &&mut LeaseSpec| spec.holder_identity.as_ref() == Some(&self.identity);
        if let Some(spec) = lease.spec.as_mut().filter(own) {
            spec.holder_identity = None;
            self.api.replace(&self.name, &PostParams::default(), &lease).await?;
        }
        Ok(())
    }
}

async fn limited<T>(request: impl Future<Output = kube::Result<T>>) -> kube::Result<T> {
    let result = timeout(REQUEST_TIMEOUT, request).await;
    result.unwrap_or_else(|elapsed| Err(kube::Error::Service(elapsed.into())))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use http::{Method, Request, Response};
    use kube::client::Body;
    use serde_json::{Value, json};

    use super::*;

    /// An API server with one Lease. It applies a write at once, and responds after `delay`.
    #[derive(Default)]
    struct Server {
        lease: Value,
        version: u64,
        written: Option<Instant>,
        delay: Duration,
    }

    fn lease_on(server: &Arc<Mutex<Server>>) -> WorkLease {
        let server = server.clone();
        let service = tower::service_fn(move |request: Request<Body>| {
            let server = server.clone();
            async move {
                let is_read = request.method() == Method::GET;
                let body = request.into_body().collect_bytes().await.unwrap();
                let (code, body, due) = {
                    let mut server = server.lock().unwrap();
                    let (code, body) = server.answer(is_read, &body);
                    (code, body, Instant::now() + server.delay)
                };
                sleep_until(due).await;
                Response::builder().status(code).body(Body::from(body.to_string().into_bytes()))
            }
        });
        WorkLease::new(&Context::for_tests(kube::Client::new(service, "default")), "default")
    }

    impl Server {
        fn answer(&mut self, is_read: bool, body: &[u8]) -> (u16, Value) {
            if is_read && self.lease.is_null() {
                return (404, json!({"reason": "NotFound", "code": 404}));
            }
            if !is_read {
                let lease: Value = serde_json::from_slice(body).unwrap();
                if lease["metadata"]["resourceVersion"] != self.lease["metadata"]["resourceVersion"]
                {
                    return (409, json!({"reason": "Conflict", "code": 409}));
                }
                self.store(lease);
            }
            (200, self.lease.clone())
        }

        fn store(&mut self, mut lease: Value) {
            self.version += 1;
            lease["metadata"]["resourceVersion"] = json!(self.version.to_string());
            self.lease = lease;
            self.written = Some(Instant::now());
        }
    }

    #[tokio::test]
    async fn holder_outlasts_a_slow_server() {
        let server = Arc::new(Mutex::new(Server::default()));
        let lease = lease_on(&server);
        lease.acquire().await;
        server.lock().unwrap().delay = Duration::from_secs(3);
        assert!(timeout(DURATION, lease.keep()).await.is_err());
    }

    #[tokio::test]
    async fn holder_stops_before_a_standby_may_begin() {
        let server = Arc::new(Mutex::new(Server { delay: RETRY_PAUSE, ..Server::default() }));
        let lease = lease_on(&server);
        lease.acquire().await;
        let written = server.lock().unwrap().written.unwrap();
        server.lock().unwrap().delay = Duration::from_hours(1);
        // The standby of release 0.4 waits for 15 s.
        assert!(timeout_at(written + Duration::from_secs(15), lease.keep()).await.is_ok());
    }

    #[tokio::test]
    async fn only_another_holder_ends_the_work() {
        let server = Arc::new(Mutex::new(Server::default()));
        let lease = lease_on(&server);
        lease.acquire().await;
        for (holder, is_held) in [("test", true), ("other", false)] {
            let mut changed = server.lock().unwrap().lease.clone();
            changed["spec"]["holderIdentity"] = json!(holder);
            server.lock().unwrap().store(changed);
            assert_eq!(lease.renew().await.unwrap(), Some(is_held));
            assert_eq!(server.lock().unwrap().lease["spec"]["holderIdentity"], holder);
        }
    }
}
