//! A load generator that uses little CPU itself, so that a benchmark measures the server.
//!
//! One thread drives all clients. Each client is a task that sends its next request when the previous one is answered
//! (a closed loop). The clients share the connections evenly. All keys and values exist before the measurement begins.
//!
//! ```no_run
//! use quorate_harness::load::{Keys, Plan, Work, run};
//!
//! let keys = Keys::new(10_000, 64);
//! let work = Work::Put { keys, value: vec![7; 256].into() };
//! let urls = &["http://127.0.0.1:2379".to_owned()];
//! let plan = Plan { urls, clients: 64, connections: 8, operations: 100_000, work };
//! let outcome = run(&plan)?;
//! println!("{:.0} puts per second", outcome.rate());
//! # anyhow::Ok(())
//! ```

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use hdrhistogram::Histogram;
use quorate_transport::Connector;
use tokio::task::LocalSet;
use tonic::transport::Channel;

use crate::process::tls;
use crate::raw::WIDE_WINDOW_BYTES;

mod failover;
mod gateway;
mod keys;
mod objects;
mod open;
mod paced;
pub mod pods;
mod session;
mod watchers;
mod work;

pub use failover::{RetryingWriters, Written};
pub use gateway::{GatewayPlan, run_gateway};
pub use keys::Keys;
pub use objects::Objects;
pub use open::run_open;
pub use paced::PacedWriters;
pub use session::Session;
pub use watchers::WatchStream;
pub use work::Work;

const DEADLINE: Duration = Duration::from_secs(600);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The histogram keeps latencies up to one minute, with three digits.
const LATENCY_NS_MAX: u64 = 60_000_000_000;

/// A number of equal requests, and the clients that send them.
#[derive(Debug)]
pub struct Plan<'a> {
    /// The members of a cluster. The connections are spread over them.
    pub urls: &'a [String],
    /// Clients that wait for a reply at the same time.
    pub clients: usize,
    pub connections: usize,
    /// Requests of all clients together.
    pub operations: u64,
    pub work: Work,
}

/// The measurements of a plan.
#[derive(Debug)]
pub struct Outcome {
    pub operations: u64,
    /// The time from the first request to the last reply.
    pub elapsed: Duration,
    /// The latency of each request in nanoseconds.
    pub latencies: Histogram<u64>,
}

impl Outcome {
    /// Returns the number of replies per second.
    pub fn rate(&self) -> f64 {
        self.operations as f64 / self.elapsed.as_secs_f64()
    }

    /// Returns a quantile of the latencies in microseconds. 0.5 is the median.
    pub fn latency_us(&self, quantile: f64) -> f64 {
        self.latencies.value_at_quantile(quantile) as f64 / 1000.0
    }
}

/// Sends the requests of a plan and waits for all replies. Fails at the first request without a successful reply.
pub fn run(plan: &Plan) -> anyhow::Result<Outcome> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    LocalSet::new().block_on(&runtime, async {
        match tokio::time::timeout(DEADLINE, drive(plan)).await {
            Ok(outcome) => outcome,
            Err(_) => bail!("{} requests were not answered within {DEADLINE:?}", plan.operations),
        }
    })
}

pub fn latencies() -> Histogram<u64> {
    Histogram::new_with_bounds(1, LATENCY_NS_MAX, 3).expect("constant bounds are in order")
}

/// Opens one connection.
pub async fn connect(url: &str) -> anyhow::Result<Channel> {
    dial(connector(url)?, url).await
}

/// Opens one connection, and never another. After its loss, all RPCs of the channel fail.
pub async fn connect_once(url: &str) -> anyhow::Result<Channel> {
    dial(connector(url)?.dial_once(), url).await
}

/// As [`connect_once`], with windows that never slow a backup or a watch down.
pub async fn connect_wide(url: &str) -> anyhow::Result<Channel> {
    let connector = connector(url)?.with(|endpoint| {
        endpoint
            .initial_stream_window_size(WIDE_WINDOW_BYTES)
            .initial_connection_window_size(WIDE_WINDOW_BYTES)
    });
    dial(connector.dial_once(), url).await
}

async fn dial(connector: Connector, url: &str) -> anyhow::Result<Channel> {
    let connected = connector.connect().await.map_err(anyhow::Error::msg);
    connected.with_context(|| format!("cannot connect to {url}"))
}

/// Dials an `https` URL as [`tls::CLIENT`].
fn connector(url: &str) -> anyhow::Result<Connector> {
    let connector = Connector::new(url.to_owned())?.with(|it| it.connect_timeout(CONNECT_TIMEOUT));
    Ok(if url.starts_with("https:") { connector.tls(tls::CLIENT.clone()) } else { connector })
}

struct Shared {
    next: Cell<u64>,
    operations: u64,
    latencies: RefCell<Histogram<u64>>,
    work: Work,
}

async fn drive(plan: &Plan<'_>) -> anyhow::Result<Outcome> {
    let mut channels = Vec::with_capacity(plan.connections);
    for url in plan.urls.iter().cycle().take(plan.connections) {
        channels.push(connect(url).await?);
    }
    let shared = Rc::new(Shared {
        next: Cell::new(0),
        operations: plan.operations,
        latencies: RefCell::new(latencies()),
        work: plan.work.clone(),
    });
    let start = Instant::now();
    let clients: Vec<_> = (0..plan.clients)
        .map(|client| {
            let channel = channels[client % channels.len()].clone();
            tokio::task::spawn_local(loop_closed(channel, Rc::clone(&shared)))
        })
        .collect();
    for client in clients {
        client.await??;
    }
    let elapsed = start.elapsed();
    let latencies = shared.latencies.borrow().clone();
    Ok(Outcome { operations: plan.operations, elapsed, latencies })
}

async fn loop_closed(channel: Channel, shared: Rc<Shared>) -> anyhow::Result<()> {
    let mut client = work::Client::new(channel);
    loop {
        let index = shared.next.get();
        if index >= shared.operations {
            return Ok(());
        }
        shared.next.set(index + 1);
        let start = Instant::now();
        shared.work.send(index, &mut client).await?;
        let latency_ns = u64::try_from(start.elapsed().as_nanos()).unwrap_or(LATENCY_NS_MAX);
        shared.latencies.borrow_mut().saturating_record(latency_ns);
    }
}

/// Returns a value that does not compress, so that it takes its whole length in a state store.
pub fn noise(bytes: usize) -> Vec<u8> {
    let mut value = vec![0; bytes];
    fastrand::Rng::with_seed(1).fill(&mut value);
    value
}
