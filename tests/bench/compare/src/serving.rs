//! Puts.

use quorate_harness::load::{Keys, Plan, Work};
use quorate_harness::process::cluster::Cluster;
use quorate_harness::process::{Program, Server};

use super::disk::{device_written_bytes, fdatasync_p50_us};
use super::sample::{
    KEY_BYTES, Sample, Scale, ThreadTimes, VALUE_BYTES, load, measure, run_on, settle, value,
};

const KEYS: u64 = 10_000;
const PUTS: u64 = 60_000;
const LONE_PUTS: u64 = 3_000;
const LARGE_VALUE_BYTES: usize = 1024;
/// Size of a value and number of puts: enough to fill a segment of the log, so that preparing a segment counts.
const WRITTEN_PUTS: [(usize, u64); 2] = [(VALUE_BYTES, 200_000), (LARGE_VALUE_BYTES, 70_000)];

/// CPU of puts.
pub fn puts(program: &Program, scale: &Scale) -> anyhow::Result<Sample> {
    let mut cluster = Cluster::start_direct(program, scale.members)?;
    let urls = &cluster.urls_from_leader()?;
    let keys = Keys::new(KEYS, KEY_BYTES);
    load(&mut cluster, &keys, VALUE_BYTES)?;
    let operations = PUTS / scale.divisor;
    let work = Work::Put { keys, value: value(VALUE_BYTES) };
    let plan = Plan { urls, clients: 64, connections: 8, operations, work };
    let threads = ThreadTimes::of(&cluster[0])?;
    let (outcome, used) = measure(&mut cluster, &plan)?;
    let [busiest, serial] = threads.shares(&cluster[0])?;
    Ok(Sample::from([
        ("busiest_thread", busiest),
        ("serial_share", serial),
        ("put_cpu", used.cpu.as_secs_f64() * 10_000.0 / operations as f64),
        ("rate", outcome.rate()),
        ("p50_us", outcome.latency_us(0.5)),
        ("p99_us", outcome.latency_us(0.99)),
    ]))
}

/// Rate of puts of 1 KiB from many clients.
pub fn large_puts(program: &Program, scale: &Scale) -> anyhow::Result<Sample> {
    let mut cluster = Cluster::start_direct(program, scale.members)?;
    let urls = &cluster.urls_from_leader()?;
    let keys = Keys::new(KEYS, KEY_BYTES);
    load(&mut cluster, &keys, LARGE_VALUE_BYTES)?;
    let work = Work::Put { keys, value: value(LARGE_VALUE_BYTES) };
    let operations = PUTS / scale.divisor;
    let plan = Plan { urls, clients: 256, connections: 8, operations, work };
    let outcome = run_on(&mut cluster, &plan)?;
    Ok(Sample::from([
        ("put_time", 10_000.0 / outcome.rate()),
        ("rate", outcome.rate()),
        ("p50_us", outcome.latency_us(0.5)),
        ("p99_us", outcome.latency_us(0.99)),
    ]))
}

/// Latency of the puts of one client, and of the disk.
pub fn lone_puts(program: &Program, scale: &Scale) -> anyhow::Result<Sample> {
    let mut cluster = Cluster::start_direct(program, scale.members)?;
    let urls = &cluster.urls_from_leader()?;
    let keys = Keys::new(KEYS, KEY_BYTES);
    let work = Work::Put { keys, value: value(VALUE_BYTES) };
    let plan = |operations| Plan {
        urls,
        clients: 1,
        connections: 1,
        operations: operations / scale.divisor,
        work: work.clone(),
    };
    run_on(&mut cluster, &plan(LONE_PUTS / 10))?;
    let outcome = run_on(&mut cluster, &plan(LONE_PUTS))?;
    Ok(Sample::from([
        ("lone_p50", outcome.latency_us(0.5)),
        ("p99_us", outcome.latency_us(0.99)),
        ("fdatasync_p50_us", fdatasync_p50_us(cluster[0].folder())?),
    ]))
}

/// Bytes written to the disk per put, by many clients and by one. Writes of other programs count as well.
pub fn written(program: &Program, scale: &Scale) -> anyhow::Result<Sample> {
    let mut sample = Sample::new();
    let many = ["written_256_many", "written_1k_many"].into_iter().zip(WRITTEN_PUTS);
    let one = ["written_256_one", "written_1k_one"].into_iter().zip(WRITTEN_PUTS);
    for ((name, (value_bytes, puts)), clients) in
        many.map(|row| (row, 256)).chain(one.map(|row| (row, 1)))
    {
        let mut server = Server::start(program)?;
        // The writes of the start do not count.
        settle(&mut server)?;
        let urls = &[server.url()];
        let operations = puts / scale.divisor;
        let work = Work::Put { keys: Keys::new(KEYS, KEY_BYTES), value: value(value_bytes) };
        let plan = Plan { urls, clients, connections: clients.min(8), operations, work };
        let before = device_written_bytes(server.folder())?;
        run_on(&mut server, &plan)?;
        settle(&mut server)?;
        let written = device_written_bytes(server.folder())? - before;
        sample.insert(name, written as f64 / operations as f64);
    }
    Ok(sample)
}
