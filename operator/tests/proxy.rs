//! Starts the operator with a kubeconfig and a proxy, and looks where its first connection arrives.

use std::io::{BufRead as _, BufReader, ErrorKind};
use std::net::TcpListener;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

const PATIENCE: Duration = Duration::from_secs(60);
/// Only the test's proxy ever sees this name.
const REMOTE: &str = "api.cluster.invalid:6443";
/// A proxy that refuses connections.
const UNUSED: &str = "http://127.0.0.1:9";

/// Returns the first line that a listener receives. `ADDRESS` in the settings stands for that listener.
fn first_line(cluster: &str, variables: &[(&str, &str)]) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port is free");
    listener.set_nonblocking(true).expect("the socket is open");
    let address = listener.local_addr().expect("the socket is bound").to_string();
    let kubeconfig = format!(
        "{{current-context: a, contexts: [{{name: a, context: {{cluster: a, user: a}}}}], users: [{{name: a, user: {{}}}}], \
         clusters: [{{name: a, cluster: {{insecure-skip-tls-verify: true, {cluster}}}}}]}}"
    );
    let file = tempfile::NamedTempFile::new().expect("a file can be created");
    std::fs::write(&file, kubeconfig.replace("ADDRESS", &address)).expect("the file is writable");
    let mut operator = Command::new(env!("CARGO_BIN_EXE_quorate-operator"))
        .args(["run", "--member-image=quorate:1", "--http-address=127.0.0.1:0"])
        .env_clear()
        .env("KUBECONFIG", file.path())
        .envs(variables.iter().map(|(name, value)| (name, value.replace("ADDRESS", &address))))
        .stdout(Stdio::null())
        .spawn()
        .expect("the operator starts");

    let deadline = Instant::now() + PATIENCE;
    let accepted = loop {
        let accepted = listener.accept();
        let is_waiting = accepted.as_ref().is_err_and(|it| it.kind() == ErrorKind::WouldBlock);
        let is_running = operator.try_wait().is_ok_and(|exit| exit.is_none());
        if !is_waiting || !is_running || Instant::now() > deadline {
            break accepted;
        }
        std::thread::sleep(Duration::from_millis(10));
    };
    let line = accepted.and_then(|(stream, _)| {
        stream.set_nonblocking(false)?;
        stream.set_read_timeout(Some(PATIENCE))?;
        let mut line = String::new();
        BufReader::new(stream).read_line(&mut line).map(|_| line)
    });
    operator.kill().expect("the operator can be ended");
    operator.wait().expect("the operator has exited");
    line.expect("the operator connects")
}

#[test]
fn variables_name_the_proxy() {
    for variables in [
        [("HTTPS_PROXY", "http://ADDRESS"), ("NO_PROXY", "10.0.0.0/8,.svc")],
        [("https_proxy", "ADDRESS"), ("no_proxy", "localhost, ,.svc,")],
    ] {
        let line = first_line(&format!("server: 'https://{REMOTE}'"), &variables);
        assert_eq!(line, format!("CONNECT {REMOTE} HTTP/1.1\r\n"));
    }
}

#[test]
fn proxy_url_overrides_the_variables() {
    let cluster = "server: 'https://127.0.0.1:9', proxy-url: 'http://ADDRESS'";
    let line = first_line(cluster, &[("HTTPS_PROXY", UNUSED), ("NO_PROXY", "*")]);
    assert_eq!(line, "CONNECT 127.0.0.1:9 HTTP/1.1\r\n");
}

#[test]
fn exempt_server_is_dialed_directly() {
    let variables = [("HTTPS_PROXY", UNUSED), ("NO_PROXY", "127.0.0.1,")];
    let line = first_line("server: 'http://ADDRESS'", &variables);
    // The check of the rights and the admission probe start together.
    assert!(line.starts_with("GET /api") || line.starts_with("POST /api"), "{line}");
}
