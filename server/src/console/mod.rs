//! The console: a client that shows a cluster as web pages on a loopback address. It sends no request that writes.
//!
//! ```text
//! guard      admits only requests that have the token and come from the console's own pages
//! request    the route and the query of an admitted request
//! cluster    samples each member in the background, and sends the calls of views to a healthy member
//! activity   the rates and latencies in the members' metrics, and their last minutes
//! problem    the reason why a view has no data, with the remedy
//! reply      pages, fragments and assets
//! name       shows bytes from the cluster as text
//! ```
//!
//! The views are `overview` with `chart`, `space` with `treemap` and `quotas`, `load` and `keys`.
//! They fill the templates in `server/templates`, which escape all values. The files in
//! `assets` refresh and style the pages. All of it runs on one thread, inside a `LocalSet`.

mod activity;
mod chart;
mod cluster;
mod guard;
mod keys;
mod load;
mod name;
mod overview;
mod problem;
mod quotas;
mod reply;
mod request;
mod space;
mod treemap;

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::task::spawn_local;

use self::cluster::Cluster;
use self::guard::Guard;
use self::problem::Problem;
use self::reply::Reply;
use self::request::Request;
use crate::client::DialOptions;

/// A browser opens six connections. Further ones wait in the kernel's backlog.
const CONNECTIONS_MAX: usize = 128;
/// Limits the address and the headers together. A key takes up to three times its length in an address.
const HEAD_BYTES_MAX: usize = 128 << 10;
/// The longest wait for a request, on a new or an idle connection.
const HEAD_TIMEOUT: Duration = Duration::from_secs(5);
/// The pause after a failed `accept`, which may lack a file descriptor.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// A console that listens, but does not serve yet.
pub(crate) struct Console {
    listener: TcpListener,
    guard: Rc<Guard>,
    cluster: Rc<Cluster>,
}

impl Console {
    /// `address` must be a loopback address.
    ///
    /// The pages put `variables` before each `undelete` command. They are shell assignments, each followed by a space.
    pub(crate) async fn bind(
        address: SocketAddr,
        dial: DialOptions,
        variables: String,
    ) -> io::Result<Self> {
        let listener = TcpListener::bind(address).await?;
        let guard = Rc::new(Guard::new(listener.local_addr()?)?);
        Ok(Self { listener, guard, cluster: Rc::new(Cluster::new(dial, variables)) })
    }

    /// Returns the address of the first page. It contains the token.
    pub(crate) fn url(&self) -> String {
        self.guard.url()
    }

    /// Serves until the caller drops the future. Needs a `LocalSet`.
    pub(crate) async fn serve(&self) -> Infallible {
        tokio::select! {
            never = self.cluster.monitor() => never,
            never = self.accept() => never,
        }
    }

    async fn accept(&self) -> Infallible {
        let slots = Arc::new(Semaphore::new(CONNECTIONS_MAX));
        loop {
            let slot = Arc::clone(&slots).acquire_owned().await;
            let Ok((socket, _)) = self.listener.accept().await else {
                tokio::time::sleep(ACCEPT_PAUSE).await;
                continue;
            };
            let served = serve_connection(socket, Rc::clone(&self.guard), Rc::clone(&self.cluster));
            spawn_local(async move {
                served.await;
                drop(slot);
            });
        }
    }
}

async fn serve_connection(socket: TcpStream, guard: Rc<Guard>, cluster: Rc<Cluster>) {
    let service = hyper::service::service_fn(|request| respond(request, &guard, &cluster));
    // A broken connection concerns only its browser.
    let _ = socket.set_nodelay(true);
    let _ = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEAD_TIMEOUT)
        .max_buf_size(HEAD_BYTES_MAX)
        .serve_connection(TokioIo::new(socket), service)
        .await;
}

async fn respond(
    request: http::Request<Incoming>,
    guard: &Guard,
    cluster: &Rc<Cluster>,
) -> Result<http::Response<Full<Bytes>>, Infallible> {
    let (head, _) = request.into_parts();
    let mut response = match guard.admit(&head) {
        Ok(request) => {
            let reply = route(cluster, &request).await.unwrap_or_else(Reply::from);
            reply.into_response(&request, cluster)
        }
        Err(rejection) => rejection.into_response(),
    };
    guard::protect(response.headers_mut());
    Ok(response)
}

async fn route(cluster: &Rc<Cluster>, request: &Request) -> Result<Reply, Problem> {
    match request.route() {
        "console.css" => return Ok(Reply::css(include_str!("assets/console.css"))),
        "console.js" => return Ok(Reply::script(include_str!("assets/console.js"))),
        "views.css" => return Ok(Reply::css(include_str!("assets/views.css"))),
        "icon.svg" => return Ok(Reply::asset("image/svg+xml", include_str!("assets/icon.svg"))),
        _ => cluster.wake().await,
    }
    match request.route() {
        "" => overview::serve(cluster),
        "space" => space::serve(cluster, request).await,
        "load" => load::serve(cluster, request).await,
        // The frame alone, for pages that do not refresh as a whole.
        "health" => Ok(Reply::page("Health", String::new())),
        route if route.starts_with("keys") => keys::serve(cluster, request).await,
        _ => Err(Problem::not_found("The console has no such page.")),
    }
}
