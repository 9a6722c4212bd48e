//! `quorate certs`, and TLS flags that are refused.

use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Command;

use quorate_harness::process::{Ended, Ports, Server, run_to_end, tls};
use quorate_transport::Certificate;
use quorate_transport::issue::{self, Leaf, Usage, Validity};

use super::{DEADLINE, Outcome, READY, quorate};

fn run(directory: &Path, line: &str) -> anyhow::Result<Ended> {
    run_to_end(Command::new(quorate().path).current_dir(directory).args(line.split(' ')), DEADLINE)
}

#[test]
fn certs_renews_under_the_same_cas() -> Outcome {
    let directory = tempfile::tempdir()?;
    let path = |name: &str| directory.path().join("certs").join(name);
    let read = |name| anyhow::Ok(Certificate::parse_pem(&std::fs::read(path(name))?)?.remove(0));
    let certs = |line: &str| run(directory.path(), &format!("certs {line}"));
    assert!(certs("--member a=ok,https://a:1")?.text.contains("no DNS name or IP address"));
    assert!(certs("--client ../a")?.text.contains("without slashes"));
    assert!(!path("").exists(), "a failed run writes nothing");

    let line = "--member a=10.0.0.1,a.test --client root";
    assert_eq!(certs(line)?.code, Some(0));
    let (ca, peer_ca, first) = (read("ca.crt")?, read("peer-ca.crt")?, read("a-server.crt")?);
    assert_eq!(certs(line)?.code, Some(0));
    let (server, peer, root) =
        (read("a-server.crt")?, read("a-peer.crt")?, read("root-client.crt")?);
    assert!(server != first && server.is_signed_by(&ca) && server.is_valid_for("localhost"));
    assert!(peer.is_signed_by(&peer_ca) && peer.names == ["10.0.0.1", "a.test"]);
    assert!(root.is_signed_by(&ca) && !root.is_signed_by(&peer_ca) && root.common_name == "root");
    assert_eq!(path("ca.key").metadata()?.permissions().mode() & 0o777, 0o600);

    std::fs::remove_file(path("ca.key"))?;
    assert!(certs(line)?.text.contains("ca.key is missing"));
    assert_eq!(read("ca.crt")?, ca);
    Ok(())
}

#[test]
fn certs_makes_no_ca_below_another_unless_asked() -> Outcome {
    let directory = tempfile::tempdir()?;
    let inside = directory.path().join("certs");
    let certs = |cwd: &Path, line: &str| {
        let mut command = Command::new(quorate().path);
        let output = command.current_dir(cwd).arg("certs").args(line.split(' ')).output()?;
        let printed = String::from_utf8(output.stdout)?;
        assert!(printed.lines().all(|line| line.starts_with("wrote ")), "{printed}");
        anyhow::Ok((output.status.success(), String::from_utf8(output.stderr)?))
    };
    let (_, notices) = certs(directory.path(), "--client root")?;
    assert!(notices.starts_with("made a new CA, certs/ca.crt;"), "{notices}");
    let (_, notices) = certs(directory.path(), "--member a=10.0.0.1")?;
    assert!(notices.starts_with("kept the CA certs/ca.crt\nmade a new CA, certs/peer-ca.crt;"));

    for line in ["--client root", "--member a=10.0.0.1"] {
        let (is_done, error) = certs(&inside, line)?;
        assert!(!is_done && error.contains("`--dir .`"), "{error}");
        assert!(!inside.join("certs").exists());
    }
    let renewed = certs(&inside, "--member a=10.0.0.1 --dir .")?;
    assert_eq!(renewed, (true, "kept the CA ./ca.crt\nkept the CA ./peer-ca.crt\n".to_owned()));

    // A member's host has the CAs without their keys.
    for key in ["ca.key", "peer-ca.key"] {
        std::fs::remove_file(inside.join(key))?;
    }
    assert!(!certs(&inside, "--client root")?.0);
    assert!(certs(&inside, "--client root --dir certs")?.0);
    assert!(certs(&inside, "--client root")?.0);
    assert!(!certs(&inside, "--member a=10.0.0.1")?.0, "the peers would get a new CA");
    Ok(())
}

#[test]
fn server_certificate_fails_only_when_asked_for() -> Outcome {
    let directory = tempfile::tempdir()?;
    let ca = tls::new_ca();
    let names = vec!["127.0.0.1".to_owned()];
    let leaf =
        Leaf { common_name: "m".into(), names, usage: Usage::Server, validity: Validity::days(1) };
    let own = issue::leaf(&ca, &leaf)?;
    for (name, text) in [("ca", &ca.cert_pem), ("cert", &own.cert_pem), ("key", &own.key_pem)] {
        std::fs::write(directory.path().join(name), text)?;
    }
    let path = |name| directory.path().join(name).display().to_string();
    let asks = format!("--trusted-ca-file={}", path("ca"));
    let fault = "cert: the certificate lacks the extended key usage";
    let served = [("ctl put a 1", 0, "OK"), ("snapshot save a.db", 0, "Saved")];
    // Both commands would otherwise retry for ever.
    let refused = [("ctl watch a", 128, fault), ("snapshot follow archive", 1, fault)];
    for (flag, commands) in [("--name=default", served), (&asks, refused)] {
        let ports = Ports::free()?;
        let url = ports.client_url().replace("http:", "https:");
        let flags = [
            format!("--cert-file={}", path("cert")),
            format!("--key-file={}", path("key")),
            format!("--listen-client-urls={url}"),
            format!("--advertise-client-urls={url}"),
        ];
        let program = quorate().with(&flags.each_ref().map(String::as_str)).with(&[flag]);
        let mut server = Server::spawn(&program, ports)?;
        server.wait_log(READY, DEADLINE)?;
        let login = format!("--endpoints={url} --cacert=ca --cert=cert --key=key");
        for (command, code, expected) in commands {
            let ended = run(directory.path(), &format!("{command} {login}"))?;
            assert!(
                ended.code == Some(code) && ended.text.contains(expected),
                "{command}: {}",
                ended.text
            );
        }
    }
    Ok(())
}

#[test]
fn flags_that_cannot_protect_are_refused() -> Outcome {
    let directory = tempfile::tempdir()?;
    let peer = "--listen-peer-urls=https://127.0.0.1:0 --peer-cert-file=c --peer-key-file=k";
    for (line, expected) in [
        (
            "--cert-file=c --key-file=k --trusted-ca-file=ca",
            "needs an https:// URL in --listen-client-urls",
        ),
        ("--listen-metrics-urls=https://127.0.0.1:0", "needs --cert-file and --key-file"),
        (
            "--listen-metrics-urls=https://127.0.0.1:0 --auto-tls --client-cert-auth",
            "--client-cert-auth needs --trusted-ca-file",
        ),
        ("PEER --peer-auto-tls", "cannot read c: No such file"),
        (
            "--listen-peer-urls=https://127.0.0.1:0 --peer-auto-tls --peer-trusted-ca-file=ca",
            "needs --peer-cert-file",
        ),
        ("PEER --peer-crl-file=crl", "needs --peer-trusted-ca-file"),
        ("PEER --peer-trusted-ca-file=ca --peer-cert-allowed-cn=,", "at least one name"),
        ("PEER --tls-min-version=TLS1.3 --tls-max-version=TLS1.2", "is above"),
        ("PEER --peer-trusted-ca-file=ca", "cannot read ca: No such file"),
        (
            "PEER --listen-metrics-urls=https://127.0.0.1:0 --cert-file=x --key-file=y",
            "cannot read k",
        ),
    ] {
        let Ended { code, text } = run(directory.path(), &line.replace("PEER", peer))?;
        assert!(code == Some(1) && text.contains(expected), "{line}: {code:?} {text}");
    }
    Ok(())
}
