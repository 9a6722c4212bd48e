//! `quorate ctl` finds a member, logs in, and outlives outages. The target `etcd` compares it with `etcdctl`.

use std::io::Read as _;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use anyhow::{Context as _, ensure};
use quorate_harness::conformance::users::TlsPort;
use quorate_harness::process::cluster::Cluster;
use quorate_harness::process::{START_DEADLINE, Server, run_to_end, tls};
use quorate_harness::tool::{COMMAND_DEADLINE, Tool};

use crate::{Outcome, on_both, quorate};

#[test]
fn ctl_names_endpoint_that_failed() -> Outcome {
    let server = Server::start(&quorate())?;
    let dead = "127.0.0.1:1";
    let tool = |endpoints| Tool { path: quorate_path(), endpoints };
    let both = tool(format!("{dead},{}", server.url()));
    ensure!(both.run(&["ctl", "put", "a", "1"], "")?.out == "OK\n", "the second endpoint serves");
    let refused = both.run(&["ctl", "put", "a", "--lease=12", "x"], "")?;
    let reason = format!("{} refused the put: etcdserver: requested lease not found", server.url());
    ensure!(refused.errors.contains(&reason), "{refused:?}");
    let peer = tool(server.peer_url()).run(&["ctl", "put", "a", "1"], "")?;
    ensure!(peer.errors.contains("this port is for other members"), "{peer:?}");
    let down = tool(dead.into()).run(&["ctl", "get", "a", "--command-timeout=3s"], "")?;
    ensure!(down.code == Some(1), "{down:?}");
    ensure!(down.errors.contains("127.0.0.1:1: Connection refused"), "{down:?}");
    Ok(())
}

/// The time limit of commands does not apply to a command that waits for other clients.
#[test]
fn waiting_commands_outlive_outages() -> Outcome {
    let mut server = Server::start(&quorate())?;
    let tool = Tool { path: quorate_path(), endpoints: format!("127.0.0.1:1,{}", server.url()) };
    let run = |words: &[&str]| tool.run(&[&["ctl"], words].concat(), "").map(|ended| ended.out);
    // The locks of earlier clients.
    run(&["put", "l/0", ""])?;
    run(&["put", "e/0", "other"])?;
    server.kill()?;
    std::thread::scope(|scope| -> Outcome {
        let commands: [(&[&str], &str); 4] = [
            (&["lock", "l", "--ttl=60"], "l/"),
            (&["elect", "e", "me"], "me\n"),
            (&["elect", "-l", "e"], "me\n"),
            (&["watch", "k", "--rev=1"], "last\n"),
        ];
        let waiting = commands.map(|(words, last)| {
            let words = [&["ctl"], words, &["--command-timeout=1ms"]].concat();
            let tool = &tool;
            scope.spawn(move || tool.run_until(&words, "", last))
        });
        server.restart()?;
        let queued = |queue| {
            anyhow::Ok(run(&["get", "--prefix", "--keys-only", queue])?.lines().count() == 4)
        };
        let deadline = Instant::now() + COMMAND_DEADLINE;
        while !queued("l/")? || !queued("e/")? {
            ensure!(Instant::now() < deadline, "a command does not wait");
        }
        server.kill()?;
        server.restart()?;
        run(&["del", "l/0"])?;
        run(&["del", "e/0"])?;
        run(&["put", "k", "last"])?;
        for (command, ended) in commands.iter().zip(waiting) {
            let ended = ended.join().expect("the command does not panic")?;
            ensure!(ended.out.contains(command.1), "{command:?}: {ended:?}");
        }
        Ok(())
    })
}

/// A member that is still starting takes connections, but answers nothing.
#[test]
fn silent_endpoint_is_left_for_next() -> Outcome {
    let server = Server::start(&quorate())?;
    let silent = std::net::TcpListener::bind("127.0.0.1:0")?;
    let endpoints = format!("{},{}", silent.local_addr()?, server.url());
    let ctl = Tool { path: quorate_path(), endpoints };
    // The dial timeout applies to the healthy endpoint too, so a busy machine needs several rounds.
    let words = ["ctl", "put", "k", "v", "--dial-timeout=500ms", "--command-timeout=60s"];
    let ended = ctl.run(&words, "")?;
    ensure!(ended.code == Some(0), "{ended:?}");
    Ok(())
}

fn quorate_path() -> PathBuf {
    quorate().path
}

#[test]
fn watch_survives_end_of_its_member() -> Outcome {
    let mut cluster = Cluster::start(&quorate(), 3)?;
    let urls = cluster.urls();
    let mut watch = Command::new(quorate_path())
        .args(["ctl", "watch", "k"])
        .env("ETCDCTL_ENDPOINTS", urls.join(","))
        .stdout(Stdio::piped())
        .spawn()?;
    let mut out = watch.stdout.take().context("standard output is a pipe")?;
    let mut read = |expected: &str| -> Outcome {
        let mut bytes = vec![0; expected.len()];
        out.read_exact(&mut bytes)?;
        ensure!(bytes == expected.as_bytes(), "{}", String::from_utf8_lossy(&bytes));
        Ok(())
    };
    let writer = Tool { path: quorate_path(), endpoints: urls[1..].join(",") };
    // The watch begins at an unknown time, so the first write is repeated until it shows.
    let seen = AtomicBool::new(false);
    let first = std::thread::scope(|scope| {
        let writes = scope.spawn(|| -> anyhow::Result<usize> {
            let mut writes = 0;
            while !seen.load(Ordering::Acquire) {
                writer.run(&["ctl", "put", "k", "1"], "")?;
                writes += 1;
            }
            Ok(writes)
        });
        let result = read("PUT\nk\n1\n");
        seen.store(true, Ordering::Release);
        writes.join().expect("the writer does not panic").and(result)
    });
    first?;
    cluster.kill(0)?;
    // An election of several rounds outlasts a command. The loop below would then wait for ever.
    let deadline = Instant::now() + COMMAND_DEADLINE;
    while writer.run(&["ctl", "put", "k", "2"], "")?.code != Some(0) {
        ensure!(Instant::now() < deadline, "the other members take no write");
    }
    loop {
        let mut event = [0; 8];
        out.read_exact(&mut event)?;
        match &event {
            b"PUT\nk\n1\n" => {}
            b"PUT\nk\n2\n" => break,
            _ => anyhow::bail!("{}", String::from_utf8_lossy(&event)),
        }
    }
    watch.kill()?;
    watch.wait()?;
    Ok(())
}

/// Runs `quorate` in the folder of a server, and expects an exit code and a text. The line may begin with variables.
fn expect(server: &Server, line: &str, code: i32, text: &str) -> Outcome {
    let words: Vec<&str> = line.split(' ').collect();
    let variables: Vec<_> = words.iter().map_while(|word| word.split_once('=')).collect();
    let mut command = Command::new(quorate_path());
    command.current_dir(server.folder()).args(&words[variables.len()..]).envs(variables);
    // Other commands may have to reach their time limit.
    if code == 0 {
        command.envs([("ETCDCTL_COMMAND_TIMEOUT", "50s"), ("ETCDCTL_DIAL_TIMEOUT", "50s")]);
    }
    let ended = run_to_end(&mut command, COMMAND_DEADLINE)?;
    ensure!(ended.code == Some(code) && ended.text.contains(text), "{line}: {ended:?}");
    Ok(())
}

#[test]
fn commands_use_certificates_and_explain_mistakes() -> Outcome {
    on_both(&[], |server| {
        let (port, flags) = TlsPort::prepare(server)?;
        server.kill()?;
        server.respawn_with(&flags.iter().map(String::as_str).collect::<Vec<_>>())?;
        server.wait_healthy(START_DEADLINE)?;
        let own = tls::leaf(&tls::CA, "root", &[]);
        let pems = [tls::CA.cert_pem.clone(), own.cert_pem, own.key_pem, tls::new_ca().cert_pem];
        for (name, pem) in ["ca.crt", "tls.crt", "tls.key", "other.crt"].into_iter().zip(pems) {
            std::fs::write(server.folder().join(name), pem)?;
        }
        let (secure, plain) = (port.url.trim_start_matches("https://"), server.address());
        let cases = [
            ("ctl put a 1 TLS --cacert=ca.crt --cert=tls.crt --key=tls.key", 0, "OK"),
            ("DEFAULTS ctl put a 1 TLS --cacert=other.crt --insecure-skip-tls-verify", 0, "OK"),
            ("DEFAULTS ctl put a 1 --endpoints=http://PLAIN", 0, "OK"),
            ("DEFAULTS ctl snapshot save 1.db TLS", 0, "saved"),
            ("DEFAULTS snapshot save 2.db TLS", 0, "Saved"),
            ("ctl get a TLS --cacert=missing.crt", 128, "missing.crt"),
            ("ctl get a TLS --cert=tls.crt", 128, "--key"),
            ("ctl get a TLS --cacert=ca.crt", 1, "requires a client certificate"),
            ("DEFAULTS ETCDCTL_CACERT=other.crt snapshot save 3.db TLS", 1, "CA file"),
            ("DEFAULTS snapshot save 3.db --endpoints=PLAIN", 1, "TLS"),
            ("snapshot save 3.db TLS", 1, "TLS"),
        ];
        cases.into_iter().try_for_each(|(line, code, text)| {
            let line = line
                .replace("DEFAULTS", "QUORATE_CLIENT_DIR=.")
                .replace("TLS", &format!("--endpoints={secure}"))
                .replace("PLAIN", &plain.to_string());
            expect(server, &line, code, text)
        })
    })
}

#[test]
fn commands_log_in_again_after_refusal() -> Outcome {
    on_both(&["--bcrypt-cost=4"], |server| {
        let run = |user: &str, line: &str, code, text| {
            let variables = format!("ETCDCTL_ENDPOINTS={} ETCDCTL_USER={user}", server.url());
            expect(server, &format!("{variables} {line}"), code, text)
        };
        run("", "ctl user add root:pw", 0, "created")?;
        run("", "ctl user add amy:pw", 0, "created")?;
        // The lock is taken without a token, and its release needs a token.
        let enable = format!("ctl lock l --debug -- {} ctl auth enable", quorate_path().display());
        run("root:pw", &enable, 0, "logging in again: etcdserver: user name is empty")?;
        // Setting the password ends the token that took the lock.
        let script = "echo pw | \"$1\" ctl user passwd root --interactive=false";
        std::fs::write(server.folder().join("passwd"), script)?;
        let passwd = format!("ctl lock l --debug -- sh passwd {}", quorate_path().display());
        run("root:pw", &passwd, 0, "logging in again: etcdserver: invalid auth token")?;
        run("root:pw", "ctl lease list", 0, "found 0 leases")?;
        run("amy:pw", "ctl endpoint health", 0, "is healthy")?;
        run("amy:pw", "ctl elect --listen e", 1, "permission denied")?;
        run("amy:pw", "snapshot save 1.db", 1, "permission denied")?;
        run("root:pw", "snapshot save 1.db", 0, "Saved")
    })
}

#[test]
fn empty_or_cut_password_is_refused() -> Outcome {
    let server = Server::start(&quorate())?;
    let tool = Tool { path: quorate_path(), endpoints: server.url() };
    let user = |words: &[&str], input| tool.run(&[&["ctl", "user"], words].concat(), input);
    ensure!(user(&["add", "amy", "--interactive=false"], "pw\n")?.code == Some(0));
    for (input, reason) in [("\n", "is empty"), ("two words\n", "has a space")] {
        for words in
            [["add", "bob", "--interactive=false"], ["passwd", "amy", "--interactive=false"]]
        {
            let ended = user(&words, input)?;
            ensure!(ended.code == Some(128) && ended.errors.contains(reason), "{ended:?}");
        }
    }
    ensure!(user(&["add", "bob:"], "")?.code == Some(128));
    ensure!(user(&["list"], "")?.out == "amy\n");
    // The remedy for a password with a space.
    ensure!(user(&["passwd", "amy"], "two words\ntwo words\n")?.code == Some(0));
    Ok(())
}

/// A `get` without a key dials no endpoint, so a missing refusal cannot reach a store at the default address.
#[test]
fn misspelled_endpoints_variable_is_refused() -> Outcome {
    let server = Server::start(&quorate())?;
    let url = server.url();
    for name in ["ETCDCTL_ENDPOINT", "ETCDCTL_ENPOINTS"] {
        expect(&server, &format!("{name}={url} ctl get"), 128, "to ETCDCTL_ENDPOINTS")?;
        expect(&server, &format!("{name}={url} ctl version"), 0, "API version")?;
        expect(&server, &format!("{name}={url} ctl put a 1 --endpoints={url}"), 0, "OK")?;
        expect(&server, &format!("{name}={url} ETCDCTL_ENDPOINTS={url} ctl put a 1"), 0, "OK")?;
    }
    Ok(())
}

#[test]
fn get_prints_yaml_and_hides_secrets() -> Outcome {
    let server = Server::start(&quorate())?;
    let client = quorate_harness::blocking::Client::open(&server.url())?;
    client.put("a b", include_bytes!("../../../../server/src/yaml/samples/secret").to_vec())?;
    client.put("plain", b"\x1b\n".to_vec())?;
    let tool = Tool { path: quorate().path, endpoints: server.url() };
    let get = |flags: &[&str]| tool.run(&[&["ctl", "get", "--prefix", ""], flags].concat(), "");

    let hidden = get(&["--yaml"])?;
    let start = "# \"a b\"\napiVersion: v1\ndata:\n  password: (hidden)\n";
    let end = "type: Opaque\n---\n# plain\n\"\\x1b\\n\"\n";
    ensure!(hidden.out.starts_with(start) && hidden.out.ends_with(end), "{hidden:?}");
    ensure!(!hidden.out.contains("sample-password") && hidden.errors.contains("--show-secrets"));
    ensure!(get(&["--yaml", "--show-secrets"])?.out.contains("password: c2FtcGxlLXBhc3N3b3Jk"));
    for flags in [&["--yaml", "-wjson"][..], &["--show-secrets"]] {
        ensure!(get(flags)?.code == Some(128), "{flags:?}");
    }
    Ok(())
}
