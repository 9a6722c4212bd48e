//! TLS as `curl` and the real `etcdctl` see it. Both use other TLS libraries than the server.

use std::process::Command;

use quorate_harness::process::tls::{self, CA, TlsFiles};
use quorate_harness::process::{Ended, Ports, START_DEADLINE, Server, locate, run_to_end};

use super::{Outcome, quorate};

const CURL_TIMED_OUT: i32 = 28;

/// Runs a command line with the certificate of `files`. Both tools have the same flags for it.
fn run(tool: &str, files: &TlsFiles, line: &str) -> anyhow::Result<Ended> {
    let mut command = Command::new(locate::required(tool)?);
    for (flag, file) in
        [("--cacert", "trusted-ca-file"), ("--cert", "cert-file"), ("--key", "key-file")]
    {
        command.arg(flag).arg(files.path(file));
    }
    run_to_end(command.args(line.split(' ')).env("no_proxy", "*"), START_DEADLINE)
}

#[test]
fn versions_suites_and_hosts_limit_clients() -> Outcome {
    let (files, other) = (TlsFiles::new()?, TlsFiles::new()?);
    other.write_pair("", &tls::leaf(&CA, "localhost", &["other.test"]))?;
    let program = quorate().with_tls(&files).with(&[
        "--tls-max-version=TLS1.2",
        "--cipher-suites=TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384",
        "--client-cert-allowed-hostname=localhost",
    ]);
    let mut server = Server::spawn(&program, Ports::free()?)?;
    server.wait_log("ready to serve", START_DEADLINE)?;
    let url = server.url();
    let put = format!("--endpoints {url} --dial-timeout 60s --command-timeout 60s put k v");
    assert_eq!(run("etcdctl", &files, &put)?.text, "OK\n");
    for (files, option, is_served) in [
        (&files, "--http1.1", true),
        (&files, "--http2", true),
        (&files, "--tlsv1.3", false),
        (&files, "--ciphers ECDHE-ECDSA-AES128-GCM-SHA256", false),
        (&other, "--http2", false),
    ] {
        let text = run("curl", files, &format!("-sS {option} {url}/version"))?.text;
        assert!(text.contains(if is_served { "etcdserver" } else { "alert" }), "{option}: {text}");
    }
    let plaintext = run("curl", &files, &format!("-sS http://{}/health", server.address()))?;
    assert!(plaintext.text.contains("use https://"), "{plaintext:?}");
    Ok(())
}

#[test]
fn starting_member_answers_probes_but_no_rpc() -> Outcome {
    let (files, ports) = (TlsFiles::new()?, Ports::free()?);
    let join_itself = format!("--join={}", ports.peer_url());
    let mut server = Server::spawn(&quorate().with_tls(&files).with(&[&join_itself]), ports)?;
    server.wait_log("waiting for a cluster", START_DEADLINE)?;
    let url = server.url();
    let probe =
        run("curl", &files, &format!("-sSf -o /dev/null -w %{{http_version}} {url}/livez"))?;
    assert_eq!((probe.code, &*probe.text), (Some(0), "2"));
    let rpc = run("curl", &files, &format!("--max-time 1 -X POST {url}/etcdserverpb.KV/Range"))?;
    assert_eq!(rpc.code, Some(CURL_TIMED_OUT), "{rpc:?}");
    Ok(())
}
