//! Writes keys for some time, then checks that every acknowledged write is there.
//!
//! The end-to-end tests run this program in a pod while they change the cluster. It repeats a write until it is
//! acknowledged. At the end it prints one line of JSON: acknowledged writes, repeated calls, writes that were not
//! acknowledged in time, lost writes, and the longest time without an acknowledged write. It also has the latencies of
//! the last ten seconds: their 99th percentile, and the highest median of a writer.

use std::collections::BTreeSet;
use std::error::Error as _;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use clap::Parser;
use quorate_proto::etcdserverpb::kv_client::KvClient;
use quorate_proto::etcdserverpb::{PutRequest, RangeRequest};
use quorate_proto::mvccpb::KeyValue;
use quorate_transport::{ClientFiles, ClientTls, Connector};
use serde_json::json;
use tonic::transport::Channel;

/// Writes keys, and checks that none is lost.
#[derive(Parser, Clone)]
#[command(args_override_self = true)]
struct Args {
    /// URL of the cluster.
    endpoint: String,
    #[arg(long, default_value_t = 30)]
    seconds: u64,
    #[arg(long, default_value_t = 4)]
    writers: usize,
    /// Pause of each writer between two writes.
    #[arg(long)]
    pause_ms: Option<u64>,
    /// Opens a new connection for each write.
    #[arg(long)]
    reconnect: bool,
    /// Ends early once this key exists.
    #[arg(long)]
    stop_key: Option<String>,
    /// A mounted Secret of the operator. Writers read it and reconnect every second, so each state gets handshakes.
    #[arg(long)]
    secret: Option<PathBuf>,
}

type Error = Box<dyn std::error::Error + Send + Sync>;

impl Args {
    fn connect(&self) -> Result<KvClient<Channel>, Error> {
        // The pings notice a dead node, which never closes its connections.
        let mut connector = Connector::new(self.endpoint.clone())?.with(|endpoint| {
            endpoint
                .connect_timeout(Duration::from_secs(1))
                .http2_keep_alive_interval(Duration::from_secs(1))
                .keep_alive_timeout(Duration::from_secs(1))
        });
        if let Some(secret) = &self.secret {
            let [ca, cert, key] =
                ["ca.crt", "tls.crt", "tls.key"].map(|name| Some(secret.join(name)));
            let files = ClientFiles { ca, cert, key, skip_verify: false };
            // The kubelet may replace the files between the certificate and the key.
            connector = connector
                .tls(ClientTls::from_files(&files).or_else(|_| ClientTls::from_files(&files))?);
        }
        Ok(KvClient::new(connector.connect_lazy()))
    }

    async fn is_stopped(&self, kv: &mut KvClient<Channel>) -> bool {
        let Some(key) = self.stop_key.clone() else { return false };
        let found = kv.range(RangeRequest { key: key.into(), ..RangeRequest::default() });
        matches!(tokio::time::timeout(CALL_TIMEOUT, found).await, Ok(Ok(reply)) if reply.get_ref().count > 0)
    }
}

/// The result of one writer.
#[derive(Default)]
struct Written {
    acknowledged: Vec<String>,
    repeated: usize,
    /// Calls that were sent on the next connection, because they [never left](was_never_sent) the client.
    resent: usize,
    /// Writes that were not acknowledged within `WRITE_MAX`.
    failed: usize,
    /// When each write was acknowledged.
    times: Vec<Instant>,
    /// How long each acknowledged write took.
    latencies: Vec<Duration>,
}

impl Written {
    /// Returns the latencies of the last ten seconds.
    fn final_latencies(&self) -> Vec<Duration> {
        let Some(last) = self.times.last() else { return Vec::new() };
        let first = self.times.partition_point(|time| *last - *time > Duration::from_secs(10));
        self.latencies[first..].to_vec()
    }
}

fn percentile_ms(mut latencies: Vec<Duration>, percent: usize) -> u128 {
    latencies.sort();
    latencies.get(latencies.len() * percent / 100).map_or(0, Duration::as_millis)
}

const CALL_TIMEOUT: Duration = Duration::from_secs(2);
const WRITE_MAX: Duration = Duration::from_secs(10);
const READ_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns whether hyper has dropped a request from its queue, because the connection was closing.
///
/// When a member asks a client to reconnect, tonic may hand one more request to the old connection, which never sends it.
/// No server can prevent that race. etcd's Go client sends such a request on the next connection and reports no error (a
/// "transparent retry" of gRPC), so this program does the same, once for each write.
fn was_never_sent(status: &tonic::Status) -> bool {
    let mut causes = std::iter::successors(status.source(), |&error| error.source());
    causes.any(|error| error.downcast_ref().is_some_and(hyper::Error::is_canceled))
}

async fn write(args: Args, prefix: String, until: Instant) -> Result<Written, Error> {
    // Each writer has its own connection, so that a Service spreads them over the members.
    let (mut kv, mut checked) = (args.connect()?, Instant::now());
    let mut written = Written::default();
    for number in 0.. {
        if let Some(pause_ms) = args.pause_ms {
            tokio::time::sleep(Duration::from_millis(pause_ms)).await;
        }
        if checked.elapsed() > Duration::from_secs(1) {
            if args.is_stopped(&mut kv).await {
                break;
            }
            if args.secret.is_some() {
                kv = args.connect()?;
            }
            checked = Instant::now();
        }
        if args.reconnect {
            kv = args.connect()?;
        }
        let started = Instant::now();
        if started >= until {
            break;
        }
        let key = format!("{prefix}{number:08}");
        let mut has_resent = false;
        let is_acknowledged = loop {
            let request = PutRequest { key: key.clone().into(), ..PutRequest::default() };
            match tokio::time::timeout(CALL_TIMEOUT, kv.put(request)).await {
                Ok(Ok(_)) => break true,
                _ if started.elapsed() > WRITE_MAX => break false,
                Ok(Err(error)) if was_never_sent(&error) && !has_resent => {
                    has_resent = true;
                    written.resent += 1;
                    continue;
                }
                Ok(Err(error)) => eprintln!("a put failed: {error}"),
                Err(_) => eprintln!("a put timed out"),
            }
            written.repeated += 1;
            tokio::time::sleep(Duration::from_millis(20)).await;
        };
        if is_acknowledged {
            written.acknowledged.push(key);
            written.times.push(Instant::now());
            written.latencies.push(started.elapsed());
        } else {
            written.failed += 1;
        }
    }
    Ok(written)
}

/// Reads all keys of a run by linearizable reads.
async fn read(mut kv: KvClient<Channel>, prefix: &str) -> Result<BTreeSet<String>, tonic::Status> {
    const PAGE: i64 = 10_000;
    let mut keys = BTreeSet::new();
    let mut start = prefix.to_owned();
    // Prefixes end with a slash, and 0 follows the slash.
    let end = format!("{}0", prefix.trim_end_matches('/'));
    loop {
        let request = RangeRequest {
            key: start.clone().into(),
            range_end: end.clone().into(),
            limit: PAGE,
            keys_only: true,
            ..RangeRequest::default()
        };
        let reply = kv.range(request).await?.into_inner();
        for entry in &reply.kvs {
            let entry: KeyValue = prost::Message::decode(entry.clone())
                .map_err(|error| tonic::Status::internal(error.to_string()))?;
            keys.insert(String::from_utf8_lossy(&entry.key).into_owned());
        }
        match keys.last() {
            Some(last) if reply.more => start = format!("{last}\0"),
            _ => return Ok(keys),
        }
    }
}

#[tokio::main]
async fn main() -> Result<(), Error> {
    let args = Args::parse();
    let run = format!("load/{}/", k8s_openapi::jiff::Timestamp::now().as_millisecond());
    let until = Instant::now() + Duration::from_secs(args.seconds);
    let writers: Vec<_> = (0..args.writers)
        .map(|writer| tokio::spawn(write(args.clone(), format!("{run}{writer}/"), until)))
        .collect();
    let (mut acknowledged, mut times) = (Vec::new(), Vec::new());
    let (mut repeated, mut resent, mut failed) = (0, 0, 0);
    let mut finals = Vec::new();
    for writer in writers {
        let written = writer.await??;
        finals.push(written.final_latencies());
        acknowledged.extend(written.acknowledged);
        times.extend(written.times);
        repeated += written.repeated;
        resent += written.resent;
        failed += written.failed;
    }
    times.sort();
    let gap = times.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap_or_default();
    let give_up = Instant::now() + READ_TIMEOUT;
    let found = loop {
        match read(args.connect()?, &run).await {
            Ok(found) => break found,
            Err(error) if Instant::now() > give_up => return Err(error.into()),
            Err(_) => tokio::time::sleep(Duration::from_millis(500)).await,
        }
    };
    let lost = acknowledged.iter().filter(|key| !found.contains(*key)).count();
    let report = json!({
        "acknowledged": acknowledged.len(),
        "repeated_calls": repeated,
        "resent_calls": resent,
        "failed": failed,
        "lost": lost,
        "longest_gap_ms": gap.as_millis(),
        "final_p99_ms": percentile_ms(finals.concat(), 99),
        "final_median_ms_max": finals.iter().map(|it| percentile_ms(it.clone(), 50)).max(),
    });
    println!("{report}");
    if lost > 0 { Err("acknowledged writes are lost".into()) } else { Ok(()) }
}
