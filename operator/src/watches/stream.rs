//! Keeps one watch alive, and reports while the operator is blind to its kind.
//!
//! A lost API server closes no connection, and a quiet watch looks the same. So each watch asks the server to end it
//! after [`WATCH_SECONDS`], and `kube` replaces a watch that stays silent for 5 s longer. The next watch continues at
//! the last resource version, so it costs one request and no list.

use std::fmt::Debug;
use std::time::Duration;

use futures_util::{Stream, StreamExt as _};
use http::{Request, Response};
use kube::client::Body;
use kube::core::NamespaceResourceScope;
use kube::runtime::watcher::{self, Event, watcher};
use kube::{Client, Resource};
use prometheus::IntGauge;
use serde::de::DeserializeOwned;
use tokio::time::{Instant, sleep, timeout};

use crate::api::times::AnyTime;
use crate::context::Context;
use crate::queue::jittered;
use crate::{cache, metrics};

const WATCH_SECONDS: u32 = 35;
/// The time for the start of a watch. After [`WATCH_SECONDS`], `kube` would try again without an error.
const WATCH_START_TIMEOUT: Duration = Duration::from_secs(30);
/// The time for one page of a list. By default, an API server gives up after the same time.
const PAGE_TIMEOUT: Duration = Duration::from_secs(60);
/// The objects in one page of a list, which is parsed at once.
const PAGE_OBJECTS: u32 = 100;
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(30);
/// The time without a failure after which pauses are short again.
const CALM: Duration = Duration::from_mins(2);

/// A kind that the operator watches.
pub(crate) trait Watched:
    Resource<DynamicType = (), Scope = NamespaceResourceScope>
    + Clone
    + Debug
    + DeserializeOwned
    + Send
    + Sync
    + 'static
{
}

impl<K> Watched for K where
    K: Resource<DynamicType = (), Scope = NamespaceResourceScope>
        + Clone
        + Debug
        + DeserializeOwned
        + Send
        + Sync
        + 'static
{
}

/// The pauses after failures. The backoff of `kube` ends at each event, and even a failing list begins with an event.
struct Backoff {
    pause: Duration,
    failed: Instant,
}

impl Backoff {
    fn next_pause(&mut self) -> Duration {
        let doubled = if self.failed.elapsed() < CALM { self.pause * 2 } else { Duration::ZERO };
        *self = Self { pause: doubled.clamp(PAUSE_MIN, PAUSE_MAX), failed: Instant::now() };
        jittered(self.pause)
    }
}

/// Watches all objects of a kind, or those that have a label.
pub(super) fn events<K: Watched>(
    context: &Context,
    label: Option<&str>,
) -> impl Stream<Item = Event<K>> + use<K> {
    let failing =
        metrics::WATCH_FAILING.with_label_values(&[&*K::plural(&()), label.unwrap_or_default()]);
    failing.set(1);
    let api = context
        .with_client(limited(context.client.clone(), failing.clone()))
        .watched::<AnyTime<K>>();
    let config = watcher::Config { label_selector: label.map(str::to_owned), ..Default::default() };
    let results = watcher(api, config.page_size(PAGE_OBJECTS).timeout(WATCH_SECONDS));

    let mut backoff = Backoff { pause: Duration::ZERO, failed: Instant::now() };
    results.filter_map(move |result| {
        // An older chart may lack the CRD or the right.
        let result = result.map_err(|error| {
            tracing::warn!(resource = %K::plural(&()), %error, "a watch failed, so the operator may miss changes until it works again");
            failing.set(1);
            backoff.next_pause()
        });
        async move {
            if let Err(pause) = result {
                sleep(pause).await;
            }
            result.ok().map(slimmed)
        }
    })
}

fn slimmed<K: Watched>(event: Event<AnyTime<K>>) -> Event<K> {
    let event = match event {
        Event::Apply(AnyTime(object)) => Event::Apply(object),
        Event::Delete(AnyTime(object)) => Event::Delete(object),
        Event::InitApply(AnyTime(object)) => Event::InitApply(object),
        Event::Init => Event::Init,
        Event::InitDone => Event::InitDone,
    };
    event.modify(|object: &mut K| object.meta_mut().managed_fields = None)
}

/// Returns a client with time limits. The start of a watch clears `failing`.
fn limited(server: Client, failing: IntGauge) -> Client {
    let namespace = server.default_namespace().to_owned();
    let service = tower::service_fn(move |request| send(server.clone(), request, failing.clone()));
    Client::new(service, namespace)
}

async fn send(
    server: Client,
    request: Request<Body>,
    failing: IntGauge,
) -> kube::Result<Response<Body>> {
    let is_watch = cache::is_watch(&request);
    let response = async {
        let response = server.send(request).await?;
        if is_watch && response.status().is_success() {
            failing.set(0);
            return Ok(response);
        }
        let (head, body) = response.into_parts();
        Ok(Response::from_parts(head, body.collect_bytes().await?.into()))
    };
    let limit = if is_watch { WATCH_START_TIMEOUT } else { PAGE_TIMEOUT };
    let silence =
        |_| kube::Error::Service(format!("the API server sent no response in {limit:?}").into());
    timeout(limit, response).await.map_err(silence)?
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::sync::{Arc, Mutex};

    use http_body_util::StreamBody;
    use hyper::body::{Bytes, Frame};
    use k8s_openapi::api::core::v1::Service;

    use super::*;

    const NEVER: u64 = 10_000;

    #[derive(Clone, Debug, Default)]
    struct Seen {
        lists_s: Vec<u64>,
        watches_s: Vec<u64>,
        is_failing: bool,
    }

    /// Watches for five minutes. `list` has the delay and the code of the list at a second. Watches stay silent.
    async fn watch(label: &str, list: fn(u64) -> (u64, u16)) -> Seen {
        let seen = Arc::new(Mutex::new(Seen::default()));
        let shared = seen.clone();
        let began = Instant::now();
        let server = tower::service_fn(move |request: Request<Body>| {
            let second = began.elapsed().as_secs();
            let is_watch = cache::is_watch(&request);
            let seen = &mut *shared.lock().unwrap();
            if is_watch { &mut seen.watches_s } else { &mut seen.lists_s }.push(second);
            let (delay_s, code) = if is_watch { (NEVER, 200) } else { list(second) };
            let body = futures_util::stream::once(async move {
                sleep(Duration::from_secs(delay_s)).await;
                let page = r#"{"metadata": {"resourceVersion": "1"}, "items": []}"#;
                Ok::<_, Infallible>(Frame::data(Bytes::from(page)))
            });
            std::future::ready(Response::builder().status(code).body(StreamBody::new(body)))
        });
        let context = Context::for_tests(Client::new(server, "default"));
        let watching = events::<Service>(&context, Some(label)).count();
        timeout(Duration::from_mins(5), watching).await.unwrap_err();
        let is_failing = metrics::WATCH_FAILING.with_label_values(&["services", label]).get() == 1;
        Seen { is_failing, ..seen.lock().unwrap().clone() }
    }

    fn pauses(seconds: &[u64]) -> Vec<u64> {
        seconds.windows(2).map(|pair| pair[1] - pair[0]).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn silent_watch_is_replaced_without_a_list() {
        let seen = watch("silent", |_| (0, 200)).await;
        assert_eq!(seen.lists_s, [0]);
        assert!((30..=45).contains(pauses(&seen.watches_s).iter().max().unwrap()), "{seen:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_list_without_reply_is_repeated() {
        let seen = watch("hanging", |_| (NEVER, 200)).await;
        assert!(seen.is_failing && *pauses(&seen.lists_s).iter().max().unwrap() <= 90, "{seen:?}");
        let seen = watch("slow", |_| (50, 200)).await;
        assert!(!seen.is_failing && seen.lists_s == [0], "{seen:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn failing_list_backs_off_until_it_works() {
        let seen = watch("forbidden", |_| (0, 403)).await;
        let pauses = pauses(&seen.lists_s);
        assert!(seen.is_failing && pauses[0] <= 1, "{seen:?}");
        assert!(pauses[5..].iter().all(|pause| (22..=30).contains(pause)), "{seen:?}");
        assert!(
            !watch("mended", |second| (0, if second < 260 { 500 } else { 200 })).await.is_failing
        );
    }
}
