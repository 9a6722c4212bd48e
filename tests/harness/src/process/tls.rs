//! Certificates for servers under test, and a client that they accept.

use std::future::poll_fn;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use anyhow::Context as _;
use http_body::Body as _;
use quorate_transport::issue::{self, Leaf, Pair, Usage, Validity};
use quorate_transport::{ClientTls, Connector, PortSettings, Reloader};
use tempfile::TempDir;
use tonic::body::Body;
use tonic::codegen::Service as _;
use tonic::transport::Channel;

const TIMEOUT: Duration = Duration::from_secs(60);

/// The CA of this test process.
pub static CA: LazyLock<Pair> = LazyLock::new(new_ca);
/// The client for `https` URLs. Its common name is `root`.
pub static CLIENT: LazyLock<ClientTls> = LazyLock::new(|| client(&leaf(&CA, "root", &[])));

pub fn new_ca() -> Pair {
    issue::ca("test CA", Validity::days(7)).expect("the period is valid")
}

/// Issues a certificate for both ends of a connection.
pub fn leaf(ca: &Pair, common_name: &str, names: &[&str]) -> Pair {
    let (common_name, names) =
        (common_name.to_owned(), names.iter().map(ToString::to_string).collect());
    let leaf = Leaf { common_name, names, usage: Usage::Both, validity: Validity::days(7) };
    issue::leaf(ca, &leaf).expect("tests use valid names")
}

/// Returns a client that trusts [`CA`] and presents `own`.
pub fn client(own: &Pair) -> ClientTls {
    let own = (own.cert_pem.as_bytes(), own.key_pem.as_bytes());
    ClientTls::from_pem(CA.cert_pem.as_bytes(), Some(own)).expect("an issued pair is valid")
}

/// The TLS files that the members of a cluster share. Each is named after its flag.
#[derive(Debug)]
pub struct TlsFiles(TempDir);

impl TlsFiles {
    /// Writes certificates of [`CA`] for both ports.
    pub fn new() -> anyhow::Result<TlsFiles> {
        let files = TlsFiles(tempfile::tempdir()?);
        for prefix in ["", "peer-"] {
            files.write(&format!("{prefix}trusted-ca-file"), &CA.cert_pem)?;
            files.write_pair(prefix, &leaf(&CA, "member", &["127.0.0.1", "localhost"]))?;
        }
        Ok(files)
    }

    pub fn path(&self, flag: &str) -> PathBuf {
        self.0.path().join(flag)
    }

    pub fn write(&self, flag: &str, text: &str) -> anyhow::Result<()> {
        Ok(std::fs::write(self.path(flag), text)?)
    }

    /// Replaces a certificate and its key. `prefix` precedes `cert-file` and `key-file` in the flags.
    pub fn write_pair(&self, prefix: &str, pair: &Pair) -> anyhow::Result<()> {
        self.write(&format!("{prefix}cert-file"), &pair.cert_pem)?;
        self.write(&format!("{prefix}key-file"), &pair.key_pem)
    }

    /// Returns a flag for each file, and the flags that require certificates.
    pub fn flags(&self) -> Vec<String> {
        let files = std::fs::read_dir(self.0.path()).into_iter().flatten().flatten();
        let flags =
            files.map(|file| format!("--{}={}", file.file_name().display(), file.path().display()));
        flags.chain(["--client-cert-auth", "--peer-client-cert-auth"].map(str::to_owned)).collect()
    }
}

/// Starts a proxy on a free port that ends TLS, and forwards the plaintext to `plain_address`. Returns its address.
pub fn proxy(settings: PortSettings, plain_address: SocketAddr) -> anyhow::Result<SocketAddr> {
    let tls = Arc::clone(Reloader::new(settings)?.current());
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let listener = runtime.block_on(tokio::net::TcpListener::bind("127.0.0.1:0"))?;
    let address = listener.local_addr()?;
    let serve = async move {
        while let Ok((socket, _)) = listener.accept().await {
            let Ok(mut accepted) = tls.accept(socket).await else { continue };
            tokio::spawn(async move {
                let mut plain = tokio::net::TcpStream::connect(plain_address).await?;
                tokio::io::copy_bidirectional(&mut accepted.stream, &mut plain).await
            });
        }
    };
    std::thread::spawn(move || runtime.block_on(serve));
    Ok(address)
}

/// Sends a GET over TLS and HTTP/2, and returns status and body.
pub fn get(address: SocketAddr, path: &str, tls: &ClientTls) -> anyhow::Result<(u16, String)> {
    let exchange = async {
        let url = format!("https://{address}");
        let connector = Connector::new(url.clone())?.tls(tls.clone());
        let mut channel = connector.connect().await.map_err(anyhow::Error::msg)?;
        let reply = send(&mut channel, http::Request::get(url + path).body(Body::empty())?).await;
        reply.with_context(|| connector.handshake_failure().unwrap_or_default())
    };
    let run = move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        runtime.block_on(async { tokio::time::timeout(TIMEOUT, exchange).await? })
    };
    // The caller may be a task of another runtime.
    std::thread::scope(|threads| threads.spawn(run).join()).expect("a request does not panic")
}

/// Sends a plain HTTP request on a channel, and returns status and body.
pub(crate) async fn send(
    channel: &mut Channel,
    request: http::Request<Body>,
) -> anyhow::Result<(u16, String)> {
    poll_fn(|cx| channel.poll_ready(cx)).await?;
    let (head, mut body) = channel.call(request).await?.into_parts();
    let mut text = Vec::new();
    while let Some(frame) = poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).await {
        text.extend_from_slice(&frame?.into_data().unwrap_or_default());
    }
    Ok((head.status.as_u16(), String::from_utf8(text)?))
}
