//! A connection to one member, with the requests that backups need.

use std::fs::File;
use std::io::{BufWriter, Write as _};
use std::time::Duration;

use bytes::Bytes;
use quorate_proto::etcdserverpb::auth_client::AuthClient;
use quorate_proto::etcdserverpb::kv_client::KvClient;
use quorate_proto::etcdserverpb::lease_client::LeaseClient;
use quorate_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use quorate_proto::etcdserverpb::watch_client::WatchClient;
use quorate_proto::etcdserverpb::watch_request::RequestUnion;
use quorate_proto::etcdserverpb::{
    AuthStatusRequest, LeaseTimeToLiveRequest, RangeRequest, ResponseHeader, SnapshotRequest,
    StatusRequest, WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse,
};
use quorate_transport::Connector;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Channel;
use tonic::{Response, Status, Streaming};

use crate::backup::archive::{now_ms, users_version};
use crate::backup::location::Progress;
use crate::cli::ctl::Credentials;
use crate::telemetry::status_reason;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
pub(super) const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// As a key, the first key. As the end of a range, no end.
const ZERO: Bytes = Bytes::from_static(b"\0");

pub(super) fn split_endpoints(endpoints: &str) -> impl Iterator<Item = &str> {
    endpoints.split(',').map(str::trim).filter(|endpoint| !endpoint.is_empty())
}

/// The error of each method is a text for people.
#[derive(Clone)]
pub(super) struct Member {
    endpoint: String,
    connector: Connector,
    channel: Channel,
    credentials: Credentials,
}

/// The events of all keys.
pub(super) struct Watch {
    requests: mpsc::Sender<WatchRequest>,
    responses: Streaming<WatchResponse>,
}

impl Member {
    /// Connects and logs in. `tune` may change the settings of the connection.
    pub(super) async fn connect(
        endpoint: &str,
        credentials: &Credentials,
        tune: fn(Connector) -> Connector,
    ) -> Result<Self, String> {
        let connector = tune(credentials.connector(endpoint)?)
            .with(|options| options.connect_timeout(CONNECT_TIMEOUT));
        let channel = connector.connect().await?;
        let (endpoint, credentials) = (endpoint.to_owned(), credentials.clone());
        let member = Self { endpoint, connector, channel, credentials };
        // The token may have expired while the caller used another member.
        member.log_in().await.map_err(|status| member.explain(&status))?;
        Ok(member)
    }

    /// Returns the ID of the cluster, also if the member has no leader.
    pub(super) async fn cluster_id(&self) -> Result<u64, String> {
        let status = async || MaintenanceClient::new(self.service()).status(StatusRequest {}).await;
        Ok(self.call(status).await?.header.ok_or("the response has no header")?.cluster_id)
    }

    /// Returns the header of a linearizable read. It has a revision that was current during the call.
    pub(super) async fn current(&self) -> Result<ResponseHeader, String> {
        let request = || RangeRequest { key: ZERO, count_only: true, ..RangeRequest::default() };
        let response = self.call(async || KvClient::new(self.service()).range(request()).await);
        let header = response.await?.header.filter(|header| header.revision > 0);
        header.ok_or_else(|| "the response has no revision".to_owned())
    }

    /// Returns the [`users_version`].
    pub(super) async fn users(&self) -> Result<u64, String> {
        let status =
            async || AuthClient::new(self.service()).auth_status(AuthStatusRequest {}).await;
        self.call(status).await.map(|status| users_version(status.auth_revision, status.enabled))
    }

    /// Returns the granted TTL of a lease, or 0 if the lease has expired.
    pub(super) async fn granted_ttl_s(&self, id: i64) -> Result<i64, String> {
        let request = LeaseTimeToLiveRequest { id, keys: false };
        let ask = async || LeaseClient::new(self.service()).lease_time_to_live(request).await;
        Ok(self.call(ask).await?.granted_ttl.max(0))
    }

    pub(super) async fn watch(&self, start_revision: i64) -> Result<Watch, String> {
        let (key, range_end, fragment) = (ZERO, ZERO, true);
        let create =
            WatchCreateRequest { key, range_end, start_revision, fragment, ..Default::default() };
        let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        self.call(async || {
            let (requests, stream) = mpsc::channel(1);
            requests.try_send(create.clone()).expect("a new channel is empty");
            // The limits of the member bound the size of a fragment.
            let mut client = WatchClient::new(self.service()).max_decoding_message_size(usize::MAX);
            let response = client.watch(ReceiverStream::new(stream)).await?;
            Ok(response.map(|responses| Watch { requests, responses }))
        })
        .await
    }

    /// Writes a snapshot to `file`. Returns the server's version, and a time at which the snapshot had begun.
    pub(super) async fn snapshot(
        &self,
        file: &File,
        progress: &mut Progress,
    ) -> Result<(String, i64), String> {
        let response = MaintenanceClient::new(self.service()).snapshot(SnapshotRequest {}).await;
        let mut messages = response.map_err(|status| self.explain(&status))?.into_inner();
        let (mut file, mut bytes, mut first) = (BufWriter::new(file), 0, None);
        let mut version = String::new();
        while let Some(message) =
            messages.message().await.map_err(|status| status.message().to_owned())?
        {
            first.get_or_insert_with(|| now_ms() + 1);
            file.write_all(&message.blob).map_err(|error| error.to_string())?;
            bytes += message.blob.len() as u64;
            version = message.version;
            progress(bytes, bytes.saturating_add(message.remaining_bytes));
        }
        file.flush().map_err(|error| error.to_string())?;
        Ok((version, first.unwrap_or_else(now_ms)))
    }

    /// Makes a call within a time limit. Repeats it after a new login if the token is outdated.
    async fn call<T>(
        &self,
        call: impl AsyncFn() -> Result<Response<T>, Status>,
    ) -> Result<T, String> {
        let calling = async {
            match call().await {
                Err(status) if self.credentials.is_outdated(status.message()) => {
                    self.log_in().await?;
                    call().await
                }
                result => result,
            }
        };
        let result = timeout(CALL_TIMEOUT, calling).await;
        let result = result.map_err(|_| format!("no response within {CALL_TIMEOUT:?}"))?;
        result.map(Response::into_inner).map_err(|status| self.explain(&status))
    }

    async fn log_in(&self) -> Result<(), Status> {
        self.credentials.expire();
        self.credentials.log_in(&self.channel).await
    }

    fn service(&self) -> InterceptedService<Channel, Credentials> {
        InterceptedService::new(self.channel.clone(), self.credentials.clone())
    }

    fn explain(&self, status: &Status) -> String {
        self.credentials.explain(&self.endpoint, &self.connector, status)
    }
}

impl Watch {
    /// Loses no response if it is cancelled.
    pub(super) async fn next(&mut self) -> Result<WatchResponse, String> {
        let response = self.responses.message().await.map_err(|status| status_reason(&status))?;
        response.ok_or_else(|| "the member ended the watch".to_owned())
    }

    /// Asks for a response without events, which the member sends only after all earlier events.
    pub(super) fn request_progress(&self) {
        let request_union = Some(RequestUnion::ProgressRequest(WatchProgressRequest {}));
        // The caller asks again if no response comes.
        let _ = self.requests.try_send(WatchRequest { request_union });
    }
}
