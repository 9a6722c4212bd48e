//! `console`: shows the console of a cluster in a browser on this machine.
//!
//! ```text
//! browser -> 127.0.0.1 here -> kubectl port-forward -> 127.0.0.1 in a member's pod -> quorate console -> all members
//! ```
//!
//! The console runs in the pod by `kubectl exec`, so the certificate of `root` never leaves the cluster. Its token
//! arrives on standard output, and is in no command line. The console exits when the plugin's heartbeats end.

mod browser;
pub(crate) mod session;

use std::io;
use std::net::TcpListener;
use std::thread;
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::Pod;

use self::session::{POLL_INTERVAL, Session};
use super::cluster::{self, is_serving};
use super::error::{Error, Result, fail};
use super::flags::Named;
use super::kinds::Kind as _;
use super::kubectl::Kubectl;
use super::members::{CONTAINER, is_running, none_runs};
use super::text::{progress, say};
use crate::api::v1alpha1::QuorateCluster;

const LOOPBACK: &str = "127.0.0.1";
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(10);
/// A lost network closes no stream, so the console also exits after six missing heartbeats.
/// The usage of a large store takes longer than the usual time limit.
const FLAGS: [&str; 2] = ["--exit-without-input=60s", "--command-timeout=15s"];

#[derive(clap::Args)]
pub(crate) struct Options {
    #[command(flatten)]
    cluster: Named,
    /// The port on this machine and in the pod. Default: a free port.
    #[arg(long)]
    port: Option<u16>,
    /// Only prints the address, and opens no browser.
    #[arg(long)]
    no_open: bool,
}

/// A console that runs in a pod.
struct Remote {
    pod: String,
    /// The console checks the port in the header `Host`, so both ends use the same port.
    port: u16,
    url: String,
    session: Session,
}

pub(crate) fn run(kubectl: &Kubectl, options: &Options) -> Result<()> {
    // Start the console, and connect to it.
    let cluster = kubectl.get(&options.cluster.name)?;
    let port = options.port.unwrap_or(0);
    let port = free_port(port).or_else(|error| {
        fail(format!("cannot listen on {LOOPBACK}:{port}: {error}; choose another --port"))
    })?;
    let mut remote = start_remote(kubectl, &cluster, port)?;
    let mut forwarding = forward(kubectl, &remote)?;

    // Show it.
    say(&remote.url);
    progress(&format!(
        "The console runs in {} until Ctrl-C. Its address works like a password, so keep it private.",
        remote.pod
    ));
    let unopened = |error| progress(&format!("warning: cannot start a browser: {error}"));
    let opens = !options.no_open && browser::has_display();
    let mut page = opens.then(|| browser::open(&remote.url).map_err(unopened));

    // Keep it running.
    let opened = Instant::now();
    let mut last_heartbeat = opened;
    // Once the port is free, another local user can listen there and get the token from an open page. So the console
    // must end with the forward.
    while !remote.session.has_ended() && !forwarding.has_ended() {
        if last_heartbeat.elapsed() >= HEARTBEAT_INTERVAL {
            remote.session.send_heartbeat();
            last_heartbeat = Instant::now();
        }
        page.take_if(|_| opened.elapsed() >= browser::PAGE_LIFETIME);
        thread::sleep(POLL_INTERVAL);
    }
    fail(format!(
        "the console in {} has ended, as after a restart of that member or a lost connection; run the command again",
        remote.pod
    ))
}

/// Returns `port` if it is free on this machine, or any free port for 0.
fn free_port(port: u16) -> io::Result<u16> {
    Ok(TcpListener::bind((LOOPBACK, port))?.local_addr()?.port())
}

/// Starts the console in the first pod that can run it.
fn start_remote(kubectl: &Kubectl, cluster: &QuorateCluster, port: u16) -> Result<Remote> {
    let pods = cluster::pods(kubectl, cluster.name())?;
    let listen = format!("--listen={LOOPBACK}:{port}");
    let mut obstacle = None;
    for pod in by_preference(cluster, &pods) {
        let args = ["exec", pod, CONTAINER, "--stdin", "--", "quorate", "console", &listen];
        let session = Session::start(kubectl, &[&args[..], &FLAGS].concat())?;
        match session.first_line(kubectl.time_left()) {
            Ok(url) if is_console_url(&url, port) => {
                return Ok(Remote { pod: pod.to_owned(), port, url, session });
            }
            Ok(_) => return fail(format!("{pod} printed no address of a console")),
            Err(Error::Kubectl(error)) if error.contains("cannot listen") => {
                obstacle = Some(format!("{pod} cannot use the port {port}; choose another --port"));
            }
            // The node of this pod may be down.
            Err(Error::Kubectl(error)) => obstacle = Some(error),
            Err(error) => return Err(error),
        }
    }
    obstacle.map_or_else(|| none_runs(kubectl, cluster), fail)
}

/// Returns the running pods. The console uses a member's memory and CPU time, so ready followers come first.
fn by_preference<'a>(cluster: &QuorateCluster, pods: &'a [Pod]) -> Vec<&'a str> {
    let mut running: Vec<&Pod> = pods.iter().filter(|pod| is_running(pod)).collect();
    running.sort_by_key(|pod| (!is_serving(pod), cluster::is_leader(cluster, pod)));
    running.into_iter().map(Pod::name).collect()
}

/// The URL comes from a pod, and goes into a page for the browser. So it may have only harmless characters.
fn is_console_url(url: &str, port: u16) -> bool {
    let is_harmless = |byte: u8| byte.is_ascii_alphanumeric() || b"-_/".contains(&byte);
    let path = url.strip_prefix(&format!("http://{LOOPBACK}:{port}/"));
    path.is_some_and(|path| path.bytes().all(is_harmless))
}

/// Returns once the local port leads to the console.
fn forward(kubectl: &Kubectl, remote: &Remote) -> Result<Session> {
    let pod = format!("pod/{}", remote.pod);
    let port = remote.port.to_string();
    let session = Session::start(kubectl, &["port-forward", "--address", LOOPBACK, &pod, &port])?;
    session.first_line(kubectl.time_left())?;
    Ok(session)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pod_cannot_send_the_browser_elsewhere() {
        assert!(is_console_url("http://127.0.0.1:80/a-1_B/", 80));
        for url in [
            "http://example.com:80/",
            "http://127.0.0.1:80@example.com/",
            "http://127.0.0.1:80/\"><script>",
            "http://127.0.0.1:8080/",
            "",
        ] {
            assert!(!is_console_url(url, 80), "{url}");
        }
    }
}
