//! A mock on loopback that speaks enough of S3, Google Cloud Storage and Azure for one snapshot.

use std::collections::BTreeMap;
use std::io::{self, BufRead as _, BufReader, Read, Write};
use std::net::{Ipv4Addr, TcpListener};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Result;
use parking_lot::Mutex;
use quorate_transport::issue::Pair;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ServerConfig, ServerConnection, StreamOwned};

const STEP_BYTES: usize = 32 << 10;
/// A slow transfer spreads its first `SLOW_STEPS` steps evenly over `SLOW_TIME`.
const SLOW_STEPS: u32 = 60;
pub(super) const SLOW_TIME: Duration = Duration::from_secs(9);

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Behavior {
    Healthy,
    Slow,
    RefusesParts,
    RefusesCompletion,
    NeverAnswersParts,
    /// Stops in the middle of a download, unless the request has a range.
    StallsDownload,
    NeedsChecksum,
    KnowsNoConditions,
    /// Serves the stored manifest. With the other behaviors, each download gets the snapshot.
    ServesManifest,
    /// Closes the connection after this many bytes of each download.
    CutsDownloads(usize),
}

/// An error with which the store responds to some requests, for some time.
pub(super) struct Outage {
    /// The outage hits the requests whose head, in lower case, has this text.
    pub(super) requests: &'static str,
    /// With the status 0, the store closes the connection without a response.
    pub(super) status: u16,
    pub(super) code: &'static str,
    /// The time from the first such request on. That request fails in any case.
    pub(super) duration: Duration,
}

pub(super) struct Store {
    pub(super) url: String,
    behavior: Behavior,
    /// The heads of all requests, in lower case.
    requests: Mutex<Vec<String>>,
    parts: Mutex<BTreeMap<String, Vec<u8>>>,
    pub(super) manifest: Mutex<Vec<u8>>,
    /// The outage, and the time at which it began.
    outage: Mutex<Option<(Outage, Option<Instant>)>>,
}

impl Store {
    pub(super) fn start(behavior: Behavior, identity: Option<&Pair>) -> Result<Arc<Self>> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        if behavior == Behavior::Slow {
            // The default buffers of loopback would take the whole snapshot at once.
            socket2::SockRef::from(&listener).set_tcp_mss(1400)?;
            socket2::SockRef::from(&listener).set_recv_buffer_size(STEP_BYTES)?;
        }
        let tls = identity.map(tls_config).transpose()?;
        let scheme = if tls.is_some() { "https" } else { "http" };
        let url = format!("{scheme}://{}", listener.local_addr()?);
        let store = Arc::new(Self {
            url,
            behavior,
            requests: Mutex::default(),
            parts: Mutex::default(),
            manifest: Mutex::default(),
            outage: Mutex::default(),
        });
        let shared = store.clone();
        thread::spawn(move || {
            for stream in listener.incoming().map_while(Result::ok) {
                let (store, tls) = (shared.clone(), tls.clone());
                thread::spawn(move || match tls {
                    Some(tls) => store.serve(StreamOwned::new(ServerConnection::new(tls)?, stream)),
                    None => store.serve(stream),
                });
            }
        });
        Ok(store)
    }

    /// Returns whether the head of any request has this text.
    pub(super) fn saw(&self, text: &str) -> bool {
        self.count(text) > 0
    }

    /// Returns the number of requests whose head has this text.
    pub(super) fn count(&self, text: &str) -> usize {
        self.requests.lock().iter().filter(|head| head.contains(text)).count()
    }

    pub(super) fn plan(&self, outage: Outage) {
        *self.outage.lock() = Some((outage, None));
    }

    /// Returns the status and the error code for a request that the outage hits.
    fn failure(&self, head: &str) -> Option<(u16, &'static str)> {
        let mut planned = self.outage.lock();
        let (outage, began) = planned.as_mut().filter(|(it, _)| head.contains(it.requests))?;
        let is_hit = began.is_none_or(|began| began.elapsed() < outage.duration);
        began.get_or_insert_with(Instant::now);
        is_hit.then_some((outage.status, outage.code))
    }

    fn serve(&self, stream: impl Read + Write) -> Result<()> {
        let (mut stream, mut head) = (BufReader::new(stream), String::new());
        while stream.read_line(&mut head)? > "\r\n".len() {}
        head.make_ascii_lowercase();
        self.requests.lock().push(head.clone());
        let mut body = vec![0; number_after(&head, "content-length: ").unwrap_or(0)];
        let began = Instant::now();
        for (step, chunk) in (1..).zip(body.chunks_mut(STEP_BYTES)) {
            stream.read_exact(chunk)?;
            thread::sleep(self.pause_after(step, began));
        }
        let response = match self.failure(&head) {
            Some((0, _)) => return Ok(()),
            Some((status, code)) => {
                response(status, "", format!("<Error><Code>{code}</Code></Error>").as_bytes())
            }
            None => self.respond(&head, body),
        };
        if let Behavior::CutsDownloads(bytes) = self.behavior
            && head.starts_with("get ")
            && !head.contains("list-type=")
        {
            let head_bytes = response.windows(4).position(|it| it == b"\r\n\r\n").unwrap_or(0) + 4;
            let sent = &response[..response.len().min(head_bytes + bytes)];
            return Ok(stream.get_mut().write_all(sent)?);
        }
        let began = Instant::now();
        for (step, chunk) in (1..).zip(response.chunks(STEP_BYTES)) {
            stream.get_mut().write_all(chunk)?;
            thread::sleep(self.pause_after(step, began));
        }
        stream.get_mut().flush()?;
        // The connection stays open, so an incomplete response is a stall.
        io::copy(&mut stream, &mut io::sink())?;
        Ok(())
    }

    /// Returns the time until the next step of a transfer is due. A late transfer catches up without pauses.
    fn pause_after(&self, step: u32, began: Instant) -> Duration {
        if self.behavior != Behavior::Slow || step > SLOW_STEPS {
            return Duration::ZERO;
        }
        (SLOW_TIME * step / SLOW_STEPS).saturating_sub(began.elapsed())
    }

    fn respond(&self, head: &str, body: Vec<u8>) -> Vec<u8> {
        let (method, target) =
            head.lines().next().and_then(|line| line.split_once(' ')).unwrap_or_default();
        let is_part = target.contains("partnumber=") || target.contains("blockid=");
        let is_listing = target.contains("list-type=") || target.contains("comp=list");
        let is_conditional = ["if-none-match: *", "x-goog-if-generation-match: 0"]
            .iter()
            .any(|it| head.contains(it));
        match (method, self.behavior) {
            // So a second save passes its checks, as if both saves ran at once.
            ("head", _) => response(404, "", b""),
            (_, Behavior::KnowsNoConditions) if is_conditional => response(501, "", b""),
            _ if is_conditional && !self.manifest.lock().is_empty() => response(412, "", b""),
            ("get", _) if is_listing => response(200, "", b"<Result><Blobs></Blobs></Result>"),
            ("get", Behavior::ServesManifest) if target.contains("json") => {
                response(200, "", &self.manifest.lock())
            }
            ("get", _) => self.download(number_after(head, "range: bytes=")),
            ("put", Behavior::NeverAnswersParts) => Vec::new(),
            ("put", Behavior::RefusesParts) => response(403, "", b"over quota"),
            ("put", Behavior::NeedsChecksum) if !head.contains("x-amz-checksum-sha256:") => {
                response(400, "", b"Content-MD5 or a checksum is required")
            }
            ("put", _) if is_part => {
                self.parts.lock().insert(target.to_owned(), body);
                response(200, "", b"")
            }
            ("put", _) if target.contains("json") => {
                *self.manifest.lock() = body;
                response(200, "", b"")
            }
            ("post", _) if target.contains("?uploads") => {
                response(200, "", b"<Result><UploadId>1</UploadId></Result>")
            }
            ("post", Behavior::RefusesCompletion) => response(403, "", b"over quota"),
            _ => response(200, "", b"<Result><ETag>1</ETag></Result>"),
        }
    }

    pub(super) fn object(&self) -> Vec<u8> {
        self.parts.lock().values().cloned().collect::<Vec<_>>().concat()
    }

    fn download(&self, start: Option<usize>) -> Vec<u8> {
        let object = self.object();
        let total = object.len();
        if let Some(start) = start {
            let range = format!("Content-Range: bytes {start}-{}/{total}\r\n", total - 1);
            return response(206, &range, &object[start..]);
        }
        let mut whole = response(200, "", &object);
        if self.behavior == Behavior::StallsDownload {
            whole.truncate(total / 2);
        }
        whole
    }
}

fn number_after(head: &str, start: &str) -> Option<usize> {
    head.lines().find_map(|line| line.strip_prefix(start))?.split('-').next()?.parse().ok()
}

fn response(status: u16, headers: &str, body: &[u8]) -> Vec<u8> {
    let head = format!(
        "HTTP/1.1 {status} Mock\r\n{headers}Connection: close\r\nETag: 1\r\n\
         Last-Modified: Thu, 01 Jan 2026 00:00:00 GMT\r\nContent-Length: {}\r\n\r\n",
        body.len()
    );
    [head.as_bytes(), body].concat()
}

fn tls_config(identity: &Pair) -> Result<Arc<ServerConfig>> {
    let chain = vec![CertificateDer::from_pem_slice(identity.cert_pem.as_bytes())?];
    let key = PrivateKeyDer::from_pem_slice(identity.key_pem.as_bytes())?;
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let builder =
        ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions()?;
    Ok(Arc::new(builder.with_no_client_auth().with_single_cert(chain, key)?))
}
