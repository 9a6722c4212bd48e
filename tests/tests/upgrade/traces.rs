//! The hints for traces travel beside the Raft messages, where the last release may ignore them.

use anyhow::ensure;
use quorate_harness::collector::{Collector, attribute};
use quorate_harness::login::Login;
use quorate_harness::process::START_DEADLINE;
use quorate_harness::process::cluster::Cluster;
use quorate_proto::etcdserverpb::{LeaseGrantRequest, LeaseKeepAliveRequest};

use super::{MEMBERS, Outcome, POLL, quorate, released, replace};

#[test]
fn traced_requests_work_beside_a_released_leader_and_follower() -> Outcome {
    let collector = Collector::start()?;
    let address = format!("--distributed-tracing-address={}", collector.address());
    let program = quorate().patient().with(&["--enable-distributed-tracing", &address]);
    let mut cluster = Cluster::start_direct(&program, MEMBERS)?;
    replace(&mut cluster, 0, &released()?)?;
    cluster.wait_connected()?;
    let mut client = Login::anonymous(&cluster[1].url())?;
    client.send("Lease/LeaseGrant", LeaseGrantRequest { id: 7, ttl: 600 })?;

    // A leader of such a release may end the trace. A follower hides only itself.
    for (leader, expected) in [(0, &["m1"][..]), (2, &["m1", "m2"])] {
        cluster.move_leader(leader)?;
        let trace_id = client.begin_trace();
        client.put("key", "value")?;
        client.send("Lease/LeaseKeepAlive", LeaseKeepAliveRequest { id: 7 })?;
        let began = std::time::Instant::now();
        let has_sync = |member: &&str| {
            let spans = collector.trace(trace_id);
            spans.iter().any(|span| span.name == "sync" && attribute(span, "member") == *member)
        };
        while !expected.iter().all(has_sync) {
            ensure!(began.elapsed() < START_DEADLINE, "{:?}", collector.trace(trace_id));
            std::thread::sleep(POLL);
        }
    }
    ensure!(!cluster[0].log().contains("refused a message"), "{}", cluster[0].log());
    Ok(())
}
