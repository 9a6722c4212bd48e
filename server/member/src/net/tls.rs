//! The TLS files that the client port or the peer port uses now, and its two threads.
//!
//! One thread runs the handshakes, so that a storm of them delays no request, renewal or heartbeat. The other thread
//! reloads the files, which may be on a disk that hangs.

use std::collections::HashSet;
use std::io;
use std::net::IpAddr;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use quorate_transport::{PortTls, Reloader};
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::config::PortConfig;
use crate::telemetry::{IntCounter, IntGauge, Metrics};

/// The time between two reads of the files. A change takes two reads.
const RELOAD_INTERVAL: Duration = Duration::from_millis(500);
/// A caller's refusal is logged once in this time, and so is a problem with the files.
const LOG_INTERVAL: Duration = Duration::from_secs(60);
/// The most refusals that are logged in that time.
const LOGGED_REFUSALS_MAX: usize = 100;

/// The TLS of both ports.
#[derive(Clone, Default)]
pub struct TlsPorts {
    pub client: Option<Arc<Tls>>,
    pub peer: Option<Arc<Tls>>,
}

pub struct Tls {
    /// `client` or `peer`.
    pub(super) port: &'static str,
    pub config: PortConfig,
    /// Notifies only if the CA bundle or the CRL has changed.
    pub(super) files: watch::Sender<Arc<PortTls>>,
    thread: tokio::runtime::Handle,
    dialed: Mutex<Vec<Weak<DialedWith>>>,
    logged_refusals: Mutex<HashSet<(Option<IpAddr>, String)>>,
    refusals: IntCounter,
    pub(super) handshake_successes: IntCounter,
    pub(super) plaintext_connections: IntGauge,
}

/// The files with which an open connection to a peer was made.
pub(crate) struct DialedWith(pub(crate) Arc<PortTls>);

impl Tls {
    /// Starts the threads, which end with the process.
    pub fn start(
        port: &'static str,
        config: PortConfig,
        reloader: Reloader,
        metrics: Arc<Metrics>,
    ) -> io::Result<Arc<Self>> {
        let runtime = tokio::runtime::Builder::new_current_thread().build()?;
        let tls = Arc::new(Self {
            port,
            config,
            files: watch::Sender::new(reloader.current().clone()),
            thread: runtime.handle().clone(),
            dialed: Mutex::default(),
            logged_refusals: Mutex::default(),
            refusals: metrics.tls.handshake_failures.with_label_values(&[port]),
            handshake_successes: metrics.tls.handshake_successes.with_label_values(&[port]),
            plaintext_connections: metrics.tls.plaintext_connections.with_label_values(&[port]),
        });
        tls.publish(reloader.current(), &metrics);
        let thread = |job| std::thread::Builder::new().name(format!("{port}-{job}"));
        thread("tls").spawn(move || runtime.block_on(std::future::pending::<()>()))?;
        let reloaded = Arc::clone(&tls);
        thread("reload").spawn(move || reloaded.reload(reloader, &metrics))?;
        Ok(tls)
    }

    pub fn current(&self) -> Arc<PortTls> {
        self.files.borrow().clone()
    }

    /// Returns the files for a new connection to a peer. The connection counts as open until they are dropped.
    pub(crate) fn for_dialing(&self) -> Arc<DialedWith> {
        let mut dialed = self.dialed.lock();
        let files = Arc::new(DialedWith(self.current()));
        dialed.retain(|open| open.strong_count() > 0);
        dialed.push(Arc::downgrade(&files));
        files
    }

    /// Counts the open connections to peers that were made with other files than `current`.
    pub(crate) fn stale_connections(&self, current: &Arc<PortTls>) -> usize {
        let dialed = self.dialed.lock();
        dialed
            .iter()
            .filter_map(Weak::upgrade)
            .filter(|open| !Arc::ptr_eq(&open.0, current))
            .count()
    }

    /// Runs `work` on the handshake thread. Dropping the future cancels the work.
    pub(super) async fn offload<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> T {
        let mut task = JoinSet::new();
        task.spawn_on(work, &self.thread);
        task.join_all().await.pop().expect("the set has one task")
    }

    /// Counts and logs a caller that was refused. Callers retry all the time, so repetitions are not logged.
    pub(crate) fn report_refusal(&self, caller: Option<IpAddr>, reason: &str) {
        self.refusals.inc();
        let mut logged = self.logged_refusals.lock();
        if logged.len() < LOGGED_REFUSALS_MAX && logged.insert((caller, reason.to_owned())) {
            let address = caller.map(tracing::field::display);
            tracing::warn!(port = self.port, address, reason, "refused a TLS connection");
        }
    }

    fn reload(&self, mut reloader: Reloader, metrics: &Metrics) {
        let failures = metrics.tls.reload_failures.with_label_values(&[self.port]);
        let (mut logged, mut since) = (HashSet::new(), Instant::now());
        loop {
            match reloader.poll() {
                Ok(true) => self.publish(reloader.current(), metrics),
                Ok(false) => {}
                Err(error) => {
                    failures.inc();
                    if logged.insert(error.to_string()) {
                        tracing::error!(port = self.port, %error, "cannot reload the TLS files; keeping the last good ones");
                    }
                }
            }
            if let Some(error) = reloader.current().fault()
                && logged.insert(error.to_string())
            {
                tracing::error!(port = self.port, %error, "others will refuse the certificate of this member");
            }
            if since.elapsed() > LOG_INTERVAL {
                (logged, since) = (HashSet::new(), Instant::now());
                self.logged_refusals.lock().clear();
            }
            std::thread::sleep(RELOAD_INTERVAL);
        }
    }

    fn publish(&self, files: &Arc<PortTls>, metrics: &Metrics) {
        if let Some(first) = files.not_after() {
            metrics.tls.certificate_expiry.with_label_values(&[self.port]).set(first);
        }
        if let Some(last) = files.trusted().iter().map(|ca| ca.not_after).max() {
            metrics.tls.ca_expiry.with_label_values(&[self.port]).set(last);
        }
        let is_trust_new = !files.has_trust_of(&self.current());
        self.files.send_if_modified(|current| {
            *current = Arc::clone(files);
            is_trust_new
        });
        let fingerprint = files.certificate().map(|own| own.fingerprint.as_str());
        let trusted_cas = files.trusted().len();
        tracing::info!(port = self.port, fingerprint, trusted_cas, "loaded the TLS files");
    }
}
