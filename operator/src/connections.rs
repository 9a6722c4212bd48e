//! Leaves the connections to an API server that has fallen silent.
//!
//! A server without power closes no connection, so each idle connection in the pool would swallow one request. The first
//! request that waits for [`PATIENCE`] therefore replaces the whole pool. A read is then also sent through the new pool,
//! and the first response counts. A write is never repeated.
//!
//! A pool lasts for [`POOL_AGE_MIN`], so a server that is only slow gets few additional reads.

use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use http::{Method, Request, Response};
use kube::Client;
use kube::client::Body;
use tokio::time::{Instant, timeout};

/// The shortest time limit of a caller is 4 s.
const PATIENCE: Duration = Duration::from_millis(3800);
const POOL_AGE_MIN: Duration = Duration::from_secs(30);

#[derive(Clone)]
struct Pool {
    client: Client,
    opened: Instant,
}

struct Connections {
    connect: Box<dyn Fn() -> kube::Result<Client> + Send + Sync>,
    pool: Mutex<Pool>,
}

/// Returns a client that calls `connect` for each new pool.
///
/// # Errors
/// The first call has failed.
pub(crate) fn renewing(
    connect: impl Fn() -> kube::Result<Client> + Send + Sync + 'static,
) -> kube::Result<Client> {
    let client = connect()?;
    let namespace = client.default_namespace().to_owned();
    let pool = Mutex::new(Pool { client, opened: Instant::now() });
    let connections = Arc::new(Connections { connect: Box::new(connect), pool });
    Ok(Client::new(tower::service_fn(move |request| connections.clone().send(request)), namespace))
}

impl Connections {
    fn pool(&self) -> MutexGuard<'_, Pool> {
        self.pool.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn send(self: Arc<Self>, request: Request<Body>) -> kube::Result<Response<Body>> {
        let pool = self.pool().clone();
        let (head, body) = request.into_parts();
        let is_watch = head.uri.query().is_some_and(|query| query.contains("watch=true"));
        let read = (head.method == Method::GET).then(|| head.clone());
        let mut first = pin!(pool.client.send(Request::from_parts(head, body)));
        if let Ok(result) = timeout(PATIENCE, &mut first).await {
            return result;
        }
        // Watches are few, so each gets a second connection.
        let second = self.successor(&pool).or(is_watch.then(|| pool.client.clone()));
        let Some((client, head)) = second.zip(read) else { return first.await };
        tokio::select! {
            result = first => result,
            Ok(response) = client.send(Request::from_parts(head, Body::empty())) => Ok(response),
        }
    }

    /// Returns the client of a newer pool, unless it is too early for a new pool.
    fn successor(&self, silent: &Pool) -> Option<Client> {
        let mut pool = self.pool();
        if pool.opened == silent.opened {
            if pool.opened.elapsed() < POOL_AGE_MIN {
                return None;
            }
            tracing::info!(
                "the API server is slow or silent, so the operator opens new connections"
            );
            pool.opened = Instant::now();
            pool.client = (self.connect)().ok()?;
        }
        Some(pool.client.clone())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use tokio::time::sleep;

    use super::*;

    /// Returns a client whose pools respond after a delay, and the count of their requests.
    async fn client(delay_s: fn(usize) -> u64) -> (Client, Arc<AtomicUsize>) {
        let pools = AtomicUsize::new(0);
        let requests = Arc::new(AtomicUsize::new(0));
        let counted = requests.clone();
        let client = renewing(move || {
            let delay = Duration::from_secs(delay_s(pools.fetch_add(1, Ordering::Relaxed)));
            let counted = counted.clone();
            let server = tower::service_fn(move |_| {
                counted.fetch_add(1, Ordering::Relaxed);
                async move {
                    sleep(delay).await;
                    Response::builder().body(Body::empty())
                }
            });
            Ok(Client::new(server, "default"))
        });
        sleep(Duration::from_mins(1)).await;
        (client.unwrap(), requests)
    }

    async fn is_answered(client: &Client, method: Method) -> bool {
        let request = Request::builder().method(method).body(Body::empty()).unwrap();
        timeout(Duration::from_secs(6), client.send(request)).await.is_ok()
    }

    #[tokio::test(start_paused = true)]
    async fn silent_pool_costs_one_write_at_most() {
        for (method, is_repeated) in [(Method::GET, true), (Method::DELETE, false)] {
            let (client, _) = client(|pool| if pool == 0 { 1000 } else { 0 }).await;
            assert_eq!(is_answered(&client, method).await, is_repeated);
            assert!(is_answered(&client, Method::PUT).await);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn slow_server_gets_few_additional_reads() {
        let (client, requests) = client(|_| 5).await;
        for _ in 0..100 {
            assert!(is_answered(&client, Method::GET).await);
        }
        assert!(requests.load(Ordering::Relaxed) < 120);
    }
}
