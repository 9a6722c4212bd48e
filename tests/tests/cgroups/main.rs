//! Members under a real memory limit. The tests need root, and a `TMPDIR` on a disk.

mod index;
mod sockets;

use std::ops::Range;
use std::time::Duration;

use anyhow::{Result, ensure};
use quorate_harness::load::{Session, noise};
use quorate_harness::process::cluster::Cluster;
use quorate_harness::process::limits::MemoryLimit;
use quorate_harness::process::{Program, Server};
use quorate_proto::etcdserverpb::RangeRequest;

const VALUE_BYTES: usize = 100_000;

fn put(server: &Server, keys: Range<i64>) -> Result<()> {
    let mut session = Session::open(&server.url())?;
    for key in keys {
        session.put(format!("k{key}").into(), noise(VALUE_BYTES).into())?;
    }
    Ok(())
}

fn check_all(cluster: &mut Cluster, keys: i64) -> Result<()> {
    for server in cluster.as_mut() {
        server.wait_healthy(Duration::from_secs(180))?;
        let all = RangeRequest {
            key: "k".into(),
            range_end: "l".into(),
            count_only: true,
            ..Default::default()
        };
        assert_eq!(Session::open(&server.url())?.range(all)?.0.count, keys);
    }
    Ok(())
}

#[test]
fn small_members_restart_catch_up_and_repair() -> Result<()> {
    let limit = MemoryLimit::new(96 << 20)?;
    let program = Program::quorate(env!("CARGO_BIN_EXE_tested-quorate").into());
    let mut cluster = Cluster::start_direct(&program.patient().wrapped(limit.wrapper()), 3)?;

    // Two WAL segments are almost full.
    put(&cluster[0], 0..1200)?;
    (0..3).try_for_each(|member| cluster.kill(member))?;
    (0..3).try_for_each(|member| cluster.respawn(member))?;
    check_all(&mut cluster, 1200)?;

    // A member lags by more than the limit, and catches up under writes.
    cluster.terminate(2)?;
    put(&cluster[0], 1200..2300)?;
    cluster.respawn(2)?;
    put(&cluster[0], 2300..2400)?;
    check_all(&mut cluster, 2400)?;

    // The state is larger than the limit.
    cluster.terminate(1)?;
    std::fs::write(cluster[1].data_dir().join("member/state.redb"), "corrupt")?;
    cluster.respawn(1)?;
    put(&cluster[0], 2400..2500)?;
    check_all(&mut cluster, 2500)?;
    ensure!(cluster[1].log().contains("repaired the state store"), "{}", cluster[1].log());
    Ok(())
}
