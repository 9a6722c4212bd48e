//! The command `index-cost`: memory and time of a key in the index, without log and store.

use std::time::{Duration, Instant};

use bytes::Bytes;
use clap::Parser;
use quorate_logic::mvcc::{KeySpace, Limits, Put, Revision, Row, Rows, RowsError, ScanBounds};

#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// The number of puts between two flushes.
const FLUSH_PUTS: u64 = 10_000;
const KEY_BYTES: usize = 57;
/// A prime that divides no usual number of keys, so that a scattered order has each key once.
const STRIDE: u64 = 1_000_003;

/// Measures what a key costs in the index of the server: memory, and the time of a put.
///
/// Writes each key twice, first as a new key and then as an update. Log and state store are left out. The memory is
/// that of this process, with the allocator of the server.
#[derive(Parser)]
struct Options {
    /// The number of keys
    #[arg(long, value_name = "NUMBER", default_value_t = 1_000_000)]
    keys: u64,
    /// The order in which the keys are written
    #[arg(long, value_enum, default_value_t = Order::Ascending)]
    order: Order,
    /// The lease that each key names; 0 for none
    #[arg(long, default_value_t = 0)]
    lease: i64,
}

#[derive(Clone, Copy, clap::ValueEnum)]
enum Order {
    /// As a restart or a bulk load writes them
    Ascending,
    /// In a random order
    Scattered,
}

/// An empty store. Puts do not read it.
struct NoRows;

impl Rows for NoRows {
    fn get_many(&self, revisions: &[Revision], _: &mut Vec<Bytes>) -> Result<(), RowsError> {
        revisions.first().map_or(Ok(()), |&revision| Err(RowsError::Missing(revision)))
    }

    fn scan_within(
        &self,
        from: Revision,
        _: ScanBounds,
        _: &mut Vec<Row>,
    ) -> Result<bool, RowsError> {
        Err(RowsError::Missing(from))
    }
}

fn main() -> anyhow::Result<()> {
    let options = Options::parse();
    let before = anonymous_bytes()?;
    let mut key_space = KeySpace::new(Limits::window(0));
    let create = fill(&mut key_space, &options)?;
    let index_bytes = anonymous_bytes()?.saturating_sub(before);
    let update = fill(&mut key_space, &options)?;
    let per_key = |nanos: Duration| nanos.as_nanos() / u128::from(options.keys);
    println!(
        "{} keys of {KEY_BYTES} bytes: each costs {} more bytes, {} ns as a new key, {} ns as an update",
        options.keys,
        (index_bytes / options.keys).saturating_sub(KEY_BYTES as u64),
        per_key(create),
        per_key(update)
    );
    Ok(())
}

/// Puts every key once. Returns the time of the puts, without the flushes.
fn fill(key_space: &mut KeySpace, options: &Options) -> anyhow::Result<Duration> {
    let mut spent = Duration::ZERO;
    for first in (0..options.keys).step_by(usize::try_from(FLUSH_PUTS)?) {
        let numbers = first..options.keys.min(first + FLUSH_PUTS);
        let puts: Vec<Put> = numbers.map(|at| put(at, options)).collect();
        let started = Instant::now();
        for put in &puts {
            key_space.put(put, &NoRows)??;
        }
        spent += started.elapsed();
        let unflushed = key_space.take_unflushed(0);
        key_space.flushed(key_space.current_revision(), &unflushed.deletions);
        key_space.evict(usize::MAX);
    }
    Ok(spent)
}

fn put(at: u64, options: &Options) -> Put {
    let number = match options.order {
        Order::Ascending => at,
        Order::Scattered => at * STRIDE % options.keys,
    };
    let mut key = format!("/registry/pods/namespace-{:04}/deployment-{number:08}", number / 1000);
    key.extend(std::iter::repeat_n('x', KEY_BYTES.saturating_sub(key.len())));
    Put { key: key.into(), value: Some("v".into()), lease: Some(options.lease), prev_kv: false }
}

fn anonymous_bytes() -> anyhow::Result<u64> {
    let memory = std::fs::read_to_string("/proc/self/smaps_rollup")?;
    let kib = memory.split_whitespace().skip_while(|word| *word != "Anonymous:").nth(1);
    Ok(kib.unwrap_or_default().parse::<u64>()? * 1024)
}
