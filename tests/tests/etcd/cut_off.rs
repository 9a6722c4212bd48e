//! etcd's Go client, as `etcdctl`, repeats the calls that a cut-off member refuses. No API documents that.

use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::ensure;
use quorate_harness::process::cluster::Cluster;
use quorate_harness::process::{Server, locate, run_to_end};

use super::{Outcome, quorate};

const DEADLINE: Duration = Duration::from_secs(120);
const POLL: Duration = Duration::from_millis(50);

fn etcdctl(urls: &[String], words: &[&str]) -> anyhow::Result<String> {
    let mut command = Command::new(locate::required("etcdctl")?);
    command.arg(format!("--endpoints={}", urls.join(","))).arg("--command-timeout=100s");
    let ended = run_to_end(command.args(words), DEADLINE)?;
    ensure!(ended.code == Some(0), "etcdctl {words:?} failed: {}", ended.text);
    Ok(ended.text)
}

fn calls(server: &Server, method: &str) -> f64 {
    let series = format!("grpc_server_started_total{{grpc_method=\"{method}\"");
    server.metric(&series).unwrap_or(0.0)
}

fn with_cut_off_follower() -> anyhow::Result<(Cluster, usize)> {
    let mut cluster = Cluster::start(&quorate(), 3)?;
    let follower = cluster.others(cluster.leader()?)[0];
    cluster.links().isolate(follower);
    cluster.wait_log(follower, "this member is cut off")?;
    Ok((cluster, follower))
}

#[test]
fn client_repeats_refused_calls_at_another_member() -> Outcome {
    let (cluster, follower) = with_cut_off_follower()?;
    let urls = cluster.urls();
    let granted = etcdctl(&urls, &["lease", "grant", "600"])?;
    let lease = granted.split(' ').rev().nth(3).unwrap_or_default();
    let began = Instant::now();
    for (method, words) in [
        ("Put", &["put", "k", "v"][..]),
        ("Range", &["get", "k"]),
        ("MemberList", &["member", "list"]),
        ("Alarm", &["alarm", "list"]),
        ("AuthStatus", &["auth", "status"]),
        ("LeaseKeepAlive", &["lease", "keep-alive", "--once", lease]),
    ] {
        // The client begins at any member.
        while calls(&cluster[follower], method) == 0.0 {
            ensure!(began.elapsed() < DEADLINE, "no {method} reached the cut-off member");
            etcdctl(&urls, words)?;
        }
    }
    // gRPC repeats a refused stream once. A new client may choose the same member again, while its connections open.
    loop {
        ensure!(began.elapsed() < DEADLINE, "no RangeStream was repeated at another member");
        let before = calls(&cluster[follower], "RangeStream");
        let outcome = etcdctl(&urls, &["get", "k", "--stream"]);
        let refusals = calls(&cluster[follower], "RangeStream") - before;
        ensure!(outcome.is_ok() == (refusals < 2.0), "after {refusals} refusals: {outcome:?}");
        if refusals == 1.0 {
            break;
        }
    }
    // Each put has reached one of the other members once.
    let puts: f64 = cluster.others(follower).iter().map(|at| calls(&cluster[*at], "Put")).sum();
    let fields = etcdctl(&urls, &["get", "k", "-w", "fields"])?;
    ensure!(fields.contains(&format!("\"Version\" : {puts}\n")), "{puts} puts: {fields}");
    Ok(())
}

#[test]
fn client_of_one_endpoint_outlasts_the_cut() -> Outcome {
    let (cluster, follower) = with_cut_off_follower()?;
    let urls = [cluster[follower].url()];
    let client = std::thread::spawn(move || etcdctl(&urls, &["put", "k", "v", "--prev-kv"]));
    while calls(&cluster[follower], "Put") < 9.0 && !client.is_finished() {
        std::thread::sleep(POLL);
    }
    cluster.links().heal();
    let printed = client.join().expect("the client does not panic")?;
    ensure!(printed.lines().any(|line| line == "OK") && !printed.contains("\nk\n"), "{printed}");
    Ok(())
}
