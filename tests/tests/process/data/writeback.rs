//! The paced writeback of background work, where the system call fails or is refused.
//!
//! `tests/hosts/disks` loses writes on a real file system, and `tests/bench/cloud` measures the effect of pacing.

use std::path::Path;
use std::time::Duration;

use anyhow::ensure;
use quorate_harness::load::{Session, noise};
use quorate_harness::login::Login;
use quorate_harness::process::{Program, Server, limits, strace};
use quorate_harness::wait::until;
use quorate_proto::etcdserverpb::{DefragmentRequest, RangeRequest};

use crate::{Outcome, quorate};

const DEADLINE: Duration = Duration::from_secs(60);
const EXIT_DISK: Option<i32> = Some(20);
const VALUE_BYTES: usize = 1_100_000;

/// Returns a member whose calls of `sync_file_range` go to `trace` with their files, and fail as `fault` says.
fn traced(trace: &Path, fault: &str) -> anyhow::Result<Program> {
    let inject = format!("--inject=sync_file_range:{fault}");
    let wrapper = strace::wrapper("sync_file_range", trace, &["-y", &inject])?;
    // With this cache, one large value causes a flush.
    let program = quorate().with(&["--quorate-cache-bytes=1048576"]);
    Ok(program.wrapped(wrapper))
}

fn put_large_value(server: &Server) -> Outcome {
    Session::open(&server.url())?.put("k".into(), noise(VALUE_BYTES).into())?;
    Ok(())
}

fn check_large_value(server: &Server) -> Outcome {
    let request = RangeRequest { key: "k".into(), ..Default::default() };
    let (reply, _) = Session::open(&server.url())?.range(request)?;
    ensure!(reply.kvs.first().is_some_and(|kv| kv.len() > VALUE_BYTES), "the value is lost");
    Ok(())
}

fn wait_for_flush(server: &mut Server) -> Outcome {
    let is_in_time = server.poll(DEADLINE, Duration::from_millis(10), |server| {
        Ok(server.metric("quorate_state_store_flush_duration_seconds_count")? != 0.0)
    })?;
    ensure!(is_in_time, "no flush has ended");
    Ok(())
}

/// Linux reports a lost write only once. A network file system may report it with the error of a refused call.
#[test]
fn failed_writeback_ends_member() -> Outcome {
    for (fault, reason) in
        [("error=EIO", "Input/output error"), ("error=EPERM:when=1", "Operation not permitted")]
    {
        let trace = tempfile::NamedTempFile::new()?;
        let mut server = Server::start(&traced(trace.path(), fault)?)?;
        // The member may exit before it responds.
        let _ = put_large_value(&server);
        ensure!(server.wait_ended(DEADLINE)? == EXIT_DISK, "{fault}: {}", server.log());
        let log = server.log();
        let names_cause = |line: &str| line.contains("state.redb") && line.contains(reason);
        ensure!(log.lines().any(names_cause), "{fault}: {log}");
    }
    Ok(())
}

#[test]
fn member_works_where_sandbox_refuses_writeback() -> Outcome {
    for fault in ["error=ENOSYS", "error=EPERM"] {
        let trace = tempfile::NamedTempFile::new()?;
        let mut server = Server::start(&traced(trace.path(), fault)?)?;
        put_large_value(&server)?;
        wait_for_flush(&mut server)?;
        ensure!(server.terminate()? == Some(0), "{fault}: {}", server.log());
        let warnings = server.log().matches("refuses sync_file_range").count();
        ensure!(warnings == 1, "{fault}: {}", server.log());
        let calls = std::fs::read_to_string(trace.path())?;
        ensure!(calls.contains("state.redb"), "{fault}: the flush was not paced: {calls}");
        ensure!(!calls.contains(".wal"), "{fault}: the WAL was paced: {calls}");
        server.restart()?;
        check_large_value(&server)?;
    }
    Ok(())
}

/// etcd's alerts take a slow commit for a slow disk, so the metric must show the sync, and not the paced writeback before it.
#[test]
fn commit_duration_is_that_of_the_sync() -> Outcome {
    const COMMIT_SECONDS: &str = "etcd_disk_backend_commit_duration_seconds_sum";
    const FLUSH_SECONDS: &str = "quorate_state_store_flush_duration_seconds_sum";
    const DELAY: Duration = Duration::from_millis(300);
    let flush = |program: &Program| {
        let mut server = Server::start(program)?;
        put_large_value(&server)?;
        wait_for_flush(&mut server)?;
        anyhow::Ok([server.metric(COMMIT_SECONDS)?, server.metric(FLUSH_SECONDS)?])
    };

    let trace = tempfile::NamedTempFile::new()?;
    let slow_slices = traced(trace.path(), &format!("delay_enter={}", DELAY.as_micros()))?;
    let [commit_s, flush_s] = flush(&slow_slices)?;
    ensure!(flush_s - commit_s >= DELAY.as_secs_f64(), "commit {commit_s} s, flush {flush_s} s");

    let program = quorate().patient().with(&["--quorate-cache-bytes=1048576"]);
    let [commit_s, _] = flush(&program.wrapped(limits::slow_syncs(DELAY / 3)?))?;
    ensure!(commit_s >= (DELAY / 3).as_secs_f64(), "commit {commit_s} s");
    Ok(())
}

/// A stopping member waits up to 3 s for a silent call. A paced defragmentation would use up that time, with 20 further slices.
#[test]
fn stop_ends_pacing_while_calls_are_still_open() -> Outcome {
    let trace = tempfile::NamedTempFile::new()?;
    let slices =
        || anyhow::Ok(std::fs::read_to_string(trace.path())?.matches("WAIT_AFTER").count());
    let mut server = Server::start(&traced(trace.path(), "delay_enter=100000")?)?;
    for _ in 0..10 {
        put_large_value(&server)?;
    }
    let url = server.url();
    let defragmentation = std::thread::spawn(move || {
        // The result depends on the speed of the machine.
        let _ = Login::anonymous(&url)?.send("Maintenance/Defragment", DefragmentRequest {});
        anyhow::Ok(())
    });
    let started = r#"grpc_server_started_total{grpc_method="Defragment""#;
    until("the call arrives", || Ok(server.metric(started)? == 1.0))?;
    until("the work is paced", || Ok(slices()? > 0))?;

    let before = slices()?;
    ensure!(server.terminate()? == Some(0), "{}", server.log());
    let further = slices()? - before;
    ensure!(further <= 10, "{further} slices followed the signal");
    defragmentation.join().expect("the thread does not panic")
}
