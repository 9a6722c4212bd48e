//! An open loop: requests leave on a schedule, however late the replies are.

use std::rc::Rc;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use tokio::sync::mpsc;
use tokio::task::{JoinSet, LocalSet};

use super::work::Client;
use super::{DEADLINE, LATENCY_NS_MAX, Outcome, Work, connect, latencies};

/// Sends `per_second` requests a second over one connection. Each latency counts from the scheduled time.
pub fn run_open(
    url: &str,
    work: &Work,
    operations: u64,
    per_second: u32,
) -> anyhow::Result<Outcome> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let channel = runtime.block_on(connect(url))?;
    let (work, start) = (Rc::new(work.clone()), Instant::now());
    let (schedule, mut due) = mpsc::unbounded_channel();
    // tokio's timers would add up to a millisecond to each latency.
    std::thread::spawn(move || {
        (0..operations).try_for_each(|index| {
            let at = start + Duration::from_secs(index) / per_second;
            std::thread::sleep(at.saturating_duration_since(Instant::now()));
            schedule.send((index, at))
        })
    });
    let driving = async {
        let (mut requests, mut latencies) = (JoinSet::new(), latencies());
        loop {
            tokio::select! {
                Some((index, at)) = due.recv() => {
                    let (work, mut client) = (Rc::clone(&work), Client::new(channel.clone()));
                    let request = async move { work.send(index, &mut client).await.map(|()| at.elapsed()) };
                    requests.spawn_local(request);
                }
                Some(latency) = requests.join_next() => {
                    latencies.saturating_record(latency??.as_nanos().try_into().unwrap_or(LATENCY_NS_MAX));
                }
                else => return anyhow::Ok(Outcome { operations, elapsed: start.elapsed(), latencies }),
            }
        }
    };
    let outcome =
        LocalSet::new().block_on(&runtime, async { tokio::time::timeout(DEADLINE, driving).await });
    outcome
        .with_context(|| format!("{operations} requests were not answered within {DEADLINE:?}"))?
}
