//! Runs passes against an API server that has one object at each path, and counts its requests.

use std::sync::atomic::{AtomicUsize, Ordering};

use futures_util::FutureExt as _;
use futures_util::future::join_all;
use http::{Method, Request, Response};
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::Secret;
use kube::api::{DeleteParams, ListParams, Patch, PatchParams};
use kube::client::Body;
use kube::{Api, Client, ResourceExt as _};
use serde_json::json;

use super::*;

const POLL: Next = Next::Poll(Duration::from_secs(2));

#[derive(Default)]
struct Server {
    version: AtomicUsize,
    is_failing: std::sync::atomic::AtomicBool,
    methods: Mutex<Vec<Method>>,
}

struct Site {
    server: Arc<Server>,
    queue: Arc<Queue>,
}

fn key(name: impl std::fmt::Display) -> Key {
    ("shop".to_owned(), name.to_string())
}

fn jobs(pass: &Pass) -> Api<Job> {
    Api::namespaced(pass.context.client.clone(), "shop")
}

impl Site {
    fn new(timeout: Duration) -> Self {
        let server = Arc::new(Server::default());
        let shared = server.clone();
        let service = tower::service_fn(move |request: Request<Body>| {
            shared.methods.lock().unwrap().push(request.method().clone());
            let is_write = request.method() != Method::GET;
            let version = shared.version.fetch_add(is_write.into(), Ordering::Relaxed);
            let version = (version + usize::from(is_write)).to_string();
            let mut body = json!({"metadata": {"uid": "1", "resourceVersion": version}});
            if request.uri().path().ends_with("/jobs") {
                body = json!({"metadata": {}, "items": [body]});
            }
            let code = if shared.is_failing.load(Ordering::Relaxed) { 500 } else { 200 };
            let body = Body::from(body.to_string().into_bytes());
            std::future::ready(Response::builder().status(code).body(body))
        });
        let context = Arc::new(Context::for_tests(Client::new(service, "shop")));
        let polling =
            Polling { secrets: Duration::ZERO, recreated: Duration::ZERO, others: Duration::ZERO };
        Self {
            server,
            queue: Queue::new(context, Limits { timeout, cache_age: RESYNC, polling }).0,
        }
    }

    fn patient() -> Self {
        Self::new(Duration::from_mins(1))
    }

    /// Returns the methods of the requests that one reconcile sends.
    async fn requests<F>(&self, reconcile: impl Fn(Pass) -> F) -> Vec<Method>
    where
        F: Future<Output = kube::Result<Next>>,
    {
        self.queue.run(&key("demo"), reconcile).await;
        std::mem::take(&mut self.server.methods.lock().unwrap())
    }
}

async fn list_own_jobs(pass: Pass) -> kube::Result<Next> {
    jobs(&pass).list(&ListParams::default().labels("example.com/app=shop,kind")).await?;
    Ok(POLL)
}

#[tokio::test]
async fn only_a_change_of_its_objects_costs_requests() {
    let site = Site::patient();
    assert_eq!(site.requests(list_own_jobs).await, [Method::GET]);
    for (namespace, plural, app, requests) in [
        ("shop", "jobs", "other", 0),
        ("shop", "pods", "shop", 0),
        ("bank", "jobs", "shop", 0),
        ("shop", "jobs", "shop", 1),
    ] {
        let labels = [("example.com/app", app), ("kind", "")];
        let labels = labels.map(|(key, value)| (key.to_owned(), value.to_owned())).into();
        site.queue.expire(
            namespace,
            &Changed { plural, name: "save", labels: Some(&labels), clusters: &[] },
        );
        assert_eq!(
            site.requests(list_own_jobs).await.len(),
            requests,
            "{namespace} {plural} {app}"
        );
    }
    site.queue.wake(&key("demo"));
    assert_eq!(site.requests(list_own_jobs).await, [Method::GET]);
}

#[tokio::test]
async fn objects_of_other_clusters_cost_no_requests() {
    let site = Site::patient();
    let list = |pass: Pass| async move {
        let own =
            ListParams::default().labels("!example.com/other").fields("spec.clusterRef.name=demo");
        jobs(&pass).list(&own).await?;
        Ok(POLL)
    };
    site.requests(list).await;
    for (label, cluster, requests) in
        [("a", "other", 0), ("example.com/other", "demo", 0), ("a", "demo", 1)]
    {
        let labels = [(label.to_owned(), String::new())].into();
        let changed = Changed {
            plural: "jobs",
            name: "save",
            labels: Some(&labels),
            clusters: &["new", cluster],
        };
        site.queue.expire("shop", &changed);
        assert_eq!(site.requests(list).await.len(), requests, "{label} {cluster}");
    }
}

#[tokio::test]
async fn stale_cache_justifies_no_write() {
    let site = Site::patient();
    let delete_version = |doomed: &'static str| {
        move |pass: Pass| async move {
            if jobs(&pass).get("save").await?.resource_version().unwrap() == doomed {
                jobs(&pass).delete("save", &DeleteParams::default()).await?;
            }
            Ok(POLL)
        }
    };
    site.requests(delete_version("none")).await;
    site.server.version.store(1, Ordering::Relaxed);
    assert_eq!(site.requests(delete_version("0")).await, [Method::GET]);
    assert_eq!(site.requests(delete_version("1")).await, [Method::GET, Method::DELETE]);
    assert_eq!(site.requests(delete_version("none")).await, [Method::GET], "a write ends a cache");
}

#[tokio::test]
async fn change_during_a_pass_ends_its_cache() {
    let site = Site::patient();
    let queue = &site.queue;
    let overtaken = |pass| async move {
        let next = list_own_jobs(pass).await;
        queue
            .expire("shop", &Changed { plural: "jobs", name: "save", labels: None, clusters: &[] });
        next
    };
    site.requests(overtaken).await;
    assert_eq!(site.requests(list_own_jobs).await, [Method::GET]);
}

#[tokio::test]
async fn written_figures_reach_the_cache() {
    let site = Site::patient();
    let server = &site.server;
    let report = |allows_figures: bool| {
        move |pass: Pass| async move {
            let listed = jobs(&pass).list(&ListParams::default()).await?.items.remove(0);
            let stored = server.version.load(Ordering::Relaxed).to_string();
            assert_eq!(listed.resource_version(), Some(stored));
            if allows_figures {
                pass.allow_figures();
            }
            jobs(&pass).patch_status("save", &PatchParams::default(), &Patch::Merge(())).await?;
            Ok(POLL)
        }
    };
    assert_eq!(site.requests(report(true)).await, [Method::GET, Method::PATCH]);
    assert_eq!(site.requests(report(true)).await, [Method::PATCH]);
    assert_eq!(site.requests(report(false)).await, [Method::GET, Method::PATCH]);
}

#[tokio::test]
async fn changed_secret_causes_a_fresh_pass() {
    let site = Site::patient();
    let read = |pass: Pass| async move {
        Api::<Secret>::namespaced(pass.context.client.clone(), "shop").get("key").await?;
        list_own_jobs(pass).await
    };
    assert_eq!(site.requests(read).await.len(), 2);
    assert_eq!(site.requests(read).await.len(), 1, "the poll");
    site.server.is_failing.store(true, Ordering::Relaxed);
    assert_eq!(site.requests(read).await.len(), 1, "a failed poll");
    site.server.is_failing.store(false, Ordering::Relaxed);
    site.server.version.store(1, Ordering::Relaxed);
    assert_eq!(site.requests(read).await.len(), 3, "the poll, and a fresh pass");
}

#[tokio::test]
async fn repair_passes_a_flood_of_routine_work() {
    let site = Site::patient();
    let running = &AtomicUsize::new(0);
    let endless = |_| async {
        running.fetch_add(1, Ordering::Relaxed);
        std::future::pending().await
    };
    let keys = Vec::from_iter((0..100).map(key));
    keys[..90].iter().for_each(|key| site.queue.note_serving(key));
    let mut passes = Box::pin(join_all(keys.iter().map(|key| site.queue.run(key, endless))));
    let mut count = async || {
        for _ in &keys {
            assert!((&mut passes).now_or_never().is_none());
            tokio::task::yield_now().await;
        }
        running.load(Ordering::Relaxed)
    };
    assert_eq!(count().await, ROUTINE_SLOTS);
    site.queue.wake(&key(89));
    site.queue.wake(&key(99));
    assert_eq!(count().await, ROUTINE_SLOTS + 1);
    site.queue.hasten_first_pass(&key(99));
    site.queue.wake(&key(99));
    assert_eq!(count().await, ROUTINE_SLOTS + 2);
    keys.iter().for_each(|key| site.queue.wake(key));
    assert_eq!(count().await, ROUTINE_SLOTS + REPAIR_SLOTS);
}

#[tokio::test]
async fn pass_without_response_is_retried() {
    let site = Site::new(Duration::ZERO);
    let action = site.queue.run(&key("demo"), |_| std::future::pending()).await;
    assert_eq!(action, Action::requeue(AFTER_ERROR));
}

#[test]
fn retries_slow_down_until_a_success() {
    let mut entry = Entry::default();
    assert_eq!(entry.pause(AFTER_ERROR, true), AFTER_ERROR);
    entry.retrying_since = Some(Instant::now() - Duration::from_mins(2));
    let pause = entry.pause(AFTER_ERROR, true);
    assert!((40..60).contains(&pause.as_secs()), "{pause:?}");
    entry.pause(AFTER_ERROR, false);
    assert_eq!(entry.pause(AFTER_ERROR, true), AFTER_ERROR);
}
