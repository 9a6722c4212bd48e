//! A blocking client that sends any RPC as one user.

use std::time::Duration;

use anyhow::Context as _;
use prost::Message;
use quorate_proto::authpb::{Permission, permission};
use quorate_proto::etcdserverpb as pb;
use tokio::runtime::Runtime;
use tonic::transport::Channel;
use tonic::{Request, Streaming};

const TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the password that a user of the tests has at first.
pub fn password(user: &str) -> String {
    format!("secret-of-{user}")
}

/// Returns the text with which the server refused a request, or `ok`.
pub fn verdict<T>(result: anyhow::Result<T>) -> String {
    let Err(error) = result else { return "ok".to_owned() };
    let text = error
        .downcast::<tonic::Status>()
        .map(|status| status.message().replace("etcdserver: ", ""));
    text.unwrap_or_else(|error| error.to_string())
}

pub struct Login {
    runtime: Runtime,
    channel: Channel,
    /// Empty for an anonymous client.
    pub token: String,
    /// Further metadata of each request, such as `traceparent`.
    pub metadata: Vec<(&'static str, String)>,
    /// The deadline of each call. For a stream, it bounds the whole stream.
    pub timeout: Duration,
}

impl Login {
    pub fn anonymous(url: &str) -> anyhow::Result<Self> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let channel = runtime.block_on(crate::load::connect(url))?;
        Ok(Self { runtime, channel, token: String::new(), metadata: Vec::new(), timeout: TIMEOUT })
    }

    pub fn of(user: &str, url: &str) -> anyhow::Result<Self> {
        let client = Self::anonymous(url)?;
        let request = pb::AuthenticateRequest { name: user.into(), password: password(user) };
        let pb::AuthenticateResponse { token, .. } = client.call("Auth/Authenticate", request)?;
        Ok(Self { token, ..client })
    }

    /// Enables authentication with the users `root` and `shop`, and returns `root`.
    pub fn secure(url: &str) -> anyhow::Result<Self> {
        let client = Self::anonymous(url)?;
        client.add_user("root")?;
        client.add_user("shop")?;
        client.send("Auth/AuthEnable", ())?;
        Self::of("root", url)
    }

    /// Connects to another member with the same token.
    pub fn at(&self, url: &str) -> anyhow::Result<Self> {
        Ok(Self { token: self.token.clone(), ..Self::anonymous(url)? })
    }

    /// Adds a user, and a role of the same name that may read and write the prefix `NAME/`.
    pub fn add_user(&self, name: &str) -> anyhow::Result<()> {
        self.send(
            "Auth/UserAdd",
            pb::AuthUserAddRequest {
                name: name.into(),
                password: password(name),
                ..Default::default()
            },
        )?;
        self.send("Auth/RoleAdd", pb::AuthRoleAddRequest { name: name.into() })?;
        let (key, range_end) = (format!("{name}/").into(), format!("{name}0").into());
        let perm =
            Some(Permission { perm_type: permission::Type::Readwrite.into(), key, range_end });
        self.send(
            "Auth/RoleGrantPermission",
            pb::AuthRoleGrantPermissionRequest { name: name.into(), perm },
        )?;
        self.send(
            "Auth/UserGrantRole",
            pb::AuthUserGrantRoleRequest { user: name.into(), role: name.into() },
        )
    }

    pub fn put(&self, key: &str, value: &str) -> anyhow::Result<()> {
        self.send(
            "KV/Put",
            pb::PutRequest {
                key: key.to_owned().into(),
                value: value.to_owned().into(),
                ..Default::default()
            },
        )
    }

    /// Makes all further requests part of a new sampled trace, and returns its ID.
    pub fn begin_trace(&mut self) -> u128 {
        let trace_id = fastrand::u128(1..);
        self.metadata = vec![("traceparent", format!("00-{trace_id:032x}-{:016x}-01", 1))];
        trace_id
    }

    /// Writes more than a leader keeps of its Raft log in memory, and more than a WAL segment.
    pub fn outrun_log(&self) -> anyhow::Result<()> {
        let value = "v".repeat(1 << 20);
        // A busy machine can cause an election.
        let mut written = (0..200).filter(|_| self.put("large", &value).is_ok());
        written.nth(80).map(drop).context("too many puts failed")
    }

    /// Calls a method and ignores its reply.
    pub fn send(&self, method: &str, message: impl Message + 'static) -> anyhow::Result<()> {
        self.call(method, message)
    }

    /// Returns the first reply of a method, like `KV/Put` or `v3lockpb.Lock/Lock`.
    pub fn call<R: Message + Default + 'static>(
        &self,
        method: &str,
        message: impl Message + 'static,
    ) -> anyhow::Result<R> {
        self.next(&mut self.open(method, message)?)
    }

    pub fn open<R: Message + Default + 'static>(
        &self,
        method: &str,
        message: impl Message + 'static,
    ) -> anyhow::Result<Streaming<R>> {
        let package = if method.contains('.') { "" } else { "etcdserverpb." };
        let mut request = Request::new(message);
        request.set_timeout(self.timeout);
        if !self.token.is_empty() {
            request.metadata_mut().insert("token", self.token.parse()?);
        }
        for (key, value) in &self.metadata {
            request.metadata_mut().insert(*key, value.parse()?);
        }
        let (path, mut grpc) = (
            format!("/{package}{method}").parse()?,
            tonic::client::Grpc::new(self.channel.clone()),
        );
        self.runtime.block_on(async {
            grpc.ready().await?;
            Ok(grpc
                .server_streaming(request, path, quorate_proto::Codec::default())
                .await?
                .into_inner())
        })
    }

    pub fn next<R>(&self, replies: &mut Streaming<R>) -> anyhow::Result<R> {
        self.runtime.block_on(replies.message())?.context("the stream has ended")
    }
}
