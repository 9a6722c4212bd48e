//! Tokens of open streams: each request counts as a use, and clients resume their watches with a new token.

use std::io::{BufRead as _, BufReader, Lines};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::{Duration, Instant};

use quorate_harness::load::connect;
use quorate_harness::login::{Login, password};
use quorate_harness::process::Server;
use quorate_harness::tool::{COMMAND_DEADLINE, Tool};
use quorate_proto::etcdserverpb::auth_client::AuthClient;
use quorate_proto::etcdserverpb::kv_client::KvClient;
use quorate_proto::etcdserverpb::lease_client::LeaseClient;
use quorate_proto::etcdserverpb::watch_client::WatchClient;
use quorate_proto::etcdserverpb::watch_request::RequestUnion;
use quorate_proto::etcdserverpb::{
    AuthUserChangePasswordRequest, AuthenticateRequest, CompactionRequest, LeaseKeepAliveRequest,
    PutRequest, WatchCreateRequest, WatchRequest,
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Code, Request, Streaming};

use super::ctl::tools;
use super::{Outcome, on_both, quorate, runtime};

const TTL: Duration = Duration::from_secs(2);
/// etcd looks for expired tokens once a second.
const BEYOND_TTL: Duration = Duration::from_secs(4);
const PACE: Duration = Duration::from_millis(100);

struct Session {
    channel: Channel,
    token: String,
    began: Instant,
}

impl Session {
    async fn log_in(server: &Server) -> anyhow::Result<Self> {
        let channel = connect(&server.url()).await?;
        let began = Instant::now();
        let login = AuthenticateRequest { name: "root".into(), password: "pw".into() };
        let token = AuthClient::new(channel.clone()).authenticate(login).await?.into_inner().token;
        Ok(Self { channel, token, began })
    }

    fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        request.metadata_mut().insert("token", self.token.parse().expect("a token is ASCII"));
        request
    }

    async fn put(&self) -> Code {
        let put = self.request(PutRequest { key: "a".into(), ..Default::default() });
        let reply = KvClient::new(self.channel.clone()).put(put).await;
        reply.map_or_else(|status| status.code(), |_| Code::Ok)
    }

    /// Repeats a request on a stream for longer than the TTL, and then expects the token to be valid.
    async fn outlive_ttl<T: Clone, R>(
        &self,
        request: T,
        requests: mpsc::Sender<T>,
        mut responses: Streaming<R>,
    ) -> Outcome {
        let mut sent = vec![self.began];
        let mut pace = tokio::time::interval(PACE);
        while self.began.elapsed() < BEYOND_TTL {
            pace.tick().await;
            sent.push(Instant::now());
            let is_sent = requests.send(request.clone()).await.is_ok();
            if !is_sent || responses.message().await.is_err() {
                break;
            }
        }
        sent.push(Instant::now());
        let code = self.put().await;
        sent.push(Instant::now());
        // Two successive uses lie within two successive intervals. A stalled machine lets the token expire rightly.
        let has_stalled = sent.windows(3).any(|times| times[2] - times[0] >= TTL);
        assert!(code == Code::Ok || has_stalled, "{code:?}");
        Ok(())
    }

    async fn renew_leases(&self) -> Outcome {
        let renewal = LeaseKeepAliveRequest { id: 1 };
        let (requests, queue) = mpsc::channel(1);
        // etcd sends its headers with the first response.
        requests.send(renewal).await?;
        let mut client = LeaseClient::new(self.channel.clone());
        let responses = client.lease_keep_alive(self.request(ReceiverStream::new(queue))).await?;
        self.outlive_ttl(renewal, requests, responses.into_inner()).await
    }

    async fn create_watchers(&self) -> Outcome {
        let create = WatchCreateRequest { key: "quiet".into(), ..Default::default() };
        let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let (requests, queue) = mpsc::channel(1);
        requests.send(create.clone()).await?;
        let mut client = WatchClient::new(self.channel.clone());
        let responses = client.watch(self.request(ReceiverStream::new(queue))).await?;
        self.outlive_ttl(create, requests, responses.into_inner()).await
    }
}

#[test]
fn only_an_unused_token_expires() -> Outcome {
    on_both(&["--bcrypt-cost=4", "--auth-token-ttl=2"], |server| {
        let [etcdctl, _] = tools(server)?;
        for words in [&["user", "add", "root:pw"][..], &["auth", "enable"]] {
            assert_eq!(etcdctl.run(words, "")?.code, Some(0), "{words:?}");
        }
        runtime()?.block_on(async {
            let idle = Session::log_in(server).await?;
            let renewing = async { Session::log_in(server).await?.renew_leases().await };
            let watching = async { Session::log_in(server).await?.create_watchers().await };
            tokio::try_join!(renewing, watching)?;
            assert_eq!(idle.put().await, Code::Unauthenticated);
            Ok(())
        })
    })
}

/// A `watch` of the key `shop/a` by the user `shop`.
struct Watching {
    child: Child,
    lines: Lines<BufReader<ChildStdout>>,
}

impl Watching {
    fn start(tool: &Tool) -> anyhow::Result<Self> {
        let mut child = Command::new("timeout")
            .arg(COMMAND_DEADLINE.as_secs().to_string())
            .arg(&tool.path)
            .args(["--endpoints", &tool.endpoints, "--user=shop", "--password", &password("shop")])
            .args(["watch", "--rev=1", "shop/a"])
            .stdout(Stdio::piped())
            .spawn()?;
        let lines = BufReader::new(child.stdout.take().expect("the output is a pipe")).lines();
        Ok(Self { child, lines })
    }

    /// Returns the value of the next event, or `None` once the command has ended.
    fn next_value(&mut self) -> Option<String> {
        let mut lines = self.lines.by_ref().map_while(Result::ok);
        lines.find(|line| line == "shop/a")?;
        lines.next()
    }
}

#[test]
fn watch_resumes_while_its_password_is_right() -> Outcome {
    const TIMED_OUT: Option<i32> = Some(124);
    let server = Server::start(&quorate().with(&["--bcrypt-cost=4"]))?;
    let tools = tools(&server)?;
    let anonymous = Login::anonymous(&server.url())?;
    ["root", "shop"].into_iter().try_for_each(|user| anonymous.add_user(user))?;
    let mut watches = [Watching::start(&tools[0])?, Watching::start(&tools[1])?];
    let mut put = |writer: &Login, value: &str| {
        writer.put("shop/a", value)?;
        anyhow::Ok(watches.each_mut().map(|watch| watch.next_value().map(|it| it == value)))
    };
    assert_eq!(put(&anonymous, "before users")?, [Some(true); 2]);
    anonymous.send("Auth/AuthEnable", ())?;
    let root = Login::of("root", &server.url())?;
    assert_eq!(put(&root, "with users")?, [Some(true); 2]);

    let set_password = |password: String| {
        let name = "shop".to_owned();
        let change = AuthUserChangePasswordRequest { name, password, ..Default::default() };
        root.send("Auth/UserChangePassword", change)
    };
    set_password(password("shop"))?;
    assert_eq!(put(&root, "same password")?, [Some(true); 2]);

    // The last event of the watchers is compacted.
    (5..=7).try_for_each(|_| root.put("other", ""))?;
    root.send("KV/Compact", CompactionRequest { revision: 7, physical: true })?;
    set_password(password("shop"))?;
    assert_eq!(put(&root, "after a compaction")?, [Some(true); 2]);

    set_password("new".to_owned())?;
    assert_eq!(put(&root, "secret")?, [None; 2]);
    for watch in &mut watches {
        assert_ne!(watch.child.wait()?.code(), TIMED_OUT);
    }
    Ok(())
}
