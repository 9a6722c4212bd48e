//! The services of etcd's API, without their transport.
//!
//! # A put, from the socket to the owner thread and back
//!
//! 1. [`crate::grpc`] decodes the request. The table in `methods` checks its policy and finds its `Caller`.
//! 2. `KvService::put` (`kv`) checks the request (`validate`), the quotas of its key (`quotas`), and the
//!    memory of the key index (`index_memory`).
//! 3. `Context::propose` (`context`) encodes it as a command for the log (`request`) and gives it to
//!    `runtime::handle::Handle`, which queues it for the owner thread by its `cost`, and waits.
//! 4. The owner thread commits and applies the command, and sends the outcome back through the handle.
//! 5. `reply::put` turns the outcome into a response. It reads the previous value if the client asked for it.
//!
//! # A range
//!
//! 1. Steps 1 and 2 are the same, with `KvService::range`.
//! 2. `Context::linearize` waits until this member has applied everything that is committed. A member that
//!    leads alone need not wait.
//! 3. `RowReader::range` (`rows`) reads the rows from the view on the thread of the call, past the owner thread. It
//!    yields to other calls after each step.
//! 4. [`crate::grpc`] encodes the response. The rows of a large response are read only now, piece by piece.
//!
//! # The rest
//!
//! Each service has a file. `watch` encodes its responses itself, for all watchers of a key at once. `locks`
//! uses the KV service as its caller, through `local_client`. `errors` is the table of all refusals.
//! `access` identifies callers and checks their permissions. `cut_off` sends clients away from a member without a quorum.
//!
//! The API never retries a proposal: it may have been applied. It holds no lock over an await.

mod access;
mod attributes;
pub(crate) mod auth;
pub(crate) mod caller;
pub(crate) mod cluster;
pub mod context;
mod cost;
mod cut_off;
pub(crate) mod errors;
pub(crate) mod health;
mod index_memory;
pub(crate) mod insight;
mod judged;
pub(crate) mod kv;
mod large_revision;
pub(crate) mod lease;
mod load;
mod local_client;
mod lock_cleanup;
mod lock_queue;
pub(crate) mod locks;
pub(crate) mod maintenance;
pub mod methods;
mod operations;
mod quotas;
mod range_stream;
mod reply;
mod request;
pub(crate) mod rows;
mod slow;
mod snapshot;
mod timers;
mod top;
mod usage;
pub(crate) mod validate;
pub(crate) mod watch;
mod watch_reservations;

pub(crate) use access::audit::CallDetails;
pub use local_client::KeyWatch;
pub use methods::METHODS;
pub(crate) use slow::Finished;

use quorate_proto::etcdserverpb::{
    WatchCreateRequest, auth_server::Auth, kv_server::Kv, lease_server::Lease,
    maintenance_server::Maintenance,
};
use quorate_proto::v3electionpb::election_server::Election;
use quorate_proto::v3lockpb::lock_server::Lock;
use tonic::Status;

use crate::config::LimitConfig;
use crate::runtime::handle::Handle;
use crate::telemetry::Metrics;

/// Returns services without HTTP, for the simulator.
pub fn services(
    handle: Handle,
    metrics: std::sync::Arc<Metrics>,
    limits: LimitConfig,
) -> (impl Kv, impl Lease, impl Maintenance) {
    let context = context::Context::without_threads(handle, metrics, limits);
    (
        kv::KvService::new(context.clone()),
        lease::LeaseService::new(context.clone()),
        maintenance::MaintenanceService::new(context, crate::net::TlsPorts::default()),
    )
}

/// The services of a member for callers with tokens, without HTTP and threads. For the simulator.
#[derive(Clone)]
pub struct InProcess(context::Context);

impl InProcess {
    pub fn new(handle: Handle, metrics: std::sync::Arc<Metrics>, limits: LimitConfig) -> Self {
        Self(context::Context::without_threads(handle, metrics, limits))
    }

    pub fn kv(&self) -> impl Kv + use<> {
        kv::KvService::new(self.0.clone())
    }

    pub fn auth(&self) -> impl Auth + use<> {
        auth::AuthService::new(self.0.clone())
    }

    pub fn leases(&self) -> impl Lease + use<> {
        lease::LeaseService::new(self.0.clone())
    }

    pub fn locks(&self) -> impl Lock + use<> {
        locks::LockService::new(self.0.clone())
    }

    pub fn elections(&self) -> impl Election + use<> {
        locks::ElectionService::new(self.0.clone())
    }

    /// Takes the cleanups of cancelled locks and campaigns, which the caller has to run.
    pub fn take_cleanups(&self) -> Vec<impl Future<Output = ()> + use<>> {
        self.0.take_detached()
    }

    pub fn watch(&self, request: tonic::Request<WatchCreateRequest>) -> KeyWatch {
        let (caller, request) = caller::Caller::split(request);
        local_client::LocalClient::new(&self.0, &caller).watch(request)
    }
}

/// Refuses a request for a feature that does not exist yet.
fn unavailable(feature: &str) -> Status {
    Status::unimplemented(format!("{feature} is not available in this version"))
}
