//! etcd's v3 discovery protocol: the initial members register at another cluster, and wait for each other.
//!
//! ```text
//! /_etcd/registry/TOKEN/_config/size   the number of members, which an administrator puts
//! /_etcd/registry/TOKEN/members/ID     name=url,name=url
//! ```
//!
//! The members that registered first are the cluster, so all members read the same list.

use prost::Message as _;
use quorate_member::config::{InitialCluster, Members, RegistryConfig, parse_members};
use quorate_member::telemetry::status_reason;
use quorate_proto::etcdserverpb::kv_client::KvClient;
use quorate_proto::etcdserverpb::{PutRequest, RangeRequest};
use quorate_proto::mvccpb::KeyValue;
use tonic::{Code, Status};

use super::RETRY_INTERVAL;
use crate::client::{ConnectError, Connection, Credentials, Login, Service};

type Kv = KvClient<Service>;

/// The reason why a round did not find all members.
enum Unfinished {
    Waiting(String),
    /// The next round uses a new connection to the next endpoint.
    Lost(String),
    Failed(String),
}

impl From<Status> for Unfinished {
    fn from(status: Status) -> Self {
        match status.code() {
            Code::InvalidArgument | Code::PermissionDenied => Self::Failed(format!(
                "{}; check --discovery-user and --discovery-password",
                status.message()
            )),
            _ => Self::Lost(status_reason(&status)),
        }
    }
}

/// Registers the one member of `own`, and waits for the other members.
pub(super) async fn members(
    config: &RegistryConfig,
    own: &InitialCluster,
) -> Result<Members, String> {
    let credentials = Credentials::new(Login {
        files: config.files.clone(),
        demands_tls: config.demands_tls,
        user: config.user.clone(),
        password: Some(config.password.clone()).filter(|password| !password.is_empty()),
        token: None,
    });
    let (mut losses, mut connection, mut logged) = (0, None, String::new());
    loop {
        let endpoint = &config.endpoints[losses % config.endpoints.len()];
        let attempt = async {
            let kv = match &mut connection {
                Some(kv) => kv,
                None => connection.insert(connect(endpoint, config, &credentials).await?),
            };
            let round = tokio::time::timeout(config.request_timeout, round(kv, own));
            round.await.map_err(|_| Status::deadline_exceeded("no response"))?
        };
        let reason = match attempt.await {
            Ok(members) => return Ok(members),
            Err(Unfinished::Failed(reason)) => return Err(format!("{endpoint}: {reason}")),
            Err(Unfinished::Waiting(reason)) => reason,
            Err(Unfinished::Lost(reason)) => {
                (losses, connection) = (losses + 1, None);
                format!("{endpoint}: {reason}")
            }
        };
        if reason != logged {
            tracing::info!(reason, "waiting for discovery");
            logged = reason;
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

async fn connect(
    endpoint: &str,
    config: &RegistryConfig,
    credentials: &Credentials,
) -> Result<Kv, Unfinished> {
    let opening = Connection::open(endpoint, credentials, |connector| connector);
    let connection = match tokio::time::timeout(config.dial_timeout, opening).await {
        Ok(Ok(connection)) => connection,
        Ok(Err(ConnectError::Invalid(reason))) => return Err(Unfinished::Failed(reason)),
        Ok(Err(ConnectError::Unreachable(reason))) => return Err(Unfinished::Lost(reason)),
        Err(_) => return Err(Unfinished::Lost("no connection".into())),
    };
    let login = tokio::time::timeout(config.request_timeout, connection.log_in_again()).await;
    login.map_err(|_| Status::deadline_exceeded("no response to the login"))??;
    Ok(connection.kv())
}

/// Reads the registered members, and registers this member if the cluster has a free place.
async fn round(kv: &mut Kv, own: &InitialCluster) -> Result<Members, Unfinished> {
    let prefix = format!("/_etcd/registry/{}", own.token.trim_matches('/'));
    let size_key = format!("{prefix}/_config/size");
    let size = read(kv, &size_key, "").await?.pop();
    let size = size.and_then(|size| std::str::from_utf8(&size.value).ok()?.parse::<usize>().ok());
    let size = size.filter(|size| *size > 0).ok_or_else(|| {
        Unfinished::Failed(format!("the cluster size is missing; run `etcdctl put {size_key} 3`"))
    })?;
    // `0` is the byte after `/`.
    let mut registered =
        read(kv, &format!("{prefix}/members/"), &format!("{prefix}/members0")).await?;
    registered.sort_by_key(|member| member.create_revision);
    registered.truncate(size);
    let own_key = format!("{prefix}/members/{:x}", own.member_id);
    let is_own = |member: &KeyValue| member.key == own_key;
    if registered.len() == size && !registered.iter().any(is_own) {
        let remedy = "use a new --discovery-token, or join the cluster with --join";
        return Err(Unfinished::Failed(format!("{size} other members have registered; {remedy}")));
    }
    let value = own.to_flag();
    if !registered.iter().any(|member| is_own(member) && member.value == value) {
        kv.put(PutRequest { key: own_key.into(), value: value.into(), ..Default::default() })
            .await?;
        return Err(Unfinished::Waiting("this member has registered".into()));
    }
    if registered.len() < size {
        return Err(Unfinished::Waiting(format!("{} of {size} members", registered.len())));
    }
    let lists: Vec<_> = registered.iter().map(|it| String::from_utf8_lossy(&it.value)).collect();
    let invalid = |why: &str| Unfinished::Failed(format!("{prefix}/members/ is invalid: {why}"));
    let members = parse_members(&lists.join(",")).map_err(|why| invalid(&why))?;
    if members.len() != size {
        return Err(invalid("give each member its own --name, and use a new --discovery-token"));
    }
    Ok(members)
}

async fn read(kv: &mut Kv, key: &str, end: &str) -> Result<Vec<KeyValue>, Unfinished> {
    let (key, range_end) = (key.to_owned().into(), end.to_owned().into());
    let rows = kv.range(RangeRequest { key, range_end, ..Default::default() }).await?;
    let rows = rows.into_inner().kvs.into_iter().map(KeyValue::decode);
    rows.collect::<Result<_, _>>().map_err(|error| Unfinished::Failed(error.to_string()))
}
