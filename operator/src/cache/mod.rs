//! Lets a reconcile that waits run again without requests to the API server.
//!
//! A reconcile runs as a [`Pass`]. A *fresh* pass sends each request, and leaves the responses in a [`Cache`]. A *cached*
//! pass runs the same code on those responses, with the present time and the present replies of members and archivers.
//!
//! ```text
//! fresh pass --no write--> cached pass --nothing to do--> cached pass --> ...
//!     ^                        |
//!     +------------------------+  a watch reports a change, a poll finds one, or the pass has anything to do
//! ```
//!
//! # Why this is safe
//!
//! **A cache may say that nothing is to do. It justifies no step.** The client of a cached pass never sends a write, but
//! ends the pass instead. Members and Events have other clients, so a reconcile calls [`Pass::end_if_cached`] before it
//! uses those to change anything. The only exception is [`Pass::allow_figures`], and no decision reads those figures.
//!
//! A missed change therefore only delays a step, until the cache has reached its age limit.

mod scope;

use std::collections::{BTreeMap, HashMap};
use std::io::{Read as _, Write as _};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use flate2::Compression;
use flate2::read::DeflateDecoder;
use flate2::write::DeflateEncoder;
use http::header::ACCEPT;
use http::{HeaderValue, Method, Request, Response, StatusCode};
use kube::Client;
use kube::client::Body;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::Value;
use tokio::sync::watch;
use tokio::time::Instant;

pub(crate) use self::scope::Changed;
use self::scope::Scope;
use crate::api::keys::{ARCHIVER_LABEL, CLUSTER_LABEL};
use crate::cluster::desired::BACKEND_QUOTA_SUFFIX;
use crate::context::Context;

/// A poll that takes longer leaves the cached response in use.
const POLL_TIMEOUT: Duration = Duration::from_secs(5);
/// The statuses that the API server would repeat. A bad request is one with a field selector that the CRD lacks.
const LASTING: [StatusCode; 4] =
    [StatusCode::OK, StatusCode::BAD_REQUEST, StatusCode::FORBIDDEN, StatusCode::NOT_FOUND];
/// The kinds besides those of `quorate.io` whose objects are all watched.
const WATCHED: [&str; 2] = ["jobs", "cronjobs"];
/// The kinds whose objects are watched if they have one of [`WATCHED_LABELS`].
const WATCHED_WITH_LABEL: [&str; 5] =
    ["statefulsets", "deployments", "services", "poddisruptionbudgets", "networkpolicies"];
/// The kinds besides Secrets that the operator creates, but may not watch.
const RECREATED: [&str; 2] = ["configmaps", "certificates"];
const WATCHED_LABELS: [&str; 2] = [CLUSTER_LABEL, ARCHIVER_LABEL];

/// The ages at which a cached pass compares a response that no watch covers with the API server's.
#[derive(Clone, Copy)]
pub(crate) struct Polling {
    pub(crate) secrets: Duration,
    /// For the existing objects of [`RECREATED`].
    pub(crate) recreated: Duration,
    pub(crate) others: Duration,
}

impl Polling {
    pub(crate) const NEVER: Self =
        Self { secrets: Duration::MAX, recreated: Duration::MAX, others: Duration::MAX };
}

/// A GET request.
#[derive(Clone, PartialEq, Eq, Hash)]
struct Query {
    path: String,
    parameters: String,
    accept: Option<HeaderValue>,
}

/// Returns whether the response to a request is an endless stream of changes.
pub(crate) fn is_watch(request: &Request<Body>) -> bool {
    request.uri().query().is_some_and(|query| query.contains("watch=true"))
}

impl Query {
    fn of(request: &Request<Body>) -> Option<Self> {
        let parameters = request.uri().query().unwrap_or_default();
        let is_read = request.method() == Method::GET && !is_watch(request);
        is_read.then(|| Self {
            path: request.uri().path().to_owned(),
            parameters: parameters.to_owned(),
            accept: request.headers().get(ACCEPT).cloned(),
        })
    }

    fn scope(&self) -> Option<Scope> {
        Scope::of(&self.path, &self.parameters)
    }

    /// Returns whether `controller` watches all that could change the response.
    fn is_watched(&self, status: StatusCode, found: &Outline) -> bool {
        let Some(scope) = self.scope() else { return false };
        let plural = scope.plural.as_str();
        if plural.starts_with("quorate") || WATCHED.contains(&plural) {
            return true;
        }
        if scope.is_list() {
            return WATCHED_LABELS.iter().any(|label| scope.requires_label(label));
        }
        let has_label = WATCHED_LABELS.iter().any(|it| found.metadata.labels.contains_key(*it));
        WATCHED_WITH_LABEL.contains(&plural) && (has_label || status == StatusCode::NOT_FOUND)
    }
}

/// The parts of an object or a list that tell its version.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Outline {
    metadata: OutlineMetadata,
    items: Option<Vec<Outline>>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct OutlineMetadata {
    resource_version: String,
    labels: BTreeMap<String, String>,
}

impl Outline {
    /// The version of a list itself grows with each change of any object.
    fn version(&self) -> String {
        match &self.items {
            Some(items) => Vec::from_iter(items.iter().map(Self::version)).join(","),
            None => self.metadata.resource_version.clone(),
        }
    }
}

/// Empties each `managedFields` in compact JSON. They are half of an object, and no reconcile reads them.
///
/// A JSON string cannot contain the key, because its quotes would be escaped there.
fn without_managed_fields(mut json: &str) -> Option<String> {
    const START: &str = "\"managedFields\":[";
    let mut kept = String::new();
    while let Some(at) = json.find(START) {
        let (before, rest) = json.split_at(at + START.len() - 1);
        let mut values = serde_json::Deserializer::from_str(rest).into_iter::<IgnoredAny>();
        values.next()?.ok()?;
        kept.extend([before, "[]"]);
        json = &rest[values.byte_offset()..];
    }
    Some(kept + json)
}

#[derive(Clone)]
struct Stored {
    status: StatusCode,
    deflated: Arc<[u8]>,
    version: String,
    is_watched: bool,
    polled: Instant,
}

impl Stored {
    /// Returns `None` for a response that says nothing about an object, such as a server error.
    fn new(query: &Query, status: StatusCode, body: &[u8]) -> Option<Self> {
        if !LASTING.contains(&status) {
            return None;
        }
        let body = without_managed_fields(str::from_utf8(body).ok()?)?;
        let outline: Outline = serde_json::from_str(&body).unwrap_or_default();
        let mut encoder = DeflateEncoder::new(Vec::new(), Compression::fast());
        encoder.write_all(body.as_bytes()).ok()?;
        Some(Self {
            status,
            deflated: encoder.finish().ok()?.into(),
            version: outline.version(),
            is_watched: status != StatusCode::FORBIDDEN && query.is_watched(status, &outline),
            polled: Instant::now(),
        })
    }

    fn body(&self) -> Vec<u8> {
        let mut body = Vec::new();
        let read = DeflateDecoder::new(&*self.deflated).read_to_end(&mut body);
        read.expect("this process has compressed the body");
        body
    }

    fn is_due(&self, query: &Query, polling: Polling) -> bool {
        let age_max = match query.scope().as_ref().map(|scope| scope.plural.as_str()) {
            Some("secrets") => polling.secrets,
            // The members keep their quota without this ConfigMap, so its deletion is not urgent.
            Some("configmaps") if query.path.ends_with(BACKEND_QUOTA_SUFFIX) => polling.others,
            Some(plural) if RECREATED.contains(&plural) && self.status.is_success() => {
                polling.recreated
            }
            _ => polling.others,
        };
        !self.is_watched && self.polled.elapsed() >= age_max
    }
}

/// The responses that one fresh pass got.
pub(crate) struct Cache {
    /// A scope is here before its request is sent, so that no change passes between the response and its storing.
    scopes: Mutex<Vec<Scope>>,
    responses: Mutex<HashMap<Query, Option<Stored>>>,
    is_valid: watch::Sender<bool>,
}

impl Cache {
    pub(crate) fn new() -> Arc<Self> {
        Arc::new(Self {
            scopes: Mutex::default(),
            responses: Mutex::default(),
            is_valid: watch::Sender::new(true),
        })
    }

    pub(crate) fn is_valid(&self) -> bool {
        *self.is_valid.borrow()
    }

    pub(crate) fn invalidate(&self) {
        self.is_valid.send_replace(false);
    }

    pub(crate) async fn invalidated(&self) {
        // This fails only without a sender.
        let _ = self.is_valid.subscribe().wait_for(|is_valid| !is_valid).await;
    }

    /// Returns whether a response may have changed with this object of the same namespace.
    pub(crate) fn covers(&self, changed: &Changed) -> bool {
        self.scopes().iter().any(|scope| scope.covers(changed))
    }

    fn scopes(&self) -> MutexGuard<'_, Vec<Scope>> {
        self.scopes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn responses(&self) -> MutexGuard<'_, HashMap<Query, Option<Stored>>> {
        self.responses.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Puts an object with a new status in the place of its former version.
    fn update(&self, object_path: &str, object: &Value) {
        let list_path = object_path.rsplit_once('/').map(|(list, _)| list);
        let mut responses = self.responses();
        let affected = responses.iter_mut().filter(|(query, _)| {
            query.path == object_path || Some(query.path.as_str()) == list_path
        });
        for (query, stored) in affected {
            let Some(old) = stored.as_ref() else { continue };
            let mut body: Value = serde_json::from_slice(&old.body()).unwrap_or_default();
            let objects = match body.get_mut("items").and_then(Value::as_array_mut) {
                Some(items) => items.as_mut_slice(),
                None => std::slice::from_mut(&mut body),
            };
            let is_same = |it: &&mut Value| it["metadata"]["uid"] == object["metadata"]["uid"];
            objects.iter_mut().filter(is_same).for_each(|it| it.clone_from(object));
            *stored = Stored::new(query, old.status, body.to_string().as_bytes());
        }
    }
}

/// The way from a pass to the API server.
struct Route {
    server: Client,
    cache: Arc<Cache>,
    /// Set for a cached pass.
    polling: Option<Polling>,
    allows_figures: AtomicBool,
}

impl Route {
    async fn send(self: Arc<Self>, request: Request<Body>) -> kube::Result<Response<Body>> {
        let is_status = request.uri().path().ends_with("/status");
        let may_write = is_status && self.allows_figures.load(Ordering::Relaxed);
        match (Query::of(&request), self.polling) {
            (Some(query), Some(polling)) => Ok(self.recall(&query, request, polling).await),
            (None, Some(_)) if !may_write => self.give_up().await,
            (Some(query), None) => self.read(query, request).await,
            (None, _) if is_status => self.write_status(request).await,
            (None, _) => {
                self.cache.invalidate();
                self.server.send(request).await
            }
        }
    }

    /// Ends a cached pass. Its queue drops the pass, so no code sees an error.
    async fn give_up<T>(&self) -> T {
        self.cache.invalidate();
        std::future::pending().await
    }

    async fn fetch(&self, request: Request<Body>) -> kube::Result<(StatusCode, Vec<u8>)> {
        let response = self.server.send(request).await?;
        Ok((response.status(), response.into_body().collect_bytes().await?.into()))
    }

    async fn read(&self, query: Query, request: Request<Body>) -> kube::Result<Response<Body>> {
        if !self.cache.is_valid() {
            return self.server.send(request).await;
        }
        self.cache.scopes().extend(query.scope());
        let result = self.fetch(request).await;
        match result.as_ref().ok().and_then(|(status, body)| Stored::new(&query, *status, body)) {
            Some(stored) => drop(self.cache.responses().insert(query, Some(stored))),
            None => self.cache.invalidate(),
        }
        result.map(|(status, body)| response(status, body))
    }

    async fn recall(&self, query: &Query, request: Request<Body>, by: Polling) -> Response<Body> {
        let stored = self.cache.responses().get(query).cloned().flatten();
        let Some(mut stored) = stored else { return self.give_up().await };
        if stored.is_due(query, by) {
            // An API server in trouble gets no reconcile on top of the poll.
            if let Ok(Ok((status, body))) =
                tokio::time::timeout(POLL_TIMEOUT, self.fetch(request)).await
                && let Some(found) = Stored::new(query, status, &body)
                && (found.status, &found.version) != (stored.status, &stored.version)
            {
                return self.give_up().await;
            }
            stored.polled = Instant::now();
            self.cache.responses().insert(query.clone(), Some(stored.clone()));
        }
        response(stored.status, stored.body())
    }

    async fn write_status(&self, request: Request<Body>) -> kube::Result<Response<Body>> {
        let path = request.uri().path().strip_suffix("/status").unwrap_or_default().to_owned();
        let result = self.fetch(request).await;
        let written = result.as_ref().ok().filter(|(status, _)| status.is_success());
        match written.and_then(|(_, body)| serde_json::from_slice(body).ok()) {
            Some(object) => self.cache.update(&path, &object),
            None => self.cache.invalidate(),
        }
        result.map(|(status, body)| response(status, body))
    }
}

fn response(status: StatusCode, body: Vec<u8>) -> Response<Body> {
    let mut response = Response::new(Body::from(body));
    *response.status_mut() = status;
    response
}

/// One run of a reconcile.
pub(crate) struct Pass {
    pub(crate) context: Arc<Context>,
    route: Arc<Route>,
}

impl Pass {
    /// Returns a pass that fills the cache, or with `polling` a cached pass.
    ///
    /// The caller must drop a cached pass once the cache is [invalidated](Cache::invalidated).
    pub(crate) fn new(context: &Context, cache: Arc<Cache>, polling: Option<Polling>) -> Self {
        let server = context.client.clone();
        let route = Arc::new(Route { server, cache, polling, allows_figures: false.into() });
        let shared = route.clone();
        let service = tower::service_fn(move |request| shared.clone().send(request));
        let client = Client::new(service, context.client.default_namespace());
        Self { context: Arc::new(context.with_client(client)), route }
    }

    /// Returns a client for work that outlasts this pass.
    pub(crate) fn server(&self) -> Client {
        self.route.server.clone()
    }

    pub(crate) fn is_cached(&self) -> bool {
        self.route.polling.is_some()
    }

    /// Ends a cached pass here, so that the code after this call runs only on fresh reads. A fresh pass follows at once.
    ///
    /// In a cached pass this future never completes, and the queue drops the reconcile. The client of a cached pass ends
    /// it in the same way at each write. An error in its place would reach code that reports failures in the status.
    pub(crate) async fn end_if_cached(&self) {
        if self.is_cached() {
            self.route.give_up().await
        }
    }

    /// As [`Self::end_if_cached`], before a step. The step outdates the cache, also if it is an RPC to a member.
    pub(crate) async fn end_if_cached_before_step(&self) {
        self.end_if_cached().await;
        self.discard_cache();
    }

    /// Makes the next pass a fresh one.
    pub(crate) fn discard_cache(&self) {
        self.route.cache.invalidate();
    }

    /// Lets a cached pass write a status. The caller has checked that only measured figures have changed there.
    pub(crate) fn allow_figures(&self) {
        self.route.allows_figures.store(true, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn cache_drops_only_managed_fields() {
        let list = |fields: Value| {
            let annotations = json!({"managedFields": "[1]", "copy": r#"{"managedFields":[2]}"#});
            let item = json!({"metadata": {"annotations": annotations, "managedFields": fields, "name": "é"}});
            json!({"items": [item, item]}).to_string()
        };
        let stored =
            without_managed_fields(&list(json!([{"manager": "]", "fieldsV1": {"f:a": []}}])));
        assert_eq!(stored, Some(list(json!([]))));
        assert_eq!(without_managed_fields(r#"{"managedFields":[{"#), None);
    }
}
