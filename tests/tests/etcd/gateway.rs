//! The JSON gateway as `curl` sees it, compared with that of etcd.

use std::collections::HashMap;
use std::io::{BufRead as _, BufReader};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use quorate_harness::blocking::succeed;
use quorate_harness::process::tls::{self, CA, TlsFiles};
use quorate_harness::process::{Program, START_DEADLINE, Server, locate};
use quorate_harness::wait::poll;
use serde_json::{Value, json};

use super::{Outcome, STORAGE_VERSION, etcd, on_both, quorate};

/// Fields whose values depend on ports, time or storage. The comparison sees only their JSON types.
const VARYING: &str = "cluster_id member_id memberID raft_term token hash peerURLs clientURLs dbSize dbSizeInUse \
                       raftIndex raftTerm raftAppliedIndex";
const COMPARED_HEADERS: [&str; 4] =
    ["content-type:", "location:", "www-authenticate:", "access-control-"];

/// An HTTP response, with the headers that are compared.
#[derive(Debug, PartialEq)]
struct Reply {
    status: u16,
    headers: Vec<String>,
    lines: Vec<String>,
}

struct Curl<'a> {
    server: &'a Server,
    options: Vec<String>,
}

impl<'a> Curl<'a> {
    fn new(server: &'a Server, protocol: &str, files: Option<&TlsFiles>) -> Self {
        let mut options = vec![protocol.to_owned()];
        for (flag, file) in
            [("--cacert", "trusted-ca-file"), ("--cert", "cert-file"), ("--key", "key-file")]
        {
            let path = files.map(|files| files.path(file).display().to_string());
            options.extend(path.into_iter().flat_map(|path| [flag.to_owned(), path]));
        }
        Self { server, options }
    }

    /// Returns the response up to its end, or up to `lines_max` lines of its body.
    fn send(&self, path: &str, options: &[&str], lines_max: usize) -> anyhow::Result<Reply> {
        let mut curl = Command::new(locate::required("curl")?)
            .args(["-sSNi", "--max-time", "60", "--noproxy", "*", "-H", "Expect:"])
            .args(&self.options)
            .args(options)
            .arg(self.server.url() + path)
            .stdout(Stdio::piped())
            .spawn()?;
        let out = BufReader::new(curl.stdout.take().context("standard output is a pipe")?);
        let mut lines = out.lines().map_while(Result::ok);
        let status = lines.next().and_then(|line| line.split(' ').nth(1)?.parse().ok());
        let head = lines.by_ref().take_while(|line| !line.is_empty());
        let mut headers: Vec<String> = head.map(|line| line.to_lowercase()).collect();
        headers.retain(|line| COMPARED_HEADERS.iter().any(|name| line.starts_with(name)));
        headers.sort();
        let lines = lines.by_ref().take(lines_max).collect();
        curl.kill()?;
        curl.wait()?;
        Ok(Reply { status: status.context("no response")?, headers, lines })
    }

    fn post(&self, path: &str, body: &str) -> anyhow::Result<Reply> {
        self.send(path, &["-d", body], usize::MAX)
    }

    /// etcd sets the version of its storage shortly after its start.
    fn await_storage_version(&self) -> Outcome {
        let is_in_time = poll(START_DEADLINE, Duration::from_millis(50), || {
            Ok(self.post("/v3/maintenance/status", "")?.lines.concat().contains(STORAGE_VERSION))
        })?;
        ensure!(is_in_time, "etcd has not upgraded its storage");
        Ok(())
    }
}

/// Runs one line of `gateway.txt`, and returns the part of the response that is compared.
fn run(curl: &Curl<'_>, line: &str, seen: &mut HashMap<String, Value>) -> anyhow::Result<Value> {
    let (mut lines_max, mut is_code_only, mut header) = (usize::MAX, false, String::new());
    let mut words = line.split(' ');
    let path = loop {
        match words.next().context("a line has a path")? {
            "code" => is_code_only = true,
            "token" => header = seen["token"].as_str().context("a token is text")?.to_owned(),
            word if word.starts_with("lines=") => lines_max = word["lines=".len()..].parse()?,
            path if path.starts_with('/') => break path.to_owned(),
            path => break format!("/v3/{path}"),
        }
    };
    let encode = |(at, part): (usize, &str)| match at % 2 {
        0 => part.to_owned(),
        _ => format!("\"{}\"", BASE64_STANDARD.encode(part)),
    };
    let mut body: String =
        words.collect::<Vec<_>>().join(" ").split(['<', '>']).enumerate().map(encode).collect();
    for (name, value) in &*seen {
        body = body.replace(&format!("${name}"), &value.to_string());
    }
    // curl leaves out a header without a value.
    let authorization = format!("Authorization:{header}");
    // etcd may reset a stream whose body it does not read, and curl then drops the response.
    let [flag, value] = if body.is_empty() { ["-X", "POST"] } else { ["-d", &body] };
    let options = [flag, value, "-H", &authorization];
    let Reply { status, headers, lines } = curl.send(&path, &options, lines_max)?;
    let mut messages = Vec::new();
    for line in lines {
        let mut message: Value = serde_json::from_str(&line).context(line)?;
        mask(&mut message, &path, seen);
        messages.push(if is_code_only { message["code"].take() } else { message });
    }
    Ok(json!({"status": status, "headers": headers, "messages": messages}))
}

/// Replaces the values that differ between two correct servers, and remembers all values.
fn mask(value: &mut Value, path: &str, seen: &mut HashMap<String, Value>) {
    let varies = |name: &str| match name {
        "ID" => path.contains("member"),
        "leader" => path.ends_with("status"),
        "TTL" => path.ends_with("timetolive"),
        "hash" if path.ends_with("hashkv") => false,
        _ => VARYING.split(' ').any(|varying| varying == name),
    };
    match value {
        Value::Array(items) => items.iter_mut().for_each(|item| mask(item, path, seen)),
        Value::Object(fields) => {
            for (name, field) in fields {
                seen.insert(name.clone(), field.clone());
                if varies(name) {
                    *field = json!([field.is_string(), field.is_number(), field.is_array()]);
                }
                mask(field, path, seen);
            }
        }
        _ => {}
    }
}

fn compare_script(protocol: &str, files: Option<&TlsFiles>) -> Outcome {
    let mut servers = Vec::new();
    for mut program in [etcd()?, quorate()] {
        if let Some(files) = files {
            program = program.with_tls(files);
        }
        // Only etcd allows all origins by default.
        servers.push(Server::start(&program.with(&["--bcrypt-cost=4", "--cors=*"]))?);
    }
    let [of_etcd, ours] = [0, 1].map(|at| Curl::new(&servers[at], protocol, files));
    of_etcd.await_storage_version()?;
    let (mut seen_at_etcd, mut seen, mut differences) =
        (HashMap::new(), HashMap::new(), Vec::new());
    let script = include_str!("gateway.txt").lines();
    for line in script.filter(|line| !line.is_empty() && !line.starts_with('#')) {
        let expected = run(&of_etcd, line, &mut seen_at_etcd).context(line)?;
        let found = run(&ours, line, &mut seen).context(line)?;
        if found != expected {
            differences.push(format!("{line}\n     etcd: {expected}\n  quorate: {found}"));
        }
    }
    assert!(differences.is_empty(), "{}", differences.join("\n"));
    Ok(())
}

#[test]
fn responses_equal_those_of_etcd() -> Outcome {
    compare_script("--http1.1", None)
}

#[test]
fn responses_are_equal_over_tls_and_http2() -> Outcome {
    // With users, etcd refuses a certificate that has a common name.
    let files = TlsFiles::new()?;
    files.write_pair("", &tls::leaf(&CA, "", &["127.0.0.1"]))?;
    compare_script("--http2", Some(&files))
}

#[test]
fn paths_are_cleaned_as_by_etcd() -> Outcome {
    let files = TlsFiles::new()?;
    for (protocol, files) in [("--http1.1", None), ("--http2", Some(&files))] {
        let start = |program: Program| match files {
            Some(files) => Server::start(&program.with_tls(files)),
            None => Server::start(&program),
        };
        let servers = [start(etcd()?)?, start(quorate())?];
        let [of_etcd, ours] = servers.each_ref().map(|server| Curl::new(server, protocol, files));
        for path in [
            "//v3/kv/range",
            "/v3//kv/range?a=//b",
            "/v3/./lease/leases",
            "/other/../v3/kv/range/.",
            "/v3/kv/range//",
            "/v3",
            "//v3beta/kv/range",
            "//health",
            "/..",
            "//other.test/",
        ] {
            let [expected, found] = [&of_etcd, &ours].map(|curl| {
                let mut reply = curl.send(path, &["--path-as-is", "-X", "POST"], 0)?;
                reply.headers.retain(|line| line.starts_with("location:"));
                anyhow::Ok(reply)
            });
            assert_eq!(found?, expected?, "{protocol} {path}");
        }
        let version = |curl: &Curl<'_>| curl.send("/%76ersion", &[], 1).map(|it| it.lines.concat());
        of_etcd.await_storage_version()?;
        let [expected, found] = [version(&of_etcd)?, version(&ours)?];
        assert!(found.starts_with(expected.trim_end_matches('}')), "{found} {expected}");
    }
    Ok(())
}

#[test]
fn histograms_have_the_bounds_of_etcd() -> Outcome {
    let mut bounds = Vec::new();
    for program in [etcd()?, quorate()] {
        let server = Server::start(&program.with(&["--metrics=extensive"]))?;
        let curl = Curl::new(&server, "--http1.1", None);
        curl.post("/v3/kv/put", r#"{"key":"YQ=="}"#)?;
        let bound = |line: &String| {
            let (name, labels) = line.split_once("_bucket{")?;
            let (_, bound) = labels.rsplit_once("le=\"")?;
            Some((name.to_owned(), bound.split('"').next()?.parse::<f64>().ok()?))
        };
        let lines = curl.send("/metrics", &[], usize::MAX)?.lines;
        bounds.push(lines.iter().filter_map(bound).collect::<Vec<_>>());
    }
    let is_ours = |name: &str| bounds[1].iter().any(|(ours, _)| ours == name);
    assert!(is_ours("grpc_server_handling_seconds"));
    let missing = bounds[0].iter().filter(|it| is_ours(&it.0) && !bounds[1].contains(it));
    assert_eq!(missing.collect::<Vec<_>>(), Vec::<&(String, f64)>::new());
    Ok(())
}

#[test]
fn certificate_identifies_no_json_client() -> Outcome {
    let files = TlsFiles::new()?;
    files.write_pair("", &tls::leaf(&CA, "root", &["127.0.0.1"]))?;
    // With TLS, the allow list does not apply.
    let flags = ["--bcrypt-cost=4", "--host-whitelist=other.test"];
    let server = Server::start(&quorate().with_tls(&files).with(&flags))?;
    let (curl, mut seen) = (Curl::new(&server, "--http2", Some(&files)), HashMap::new());
    for (line, is_anonymous) in [
        (r#"auth/user/add {"name":"root","password":"secret"}"#, false),
        (r#"auth/user/grant {"user":"root","role":"root"}"#, false),
        ("auth/enable", false),
        (r#"kv/put {"key":<a>}"#, true),
        (r#"lock/unlock {"key":<a>}"#, true),
        ("maintenance/snapshot", true),
        (r#"lines=1 watch {"create_request":{"key":<a>}}"#, true),
        (r#"auth/authenticate {"name":"root","password":"secret"}"#, false),
        (r#"token kv/put {"key":<a>}"#, false),
    ] {
        let reply = run(&curl, line, &mut seen)?;
        let is_refused = reply.to_string().contains("user name is empty");
        assert!(if is_anonymous { is_refused } else { reply["status"] == 200 }, "{line}: {reply}");
    }
    let mut etcdctl = Command::new(locate::required("etcdctl")?);
    etcdctl.args(&curl.options[1..]).args(["--endpoints", &server.url(), "--command-timeout=60s"]);
    assert_eq!(succeed(etcdctl.args(["put", "a", "1"]))?.trim(), "OK", "gRPC uses the certificate");
    Ok(())
}

#[test]
fn streamed_snapshot_is_a_valid_backup() -> Outcome {
    on_both(&[], |server| {
        let curl = Curl::new(server, "--http1.1", None);
        curl.post("/v3/kv/put", r#"{"key":"YQ=="}"#)?;
        let mut file = Vec::new();
        for line in curl.post("/v3/maintenance/snapshot", "")?.lines {
            let message: Value = serde_json::from_str(&line)?;
            file.extend(BASE64_STANDARD.decode(message["result"]["blob"].as_str().context(line)?)?);
        }
        let path = server.folder().join("backup");
        std::fs::write(&path, file)?;
        let mut restore = Command::new(locate::required("etcdutl")?);
        restore.args(["snapshot", "restore", "--data-dir"]).arg(server.folder().join("restored"));
        succeed(restore.arg(path)).map(drop)
    })
}

#[test]
fn origins_and_hosts_are_judged_as_by_etcd() -> Outcome {
    let restricted = ["--cors=http://app.test:8080", "--host-whitelist=127.0.0.1,db.test,::1"];
    for flags in [&["--cors=*"][..], &restricted, &["--cors=*", "--enable-grpc-gateway=false"]] {
        let servers =
            [Server::start(&etcd()?.with(flags))?, Server::start(&quorate().with(flags))?];
        for path in ["/version", "/v3/lease/leases"] {
            for options in [
                "-X POST",
                "-X GET",
                "-X OPTIONS -H Origin:http://app.test:8080",
                "-X POST -H Origin:http://app.test:8080",
                "-X GET -H Origin:http://other.test:8080",
                "-X POST -H Host:db.test",
                "-X POST -H Host:[::1]:2379",
                "-X POST -H Host:other.test:2379",
                "-X OPTIONS -H Host:other.test",
                "-X POST -H Grpc-Timeout:soon",
            ] {
                // Quorate refuses the request of a page that is not listed, where etcd only hides the response.
                let is_foreign = flags == restricted && options.contains("Origin:http://other");
                let words: Vec<&str> = options.split(' ').collect();
                let [expected, found] = servers.each_ref().map(|server| {
                    let mut reply = Curl::new(server, "--http1.1", None).send(path, &words, 0)?;
                    reply.headers.retain(|line| line.starts_with("access-control-"));
                    anyhow::Ok(reply)
                });
                let mut expected = expected?;
                if is_foreign && path.starts_with("/v3/") {
                    expected.status = 403;
                }
                assert_eq!(found?, expected, "{flags:?} {options} {path}");
            }
        }
    }
    Ok(())
}

/// A browser has checked any name against the certificate, unless the page came without TLS.
#[test]
fn own_origin_of_a_tls_port_has_any_name_but_only_https() -> Outcome {
    let files = TlsFiles::new()?;
    let server = Server::start(&quorate().with_tls(&files))?;
    for protocol in ["--http1.1", "--http2"] {
        let curl = Curl::new(&server, protocol, Some(&files));
        for (origin, status) in
            [("https://db.test", 200), ("http://db.test", 403), ("https://other.test", 403)]
        {
            let options = ["-X", "POST", "-H", "Host:db.test", "-H", &format!("Origin:{origin}")];
            let reply = curl.send("/v3/lease/leases", &options, 0)?;
            assert_eq!(reply.status, status, "{protocol} {origin}");
        }
    }
    Ok(())
}
