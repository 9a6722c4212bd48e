//! The load of the benchmark on modelled cloud disks. `tests/bench/cloud/run.py` starts this binary.
//!
//! The script owns the members and their disks. It sends one [`Order`] at a time as a line of JSON on stdin, and reads one
//! line of JSON with the result from stdout. One process serves a whole run, because a compare-and-swap needs the revision
//! of the key's previous write. Each order opens its own connections, so the members may restart between two orders.

use std::io;

use anyhow::{Context as _, ensure};
use clap::Parser;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::sync::mpsc::{self, Receiver};

use self::objects::Store;
use self::traffic::{Members, Work};

mod objects;
mod traffic;

/// Sends the load of tests/bench/cloud/run.py, which starts this binary and gives it orders on stdin.
#[derive(Debug, Parser)]
struct Options {
    /// The client URLs of the members
    #[arg(required = true)]
    urls: Vec<String>,
    /// Keys in the store
    #[arg(long)]
    objects: u32,
    /// Writes a second
    #[arg(long)]
    rate: f64,
    /// Decides the keys, the sizes and the arrivals
    #[arg(long)]
    seed: u64,
}

/// `leader` is a position in [`Options::urls`].
#[derive(Debug, Deserialize)]
#[serde(tag = "order", rename_all = "snake_case")]
enum Order {
    /// Writes each object once.
    Create {
        leader: usize,
    },
    /// Writes the history of so many seconds at once. Returns the revision before it.
    AddHistory {
        leader: usize,
        seconds: f64,
    },
    Compact {
        revision: i64,
    },
    /// Runs the load like that of Kubernetes. Returns a tally, as all runs and the flood do.
    Run {
        seconds: f64,
    },
    /// Runs that load at least until the leader has done `work`.
    RunDuring {
        seconds: f64,
        leader: usize,
        work: Work,
    },
    /// Runs that load at least until the next line arrives on stdin.
    RunUntilTold {
        seconds: f64,
    },
    Flood {
        bytes: u64,
    },
    RemoveFlood,
    PadRaftLog {
        entries: usize,
    },
}

fn main() -> anyhow::Result<()> {
    let options = Options::parse();
    ensure!(options.rate > 0.0, "--rate must be positive");
    let mut store = Store::new(options.objects, options.seed);
    let mut lines = read_lines();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        while let Some(line) = lines.recv().await {
            let order = serde_json::from_str(&line).with_context(|| format!("no order: {line}"))?;
            let result = execute(order, &options, &mut store, &mut lines).await;
            println!("{}", result.with_context(|| format!("the order {line} has failed"))?);
        }
        Ok(())
    })
}

/// Reads stdin on a thread, so that a run can wait for a line while it sends requests.
fn read_lines() -> Receiver<String> {
    let (sender, lines) = mpsc::channel(1);
    std::thread::spawn(move || {
        io::stdin().lines().map_while(Result::ok).try_for_each(|line| sender.blocking_send(line))
    });
    lines
}

async fn execute(
    order: Order,
    options: &Options,
    store: &mut Store,
    lines: &mut Receiver<String>,
) -> anyhow::Result<Value> {
    let mut members = Members::connect(&options.urls).await?;
    let rate = options.rate;
    Ok(match order {
        Order::Create { leader } => {
            let objects = store.shuffled();
            json!(members.write_in_bulk(leader, store, &objects).await?)
        }
        Order::AddHistory { leader, seconds } => {
            let objects: Vec<_> = (0..(rate * seconds) as usize).map(|_| store.draw()).collect();
            json!(members.write_in_bulk(leader, store, &objects).await?)
        }
        Order::Compact { revision } => {
            members.compact(revision).await?;
            Value::Null
        }
        Order::Run { seconds } => json!(members.run(store, rate, seconds, async {}).await?.0),
        Order::RunDuring { seconds, leader, work } => {
            let work = work.perform(members.channel(leader)?);
            let (mut tally, outcome) = members.run(store, rate, seconds, work).await?;
            match outcome {
                Ok(duration) => tally.work_s = Some(duration.as_secs_f64()),
                Err(error) => tally.problem = Some(format!("{error:#}")),
            }
            json!(tally)
        }
        Order::RunUntilTold { seconds } => {
            json!(members.run(store, rate, seconds, lines.recv()).await?.0)
        }
        Order::Flood { bytes } => json!(members.flood(store, bytes).await?),
        Order::RemoveFlood => {
            members.remove_flood().await?;
            Value::Null
        }
        Order::PadRaftLog { entries } => {
            members.pad_raft_log(entries).await?;
            Value::Null
        }
    })
}
