//! Tests of whole processes: `quorate` is started, called, killed and started again.
//!
//! Every test checks `quorate`. With an `etcd` on the PATH, most run on etcd as well ([`on_both`]), which proves that
//! they expect etcd's behaviour. A test that checks nothing without etcd belongs to the target `etcd`.
//!
//! A test of large data has `#[cfg_attr(long, test)]`. It always compiles, but runs only with `QUORATE_LONG=1`, as in CI.
#![cfg_attr(not(long), allow(dead_code, reason = "the long form calls these functions"))]

mod api;
mod backup;
mod cli;
mod cluster;
mod console;
mod data;
mod disasters;
mod lifecycle;
mod limits;
mod telemetry;
mod undo;
mod versions;

use std::path::PathBuf;

use anyhow::Context as _;
use quorate_harness::process::{Program, Server, locate};
use tokio::runtime::Runtime;

type Outcome = anyhow::Result<()>;

fn quorate() -> Program {
    Program::quorate(named_binary().unwrap_or_else(|| env!("CARGO_BIN_EXE_tested-quorate").into()))
}

/// Returns the absolute path of a binary to test instead of cargo's, such as that of a release archive.
fn named_binary() -> Option<PathBuf> {
    std::env::var_os("QUORATE_BINARY").filter(|path| !path.is_empty()).map(PathBuf::from)
}

/// Returns the etcd on the PATH, if there is one.
fn etcd() -> Option<Program> {
    locate::on_path("etcd").map(Program::etcd)
}

/// Starts `quorate` and then etcd with these flags, and runs the same check on each.
fn on_both(flags: &[&str], check: impl Fn(&mut Server) -> Outcome) -> Outcome {
    for program in [Some(quorate()), etcd()].into_iter().flatten() {
        let name = program.name();
        // The test runner shows the line if the check panics.
        println!("checking {name}");
        check(&mut Server::start(&program.with(flags))?).context(name)?;
    }
    Ok(())
}

fn runtime() -> anyhow::Result<Runtime> {
    Ok(tokio::runtime::Builder::new_current_thread().enable_all().build()?)
}
