//! Creates ConfigMaps through an API server, in an open loop.
//!
//! Each write has a fixed time in a schedule, and its latency counts from that time. A slow write delays no other write.
//! No write is retried here, so only the API server's own client can hide a fault.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use quorate_harness::process::api_server::{ApiClient, ApiServer};
use tokio::sync::oneshot;
use tokio::task::JoinSet;

/// The time between two writes.
pub(super) const PERIOD: Duration = Duration::from_millis(25);
pub(super) const NAMESPACE: &str = r#"{"metadata":{"name":"faults"}}"#;
/// The range of the keys under which the API server stores the ConfigMaps.
pub(super) const KEY_PREFIX: &str = "/registry/configmaps/faults/";
pub(super) const KEY_PREFIX_END: &str = "/registry/configmaps/faults0";

const PATH: &str = "/api/v1/namespaces/faults/configmaps";
const VALUE_BYTES: usize = 256;
/// The API server allows 100 open requests on a connection. At most 2,400 are open, because each times out after 60 s.
const CONNECTIONS: usize = 25;

/// A write that has ended.
#[derive(Clone, Debug)]
pub(super) struct Write {
    /// The name of the ConfigMap.
    pub(super) name: String,
    /// The time of the write in the schedule.
    pub(super) due: Instant,
    pub(super) latency: Duration,
    /// `None` if the write was acknowledged.
    pub(super) error: Option<String>,
}

/// A thread that writes. Dropping the writer stops the writes too.
pub(super) struct Writer {
    stop: oneshot::Sender<()>,
    thread: JoinHandle<Vec<Write>>,
    began: Instant,
    ended_count: Arc<AtomicUsize>,
}

impl Writer {
    /// Connects, and begins to write. The names of the ConfigMaps count from `first_number`.
    pub(super) fn start(api_server: &ApiServer, first_number: usize) -> anyhow::Result<Writer> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let connect = |_| runtime.block_on(api_server.client());
        let clients = (0..CONNECTIONS).map(connect).collect::<anyhow::Result<Vec<_>>>()?;
        let (stop, stopped) = oneshot::channel();
        let began = Instant::now();
        let ended_count = Arc::default();
        let schedule = Schedule { began, first_number, ended_count: Arc::clone(&ended_count) };
        let thread = std::thread::spawn(move || runtime.block_on(schedule.run(&clients, stopped)));
        Ok(Writer { stop, thread, began, ended_count })
    }

    /// Returns the number of writes that are due and have not ended.
    pub(super) fn backlog(&self) -> usize {
        let due_count = self.began.elapsed().div_duration_f64(PERIOD) as usize + 1;
        due_count.saturating_sub(self.ended_count.load(Relaxed))
    }

    /// Begins no further write, waits for the open writes, and returns all writes.
    pub(super) fn stop(self) -> Vec<Write> {
        drop(self.stop);
        self.thread.join().expect("a write does not panic")
    }
}

struct Schedule {
    began: Instant,
    first_number: usize,
    ended_count: Arc<AtomicUsize>,
}

impl Schedule {
    async fn run(self, clients: &[ApiClient], mut stopped: oneshot::Receiver<()>) -> Vec<Write> {
        // A late tick keeps its time, and does not shift later ticks.
        let mut ticks = tokio::time::interval_at(self.began.into(), PERIOD);
        let mut writes = JoinSet::new();
        for (number, client) in (self.first_number..).zip(clients.iter().cycle()) {
            let due = tokio::select! {
                biased;
                due = ticks.tick() => due.into_std(),
                _ = &mut stopped => break,
            };
            let write = create(client.clone(), number, due);
            let ended_count = Arc::clone(&self.ended_count);
            writes.spawn(async move {
                let write = write.await;
                ended_count.fetch_add(1, Relaxed);
                write
            });
        }
        writes.join_all().await
    }
}

async fn create(mut client: ApiClient, number: usize, due: Instant) -> Write {
    let name = format!("write-{number}");
    let value: String = std::iter::repeat_with(fastrand::alphanumeric).take(VALUE_BYTES).collect();
    let json = format!(r#"{{"metadata":{{"name":"{name}"}},"data":{{"value":"{value}"}}}}"#);
    let error = client.create(PATH, json).await.err().map(|error| format!("{error:#}"));
    Write { name, due, latency: due.elapsed(), error }
}
