//! Sends JSON requests over HTTP/1.1 in a closed loop. Each client keeps one connection.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use anyhow::{Context as _, ensure};
use hdrhistogram::Histogram;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;
use tokio::task::JoinSet;

use super::{DEADLINE, LATENCY_NS_MAX, Outcome, latencies};

/// A number of requests to one path of the gateway, and the clients that send them.
#[derive(Debug)]
pub struct GatewayPlan<'a> {
    /// The members of a cluster, without TLS. The clients are spread over them.
    pub urls: &'a [String],
    pub clients: usize,
    /// Requests of all clients together.
    pub operations: u64,
    pub path: &'a str,
    /// The requests take these bodies in turn.
    pub bodies: &'a [String],
}

struct Shared {
    requests: Vec<String>,
    next: AtomicU64,
    operations: u64,
}

/// Sends the requests of a plan and waits for all responses. Fails at the first status other than 200.
pub fn run_gateway(plan: &GatewayPlan) -> anyhow::Result<Outcome> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let outcome = runtime.block_on(async { tokio::time::timeout(DEADLINE, drive(plan)).await });
    outcome.with_context(|| format!("the gateway did not respond within {DEADLINE:?}"))?
}

async fn drive(plan: &GatewayPlan<'_>) -> anyhow::Result<Outcome> {
    let request = |body: &String| {
        let head = format!("POST {} HTTP/1.1\r\nHost: localhost\r\n", plan.path);
        format!("{head}Content-Length: {}\r\n\r\n{body}", body.len())
    };
    let requests = plan.bodies.iter().map(request).collect();
    let shared =
        Arc::new(Shared { requests, next: AtomicU64::new(0), operations: plan.operations });
    let mut sockets = Vec::new();
    for url in plan.urls.iter().cycle().take(plan.clients) {
        let address = url.strip_prefix("http://").context("this generator has no TLS")?;
        sockets.push(BufReader::new(TcpStream::connect(address).await?));
    }

    let start = Instant::now();
    let mut clients: JoinSet<_> =
        sockets.into_iter().map(|socket| loop_closed(socket, Arc::clone(&shared))).collect();
    let mut latencies = latencies();
    while let Some(of_client) = clients.join_next().await {
        latencies.add(of_client??)?;
    }
    Ok(Outcome { operations: plan.operations, elapsed: start.elapsed(), latencies })
}

async fn loop_closed(
    mut socket: BufReader<TcpStream>,
    shared: Arc<Shared>,
) -> anyhow::Result<Histogram<u64>> {
    let mut latencies = latencies();
    loop {
        let index = shared.next.fetch_add(1, Ordering::Relaxed);
        if index >= shared.operations {
            return Ok(latencies);
        }
        let request = &shared.requests[usize::try_from(index)? % shared.requests.len()];
        let start = Instant::now();
        socket.write_all(request.as_bytes()).await?;
        read_response(&mut socket).await?;
        latencies
            .saturating_record(start.elapsed().as_nanos().try_into().unwrap_or(LATENCY_NS_MAX));
    }
}

/// Reads one response. Both servers name the length of a short body, so chunks need no support.
async fn read_response(socket: &mut BufReader<TcpStream>) -> anyhow::Result<()> {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        ensure!(socket.read_line(&mut head).await? > 0, "the gateway closed the connection");
    }
    let length = head.lines().find_map(|line| {
        let (name, value) = line.split_once(": ")?;
        name.eq_ignore_ascii_case("content-length").then_some(value)
    });
    let length = length.with_context(|| format!("a response has no length: {head}"))?;
    let mut body = vec![0; length.parse()?];
    socket.read_exact(&mut body).await?;
    ensure!(head.starts_with("HTTP/1.1 200"), "a request failed: {head}{}", body.escape_ascii());
    Ok(())
}
