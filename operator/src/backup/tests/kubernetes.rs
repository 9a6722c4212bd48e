//! An API server in memory, with one namespace. No controller runs, so each test ends Jobs itself.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::{Arc, Mutex};

use http::{Method, Request, Response};
use k8s_openapi::jiff::{SignedDuration, Timestamp};
use kube::Client;
use kube::client::Body;
use serde_json::{Value, json};

#[derive(Default)]
struct State {
    /// By plural and name.
    objects: BTreeMap<(String, String), Value>,
    created: i64,
    /// A reconcile of a cluster reads its certificates. A reconcile of a backup must see no Secret.
    shows_secrets: bool,
    /// A policy refuses each apply that has this text.
    forbidden: Option<&'static str>,
    /// A quota refuses to create an object with this name.
    refused_name: Option<&'static str>,
    /// The round trips so far, if a test counts them. Requests that overlap count once.
    round_trips: Option<u32>,
}

#[derive(Clone, Default)]
pub(crate) struct Kubernetes(Arc<Mutex<State>>);

impl Kubernetes {
    /// Returns a server with recorded objects, for the reconciles of a cluster.
    pub(crate) fn with(objects: impl Iterator<Item = Value>) -> Self {
        let entry = |object: Value| {
            let plural = format!("{}s", object["kind"].as_str().unwrap().to_lowercase());
            ((plural, object["metadata"]["name"].as_str().unwrap().to_owned()), object)
        };
        let objects = objects.map(entry).collect();
        Self(Arc::new(Mutex::new(State { objects, shows_secrets: true, ..State::default() })))
    }

    pub(crate) fn client(&self) -> Client {
        let server = self.clone();
        let service = tower::service_fn(move |request: Request<Body>| {
            let server = server.clone();
            async move {
                server.travel().await;
                let (head, body) = request.into_parts();
                let body = serde_json::from_slice(&body.collect_bytes().await.unwrap());
                let reply = server.answer(&head, body.unwrap_or_default());
                let code = if reply.is_null() {
                    404
                } else if reply["code"] == 403 {
                    403
                } else {
                    200
                };
                let reply = if reply.is_null() {
                    json!({"code": 404, "reason": "NotFound"})
                } else {
                    reply
                };
                let body = Body::from(reply.to_string().into_bytes());
                Ok::<_, Infallible>(Response::builder().status(code).body(body).unwrap())
            }
        });
        Client::new(service, "shop")
    }

    fn answer(&self, request: &http::request::Parts, body: Value) -> Value {
        let mut path = request.uri.path().rsplit("/shop/").next().unwrap();
        path = path.trim_start_matches("/api/v1/");
        let mut path = path.split('/');
        let (plural, name) = (path.next().unwrap(), path.next());
        let query = request.uri.query().unwrap_or_default();
        let found = name.map(|name| self.get(plural, name)).unwrap_or_default();
        if plural == "secrets" && !self.0.lock().unwrap().shows_secrets {
            let wants_table = request.headers["accept"].to_str().unwrap().contains("as=Table");
            assert!(wants_table && query == "includeObject=None", "the operator reads a Secret");
        }
        let forbidden = self.0.lock().unwrap().forbidden.filter(|_| query.contains("fieldManager"));
        if forbidden.is_some_and(|text| body.to_string().contains(text)) {
            return json!({"code": 403, "message": "denied by rule 7"});
        }
        let refused = self.0.lock().unwrap().refused_name;
        if request.method == Method::POST
            && refused.is_some_and(|name| body["metadata"]["name"] == name)
        {
            return json!({"code": 403, "message": "exceeded quota"});
        }
        match (&request.method, name) {
            _ if plural == "events" && request.method != Method::GET => body,
            (&Method::GET, Some(_)) => found,
            (&Method::GET, None) => json!({"metadata": {}, "items": self.select(plural, query)}),
            (&Method::POST, _) => self.create(plural, body),
            (&Method::DELETE, Some(name)) => self.delete(plural, name),
            (_, Some(_)) if found.is_null() => self.create(plural, body),
            (_, name) => {
                if request.headers["content-type"] == "application/apply-patch+yaml" {
                    self.patch(plural, name.unwrap(), json!({"spec": null}));
                }
                self.patch(plural, name.unwrap(), body)
            }
        }
    }

    pub(super) async fn round_trips_of(&self, work: impl Future) -> u32 {
        self.0.lock().unwrap().round_trips = Some(0);
        work.await;
        self.0.lock().unwrap().round_trips.take().unwrap()
    }

    /// Holds a request until all independent requests have started.
    async fn travel(&self) {
        let start = self.0.lock().unwrap().round_trips;
        let Some(start) = start else { return };
        for _ in 0..200 {
            tokio::task::yield_now().await;
        }
        let mut state = self.0.lock().unwrap();
        state.round_trips = state.round_trips.max(Some(start + 1));
    }

    pub(super) fn forbid(&self, text: Option<&'static str>) {
        self.0.lock().unwrap().forbidden = text;
    }

    pub(super) fn refuse_creation(&self, name: &'static str) {
        self.0.lock().unwrap().refused_name = Some(name);
    }

    /// Returns null for a missing object.
    pub(crate) fn get(&self, plural: &str, name: &str) -> Value {
        let key = (plural.to_owned(), name.to_owned());
        self.0.lock().unwrap().objects.get(&key).cloned().unwrap_or_default()
    }

    pub(crate) fn list(&self, plural: &str) -> Vec<Value> {
        let state = self.0.lock().unwrap();
        state.objects.iter().filter(|(key, _)| key.0 == plural).map(|(_, it)| it.clone()).collect()
    }

    fn select(&self, plural: &str, query: &str) -> Vec<Value> {
        let selector = query.split('&').find_map(|pair| pair.strip_prefix("labelSelector="));
        let selector = selector.unwrap_or_default().replace("%2F", "/");
        let mut objects = self.list(plural);
        for term in selector.split_terminator("%2C") {
            objects.retain(|object| match term.split_once("%3D") {
                Some((label, value)) => object["metadata"]["labels"][label] == value,
                None if term.starts_with("%21") => {
                    object["metadata"]["labels"][&term[3..]].is_null()
                }
                None => !object["metadata"]["labels"][term].is_null(),
            });
        }
        objects
    }

    /// Each object is one second younger than the previous one.
    pub(super) fn create(&self, plural: &str, object: Value) -> Value {
        let name = object["metadata"]["name"].as_str().unwrap().to_owned();
        let mut state = self.0.lock().unwrap();
        state.created += 1;
        let time = Timestamp::now() + SignedDuration::from_secs(state.created);
        let (uid, time) = (format!("{:08}", state.created), time.strftime("%FT%TZ").to_string());
        let mut stored =
            json!({"metadata": {"namespace": "shop", "uid": uid, "creationTimestamp": time}});
        merge(&mut stored, object);
        state.objects.insert((plural.to_owned(), name), stored.clone());
        stored
    }

    pub(crate) fn patch(&self, plural: &str, name: &str, patch: Value) -> Value {
        let mut state = self.0.lock().unwrap();
        let object = state.objects.get_mut(&(plural.to_owned(), name.to_owned())).unwrap();
        merge(object, patch);
        object.clone()
    }

    /// Deletes an object with its dependents.
    pub(crate) fn delete(&self, plural: &str, name: &str) -> Value {
        let objects = &mut self.0.lock().unwrap().objects;
        let Some(object) = objects.remove(&(plural.to_owned(), name.to_owned())) else {
            return Value::Null;
        };
        objects.retain(|_, it| {
            it["metadata"]["ownerReferences"][0]["uid"] != object["metadata"]["uid"]
        });
        object
    }

    /// Ends a Job, whose pod exits with this code and termination message.
    pub(super) fn end(&self, job: &str, code: i32, message: &str) {
        let time = "2026-01-01T00:00:00Z";
        let condition =
            json!({"type": if code == 0 { "Complete" } else { "Failed" }, "status": "True"});
        let status =
            json!({"conditions": [condition], "completionTime": (code == 0).then_some(time)});
        self.patch("jobs", job, json!({"status": status}));
        self.add_pod(job, "Done", json!({"terminated": {"exitCode": code, "message": message}}));
    }

    pub(super) fn add_pod(&self, job: &str, phase: &str, state: Value) {
        let uid = &self.get("jobs", job)["metadata"]["uid"];
        let container = json!({"name": "snapshot", "image": "", "imageID": "", "ready": false, "restartCount": 0, "state": state});
        let metadata = json!({"name": job, "labels": {"batch.kubernetes.io/controller-uid": uid}});
        let status = json!({"phase": phase, "containerStatuses": [container]});
        self.create("pods", json!({"metadata": metadata, "status": status}));
    }
}

/// Applies a JSON merge patch.
pub(super) fn merge(target: &mut Value, patch: Value) {
    let Value::Object(fields) = patch else { return *target = patch };
    if !target.is_object() {
        *target = json!({});
    }
    for (name, field) in fields {
        match field {
            Value::Null => drop(target.as_object_mut().unwrap().remove(&name)),
            field => merge(&mut target[name], field),
        }
    }
}
