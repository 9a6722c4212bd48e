//! `make-mirror`: copies keys to another cluster, and then follows their changes.
//!
//! The copy reads all pages at one revision, and the watch begins after that revision. The changes of one revision
//! become one transaction, unless they exceed `--max-txn-ops`. The keys get new revisions and no leases.

use std::cell::Cell;
use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use clap::Args;
use quorate_proto::etcdserverpb::request_op::Request;
use quorate_proto::etcdserverpb::{
    DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, WatchCreateRequest,
};
use quorate_proto::mvccpb::event::EventType;
use quorate_proto::mvccpb::{Event, KeyValue};
use quorate_transport::ClientFiles;

use super::client::Client;
use super::kv::{self, prefix_range};
use super::member;
use super::options::Options;
use super::watch::{self, Watch};
use crate::cli::common::failure::Failure;
use crate::cli::common::flags::{ArgForms as _, CommandForms as _};
use crate::cli::common::{output, password};
use crate::client::{Credentials, DialOptions, Login};

const PAGE_KEYS: i64 = 1000;
/// The first copy sends a transaction before its keys and values would exceed this size.
const COPY_BATCH_BYTES: usize = 256 << 10;
/// Time between two reports of the number of copied changes. As in `etcdctl`.
const REPORT_INTERVAL: Duration = Duration::from_secs(30);

/// Copies keys to another cluster, and follows their changes until Ctrl-C
#[derive(Args)]
#[group(skip)]
#[command(operands("DESTINATION"))]
pub(super) struct MirrorArgs {
    #[arg(words())]
    words: Vec<Bytes>,
    /// Copy only the keys that begin with this prefix
    #[arg(long, text(""))]
    prefix: String,
    /// Copy only the changes from this revision on
    #[arg(long, revision())]
    rev: i64,
    /// Most operations in a transaction
    #[arg(long, number("128"), hide_default_value = true)]
    max_txn_ops: i64,
    /// Replace --prefix by this prefix
    #[arg(long, text(""))]
    dest_prefix: String,
    /// Remove --prefix from the keys
    #[arg(long, switch())]
    no_dest_prefix: bool,
    /// Verify the destination with this CA bundle
    #[arg(long, text(""), value_name = "FILE")]
    dest_cacert: String,
    /// Client certificate for the destination
    #[arg(long, text(""), value_name = "FILE")]
    dest_cert: String,
    /// Private key of --dest-cert
    #[arg(long, text(""), value_name = "FILE")]
    dest_key: String,
    /// If false, use TLS even without other TLS options
    #[arg(long, switch(), default_value = "true")]
    dest_insecure_transport: bool,
    /// Log in at the destination as this user
    #[arg(long, text(""), value_name = "NAME[:PASSWORD]")]
    dest_user: String,
    /// Password of --dest-user
    #[arg(long, text(""))]
    dest_password: String,
}

struct Mirror {
    source: Client,
    destination: Client,
    prefix: Bytes,
    destination_prefix: Bytes,
    operations_max: usize,
    changes: Cell<usize>,
}

pub(super) async fn run(client: &Client, args: &MirrorArgs) -> Result<(), Failure> {
    let [endpoint] = &args.words[..] else {
        return Err(Failure::arguments("make-mirror needs one endpoint of the destination"));
    };
    let prefix = args.prefix.as_str();
    let destination_prefix = match (args.dest_prefix.as_str(), args.no_dest_prefix) {
        ("", false) => prefix,
        ("", true) => "",
        (other, false) => other,
        (_, true) => {
            return Err(Failure::arguments(
                "--dest-prefix and --no-dest-prefix exclude each other",
            ));
        }
    };
    let dial = DialOptions {
        endpoints: vec![String::from_utf8_lossy(endpoint).into_owned()],
        credentials: destination_credentials(args),
        ..client.options.dial.clone()
    };
    let destination = Client::new(Options { dial, ..client.options.clone() })?;
    let ask = || password::ask("Destination Password: ");
    let asked = destination.options.dial.credentials.complete_password(ask);
    asked.map_err(|reason| Failure::new(Failure::ERROR, reason))?;
    // A wrong endpoint or password is reported at once. Later, the mirror waits for a cluster that restarts.
    client.connect(client.failover.deadline()).await?;
    destination.connect(destination.failover.deadline()).await?;
    let operations_max = usize::try_from(args.max_txn_ops).ok();
    let mirror = Mirror {
        source: client.without_time_limit(),
        destination: destination.without_time_limit(),
        prefix: prefix.to_owned().into(),
        destination_prefix: destination_prefix.to_owned().into(),
        operations_max: operations_max.unwrap_or(0).max(1),
        changes: Cell::new(0),
    };
    let mirroring = async {
        match args.rev {
            ..=1 => mirror.follow(mirror.copy().await? + 1).await,
            revision => mirror.follow(revision).await,
        }
    };
    tokio::select! {
        result = mirroring => result,
        result = mirror.report() => result,
    }
}

/// Reads the `--dest-*` flags. No credential of the source is sent to the destination.
fn destination_credentials(args: &MirrorArgs) -> Credentials {
    let given = |value: &str| Some(value.to_owned()).filter(|text| !text.is_empty());
    let file = |value: &str| given(value).map(PathBuf::from);
    let ca = file(&args.dest_cacert);
    let cert = file(&args.dest_cert);
    let key = file(&args.dest_key);
    Credentials::new(Login {
        files: ClientFiles { ca, cert, key, skip_verify: false },
        demands_tls: !args.dest_insecure_transport,
        user: given(&args.dest_user),
        password: given(&args.dest_password),
        token: None,
    })
}

impl Mirror {
    /// Copies the current keys, and returns their revision.
    async fn copy(&self) -> Result<i64, Failure> {
        let (key, range_end) = prefix_range(self.prefix.clone());
        let mut request = RangeRequest { key, range_end, limit: PAGE_KEYS, ..Default::default() };
        loop {
            let page = kv::range(&self.source, request.clone()).await?;
            if request.revision == 0 {
                request.revision = page.header.map_or(0, |header| header.revision);
            }
            let (mut batch, mut bytes) = (Vec::new(), 0);
            for kv in &page.kvs {
                let size = kv.key.len() + kv.value.len();
                if bytes + size > COPY_BATCH_BYTES {
                    self.write(&std::mem::take(&mut batch)).await?;
                    bytes = 0;
                }
                batch.push(self.operation(EventType::Put, kv));
                bytes += size;
            }
            self.write(&batch).await?;
            match page.kvs.last().filter(|_| page.more) {
                Some(last) => request.key = [&last.key[..], b"\0"].concat().into(),
                None => return Ok(request.revision),
            }
        }
    }

    async fn follow(&self, start_revision: i64) -> Result<(), Failure> {
        let (key, range_end) = prefix_range(self.prefix.clone());
        let create = WatchCreateRequest { key, range_end, start_revision, ..Default::default() };
        let mut changes = Watch::new(&self.source, create);
        loop {
            let reply = changes.next().await?;
            if reply.canceled {
                let reason = format!("the source canceled the watch: {}", watch::reason(&reply));
                return Err(Failure::new(Failure::ERROR, reason));
            }
            // A write is never repeated, so this call waits for a destination that has gone away meanwhile.
            member::list(&self.destination, false).await?;
            let revision = |event: &Event| event.kv.as_ref().map(|kv| kv.mod_revision);
            for events in reply.events.chunk_by(|one, other| revision(one) == revision(other)) {
                let operation =
                    |event: &Event| Some(self.operation(event.r#type(), event.kv.as_ref()?));
                self.write(&events.iter().filter_map(operation).collect::<Vec<_>>()).await?;
            }
        }
    }

    fn operation(&self, kind: EventType, kv: &KeyValue) -> RequestOp {
        let rest = kv.key.strip_prefix(&self.prefix[..]).unwrap_or(&kv.key);
        let key = [&self.destination_prefix, rest].concat().into();
        let request = match kind {
            EventType::Put => Request::RequestPut(PutRequest {
                key,
                value: kv.value.clone(),
                ..Default::default()
            }),
            EventType::Delete => {
                Request::RequestDeleteRange(DeleteRangeRequest { key, ..Default::default() })
            }
        };
        RequestOp { request: Some(request) }
    }

    /// Sends each transaction once: a lost attempt could still take effect after a later change.
    async fn write(&self, operations: &[RequestOp]) -> Result<(), Failure> {
        for chunk in operations.chunks(self.operations_max) {
            let request = TxnRequest { success: chunk.to_vec(), ..Default::default() };
            let destination = &self.destination;
            destination
                .call_once("txn", async |member| member.kv().txn(request.clone()).await)
                .await?;
            self.changes.set(self.changes.get() + chunk.len());
        }
        Ok(())
    }

    async fn report(&self) -> Result<(), Failure> {
        loop {
            tokio::time::sleep(REPORT_INTERVAL).await;
            output::write(format!("{}\n", self.changes.get()).as_bytes())?;
        }
    }
}
