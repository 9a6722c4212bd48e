//! For each injected cause of a slow request, the log line or the trace names that cause.
//!
//! A busy machine can make any stage slow. So each test repeats its request until a line names the expected stage.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use opentelemetry_proto::tonic::trace::v1::Span;
use quorate_harness::collector::{Collector, attribute};
use quorate_harness::login::Login;
use quorate_harness::process::cluster::Cluster;
use quorate_harness::process::shape::Shape;
use quorate_harness::process::{Program, Server};
use quorate_harness::wait::until;
use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::kv_client::KvClient;
use serde_json::Value;

use super::traces::tracing_to;
use crate::limits::quotas::limited;
use crate::{Outcome, quorate, runtime};

const SYNC_DELAY: Duration = Duration::from_millis(200);
const ROUND_TRIP: Duration = Duration::from_millis(150);

fn start(program: Program) -> anyhow::Result<Cluster> {
    Cluster::start(&program.with(&["--warning-unary-request-duration=100ms"]), 3)
}

/// Returns whether a member has logged a slow request whose longest stage is `stage`, and whose stages cover 90 % of
/// its time. Fails if the stages of any line overlap.
fn has_blamed(server: &Server, method: &str, stage: &str) -> anyhow::Result<bool> {
    let log = server.log();
    let lines = log.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
    let mut is_found = false;
    for line in lines.filter(|line| line["message"] == "slow request" && line["method"] == method) {
        let time_ms = |word: &str| word.split_once('=')?.1.strip_suffix("ms")?.parse::<f64>().ok();
        let words = line["stages"].as_str().context("the line has stages")?.split(' ');
        let covered_ms: f64 = words.filter_map(time_ms).sum();
        let elapsed_ms = line["elapsed_us"].as_f64().context("the line has a total")? / 1000.0;
        ensure!(covered_ms <= elapsed_ms * 1.01, "{line}");
        is_found |= line["longest_stage"] == stage && covered_ms >= elapsed_ms * 0.9;
    }
    Ok(is_found)
}

fn repeat_until_blamed(
    server: &Server,
    (method, stage): (&str, &str),
    mut request: impl FnMut() -> Outcome,
) -> Outcome {
    let blamed = until(&format!("{method} blames {stage}"), || {
        request()?;
        has_blamed(server, method, stage)
    });
    blamed.with_context(|| server.log())
}

/// Returns an attribute of each span of this name that took at least `time`.
fn slow_spans(spans: &[Span], name: &str, time: Duration, key: &str) -> BTreeSet<String> {
    let took =
        |span: &Span| Duration::from_nanos(span.end_time_unix_nano - span.start_time_unix_nano);
    let slow = spans.iter().filter(|span| span.name == name && took(span) >= time);
    slow.map(|span| attribute(span, key)).collect()
}

/// Sends traced puts until the trace of one of them `shows` the cause.
fn repeat_until_traced(
    client: &mut Login,
    collector: &Collector,
    shows: impl Fn(&[Span]) -> bool,
) -> Outcome {
    let mut trace_ids = Vec::new();
    until("a trace shows the cause", || {
        trace_ids.push(client.begin_trace());
        client.put("key", "value")?;
        Ok(trace_ids.iter().any(|trace_id| shows(&collector.trace(*trace_id))))
    })
}

fn names(members: &[usize]) -> BTreeSet<String> {
    members.iter().map(|member| format!("m{member}")).collect()
}

#[test]
fn slow_disks_are_sync_on_their_members_and_replication_elsewhere() -> Outcome {
    let collector = Collector::start()?;
    let cluster = start(tracing_to(&collector))?;
    let leader = cluster.leader()?;
    let slow = cluster.others(leader);
    let _disks = [cluster[slow[0]].slow_disk(SYNC_DELAY)?, cluster[slow[1]].slow_disk(SYNC_DELAY)?];
    for (member, stage) in [(slow[0], "sync"), (leader, "replication")] {
        let client = Login::anonymous(&cluster[member].url())?;
        repeat_until_blamed(&cluster[member], ("Put", stage), || client.put("key", "value"))?;
    }
    repeat_until_traced(&mut Login::anonymous(&cluster[leader].url())?, &collector, |spans| {
        slow_spans(spans, "sync", SYNC_DELAY, "member") == names(&slow)
    })
}

#[test]
fn slow_link_is_replication_for_writes_reads_and_renewals() -> Outcome {
    let collector = Collector::start()?;
    let cluster = start(tracing_to(&collector))?;
    cluster.links().shape(Shape { round_trip: ROUND_TRIP, bits_per_second: None });
    let leader = cluster.leader()?;
    let followers = cluster.others(leader);
    Login::anonymous(&cluster[leader].url())?
        .send("Lease/LeaseGrant", pb::LeaseGrantRequest { id: 7, ttl: 600 })?;
    for server in [&cluster[leader], &cluster[followers[0]]] {
        let client = Login::anonymous(&server.url())?;
        repeat_until_blamed(server, ("Put", "replication"), || client.put("key", "value"))?;
        let range = pb::RangeRequest { key: "key".into(), ..Default::default() };
        repeat_until_blamed(server, ("Range", "replication"), || {
            client.send("KV/Range", range.clone())
        })?;
        repeat_until_blamed(server, ("LeaseKeepAlive", "replication"), || {
            client.send("Lease/LeaseKeepAlive", pb::LeaseKeepAliveRequest { id: 7 })
        })?;
    }
    repeat_until_traced(&mut Login::anonymous(&cluster[leader].url())?, &collector, |spans| {
        slow_spans(spans, "round trip", ROUND_TRIP, "peer") == names(&followers)
    })
}

#[test]
fn rate_quota_is_quota() -> Outcome {
    let (_file, program) = limited("- {prefix: shop/, writtenBytesPerSecond: 20000}")?;
    let cluster = start(program.patient())?;
    let client = Login::anonymous(&cluster[0].url())?;
    repeat_until_blamed(&cluster[0], ("Put", "quota"), || client.put("shop/a", &"v".repeat(20_000)))
}

#[test]
fn election_is_leader_even_while_the_frozen_leader_is_still_trusted() -> Outcome {
    let cluster = start(quorate())?;
    until("a put blames the leader", || {
        let leader = cluster.leader()?;
        let follower = &cluster[cluster.others(leader)[0]];
        let client = Login::anonymous(&follower.url())?;
        cluster[leader].pause()?;
        let written = client.put("key", "value");
        cluster[leader].resume()?;
        written?;
        // The line may come later than the response. The next attempt then finds it, on whichever member.
        let mut findings = (0..3).map(|member| has_blamed(&cluster[member], "Put", "leader"));
        findings.try_fold(false, |has_any, has| Ok(has_any | has?))
    })
}

#[test]
fn slow_reader_of_a_large_list_is_response() -> Outcome {
    let cluster = start(quorate().patient())?;
    let writer = Login::anonymous(&cluster[0].url())?;
    let value = "v".repeat(256 << 10);
    (0..64).try_for_each(|key| writer.put(&format!("list/{key}"), &value))?;
    let list =
        pb::RangeRequest { key: "list/".into(), range_end: "list0".into(), ..Default::default() };

    // The list takes over a second on this link, and exceeds the buffers of the sockets and of HTTP/2.
    let runtime = runtime()?;
    let link = Shape { round_trip: Duration::ZERO, bits_per_second: Some(100_000_000) };
    let url = runtime.block_on(link.lead_all_to(cluster[0].address()))?;
    let channel = runtime.block_on(quorate_harness::load::connect(&url))?;
    let mut reader = KvClient::new(channel).max_decoding_message_size(usize::MAX);
    repeat_until_blamed(&cluster[0], ("Range", "response"), || {
        Ok(runtime.block_on(reader.range(list.clone())).map(drop)?)
    })?;
    repeat_until_blamed(&cluster[0], ("RangeStream", "response"), || {
        runtime.block_on(async {
            let mut messages = reader.range_stream(list.clone()).await?.into_inner();
            while messages.message().await?.is_some() {}
            Ok(())
        })
    })
}
