//! Runs a real `kube-apiserver` on a loopback port, and sends requests to it.
//!
//! The API server has no nodes, controllers or webhooks, so it connects only to the members and to itself.

use std::fs::File;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use http::header::{AUTHORIZATION, CONTENT_TYPE};
use http::{Method, Request, StatusCode};
use quorate_transport::KeyFiles;
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;
use tonic::body::Body;
use tonic::transport::Channel;

use crate::load::connect;
use crate::process::{Ports, START_DEADLINE, STOP_DEADLINE, tls, wait_until};

const POLL: Duration = Duration::from_millis(100);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
const LOG_FILE: &str = "log";
const LOG_TAIL_LINES: usize = 15;
const FLAGS: [&str; 6] = [
    "--bind-address=127.0.0.1",
    "--advertise-address=127.0.0.1",
    // Kubernetes refuses a loopback address as the endpoint of a Service.
    "--endpoint-reconciler-type=none",
    "--service-cluster-ip-range=10.96.0.0/16",
    "--service-account-issuer=https://kubernetes.default.svc",
    "--authorization-mode=Node,RBAC",
];

/// The address of an API server, and the token of its administrator.
#[derive(Clone)]
struct Access {
    port: u16,
    token: String,
}

impl Access {
    fn url(&self) -> String {
        format!("https://127.0.0.1:{}", self.port)
    }
}

/// Settings in addition to those of every API server.
#[derive(Default)]
pub struct Additions<'a> {
    pub flags: &'a [&'a str],
    pub variables: &'a [(&'a str, &'a str)],
    /// Lines of `--token-auth-file`, each with its line break.
    pub tokens: &'a str,
}

/// A running API server. Dropping it kills the process.
pub struct ApiServer {
    command: Command,
    child: Child,
    access: Access,
    dir: TempDir,
}

impl ApiServer {
    /// Starts an API server that stores its objects in the members at `member_urls`, without waiting.
    pub fn spawn(binary: &Path, member_urls: &[String]) -> anyhow::Result<Self> {
        Self::spawn_with(binary, member_urls, &Additions::default())
    }

    /// As [`ApiServer::spawn`], with more settings.
    pub fn spawn_with(
        binary: &Path,
        member_urls: &[String],
        additions: &Additions,
    ) -> anyhow::Result<Self> {
        let dir = tempfile::tempdir()?;
        let port = Ports::free()?.client;
        let token = std::iter::repeat_with(fastrand::alphanumeric).take(32).collect::<String>();
        let has_tls = member_urls.iter().any(|url| url.starts_with("https:"));

        let mut command = Command::new(binary);
        // A proxy in the environment must not get the connections.
        command.env_clear().envs(additions.variables.iter().copied());
        command.args(FLAGS).args(additions.flags);
        command.arg(format!("--secure-port={port}"));
        command.arg(format!("--etcd-servers={}", member_urls.join(",")));
        let tokens = format!("{token},admin,admin,system:masters\n{}", additions.tokens);
        for (flag, text) in credentials(tokens, has_tls) {
            let path = dir.path().join(flag);
            std::fs::write(&path, text)?;
            command.arg(format!("--{flag}={}", path.display()));
        }

        let log = File::options().create(true).append(true).open(dir.path().join(LOG_FILE))?;
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        let child = command.spawn().with_context(|| format!("cannot run {}", binary.display()))?;
        let access = Access { port, token };
        Ok(Self { command, child, access, dir })
    }

    /// Stops the API server with SIGTERM and starts it again, without waiting until it is ready.
    pub fn respawn(&mut self) -> anyhow::Result<()> {
        kill_process(Pid::from_child(&self.child), Signal::TERM).context("cannot send SIGTERM")?;
        if wait_until(&mut self.child, STOP_DEADLINE)?.is_none() {
            bail!("kube-apiserver runs {STOP_DEADLINE:?} after SIGTERM:\n{}", self.log_tail());
        }
        self.child = self.command.spawn().context("cannot restart kube-apiserver")?;
        Ok(())
    }

    /// Polls `/readyz` until the API server is ready. Fails at once if the process exits.
    pub async fn wait_ready(&mut self) -> anyhow::Result<()> {
        let deadline = Instant::now() + START_DEADLINE;
        loop {
            let ready = async { self.client().await?.get("/readyz").await };
            let Err(error) = ready.await else { return Ok(()) };
            if let Some(status) = self.child.try_wait()? {
                bail!("kube-apiserver exited with {status}:\n{}", self.log_tail());
            }
            ensure!(
                Instant::now() < deadline,
                "kube-apiserver is not ready after {START_DEADLINE:?}: {error:#}\n{}",
                self.log_tail()
            );
            tokio::time::sleep(POLL).await;
        }
    }

    /// Opens a new connection.
    pub async fn client(&self) -> anyhow::Result<ApiClient> {
        Ok(ApiClient { channel: connect(&self.access.url()).await?, access: self.access.clone() })
    }

    /// Returns the arguments with which a script connects: the port, the token, and the PEM of the CA.
    pub fn script_arguments(&self) -> [String; 3] {
        [self.access.port.to_string(), self.access.token.clone(), tls::CA.cert_pem.clone()]
    }

    pub fn url(&self) -> String {
        self.access.url()
    }

    /// Returns the token of the administrator.
    pub fn token(&self) -> &str {
        &self.access.token
    }

    /// Returns the serving certificate, which [`tls::CA`] has issued for 127.0.0.1.
    pub fn key_files(&self) -> KeyFiles {
        let dir = self.dir.path();
        KeyFiles { cert: dir.join("tls-cert-file"), key: dir.join("tls-private-key-file") }
    }

    pub fn log(&self) -> String {
        std::fs::read_to_string(self.dir.path().join(LOG_FILE)).unwrap_or_default()
    }

    fn log_tail(&self) -> String {
        let log = self.log();
        let lines: Vec<&str> = log.lines().collect();
        lines[lines.len().saturating_sub(LOG_TAIL_LINES)..].join("\n")
    }
}

impl Drop for ApiServer {
    fn drop(&mut self) {
        // Both fail only if the process has exited already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Returns the flags that name a file, each with the text of its file.
fn credentials(tokens: String, members_have_tls: bool) -> Vec<(&'static str, String)> {
    let serving = tls::leaf(&tls::CA, "kube-apiserver", &["127.0.0.1"]);
    let signing = tls::leaf(&tls::CA, "service accounts", &[]);
    let mut files = vec![
        ("token-auth-file", tokens),
        ("tls-cert-file", serving.cert_pem),
        ("tls-private-key-file", serving.key_pem),
        // The API server takes the public key from a certificate too.
        ("service-account-key-file", signing.cert_pem),
        ("service-account-signing-key-file", signing.key_pem),
    ];
    if members_have_tls {
        let client = tls::leaf(&tls::CA, "kube-apiserver-etcd-client", &[]);
        files.extend([
            ("etcd-cafile", tls::CA.cert_pem.clone()),
            ("etcd-certfile", client.cert_pem),
            ("etcd-keyfile", client.key_pem),
        ]);
    }
    files
}

/// An HTTP/2 connection of the administrator. Each method checks the status, and returns the body of the response.
#[derive(Clone)]
pub struct ApiClient {
    channel: Channel,
    access: Access,
}

impl ApiClient {
    pub async fn get(&mut self, path: &str) -> anyhow::Result<String> {
        self.send(Method::GET, path, String::new(), StatusCode::OK).await
    }

    pub async fn create(&mut self, path: &str, json: String) -> anyhow::Result<String> {
        self.send(Method::POST, path, json, StatusCode::CREATED).await
    }

    pub async fn update(&mut self, path: &str, json: String) -> anyhow::Result<String> {
        self.send(Method::PUT, path, json, StatusCode::OK).await
    }

    async fn send(
        &mut self,
        method: Method,
        path: &str,
        json: String,
        expected: StatusCode,
    ) -> anyhow::Result<String> {
        let request = Request::builder()
            .method(&method)
            .uri(format!("{}{path}", self.access.url()))
            .header(AUTHORIZATION, format!("Bearer {}", self.access.token))
            .header(CONTENT_TYPE, "application/json")
            .body(Body::new(json))?;
        let exchange = tokio::time::timeout(REQUEST_TIMEOUT, tls::send(&mut self.channel, request));
        let failed = || format!("{method} {path} failed");
        let (status, text) = exchange.await.with_context(failed)?.with_context(failed)?;
        ensure!(status == expected, "{method} {path} returned {status}: {text}");
        Ok(text)
    }
}
