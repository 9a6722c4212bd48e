//! Members that listen on loopback, each behind a proxy that ends TLS.

use quorate_harness::load::Session;
use quorate_harness::process::tls::{self, TlsFiles};
use quorate_harness::process::{Ports, Server};
use quorate_transport::{KeyFiles, PortSettings};

use super::{DEADLINE, Outcome, quorate};

/// Starts two members with these TLS flags. Their proxies require a client certificate if they have a `ca`.
fn spawn_behind_proxies(
    files: &TlsFiles,
    ca: Option<&str>,
    flags: &[&str],
) -> anyhow::Result<Vec<Server>> {
    let proxy = PortSettings {
        files: Some(KeyFiles { cert: files.path("cert-file"), key: files.path("key-file") }),
        ca: ca.map(|ca| files.path(ca)),
        ..PortSettings::default()
    };
    let ports = [Ports::free()?, Ports::free()?];
    let mut urls = Vec::new();
    for Ports { peer, .. } in ports {
        urls.push(format!("https://{}", tls::proxy(proxy.clone(), ([127, 0, 0, 1], peer).into())?));
    }
    let mut program = quorate().patient();
    program
        .flags
        .extend(flags.iter().map(|flag| format!("--{flag}={}", files.path(flag).display())));
    let spawn = |(member, ports): (usize, Ports)| {
        let program = program.clone().with(&[
            &format!("--name=m{member}"),
            &format!("--initial-advertise-peer-urls={}", urls[member]),
            &format!("--initial-cluster=m0={},m1={}", urls[0], urls[1]),
        ]);
        Server::spawn(&program, ports)
    };
    ports.into_iter().enumerate().map(spawn).collect()
}

fn assert_cluster(members: &mut [Server]) -> Outcome {
    members.iter_mut().try_for_each(|member| member.wait_healthy(DEADLINE))?;
    Session::open(&members[0].url())?.put("k".into(), "v".into())?;
    assert_eq!(Session::open(&members[1].url())?.revision()?, 2);
    Ok(())
}

#[test]
fn members_form_a_cluster_through_proxies_that_require_certificates() -> Outcome {
    let files = TlsFiles::new()?;
    let flags = ["peer-trusted-ca-file", "peer-cert-file", "peer-key-file"];
    assert_cluster(&mut spawn_behind_proxies(&files, Some("trusted-ca-file"), &flags)?)
}

#[test]
fn ca_file_alone_verifies_the_proxies_and_is_reloaded() -> Outcome {
    let files = TlsFiles::new()?;
    files.write("peer-trusted-ca-file", &tls::new_ca().cert_pem)?;
    let mut members = spawn_behind_proxies(&files, None, &["peer-trusted-ca-file"])?;
    for member in &mut members {
        member.wait_log("the server's certificate", DEADLINE)?;
        assert!(!member.log().contains("connected to a peer"), "{}", member.log());
    }
    files.write("peer-trusted-ca-file", &tls::CA.cert_pem)?;
    assert_cluster(&mut members)
}
