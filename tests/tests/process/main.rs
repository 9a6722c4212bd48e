//! Tests of whole processes: `quorate` is started, called, killed and started again.
//!
//! Every test checks `quorate`. With an `etcd` on the PATH, most run on etcd as well ([`on_both`]), which proves that
//! they expect etcd's behaviour. A test that checks nothing without etcd belongs to the target `etcd`.
//!
//! A test of large data has `#[cfg_attr(long, test)]`. It always compiles, but runs only with `QUORATE_LONG=1`, as in CI.
#![cfg_attr(not(long), allow(dead_code, reason = "the long form calls these functions"))]

mod abandoned;
mod access;
mod accidental_starts;
mod archive;
mod auto_compaction;
mod buckets;
mod bumps;
mod closed_output;
mod cluster;
mod compression;
mod conformance;
mod connections;
mod console;
mod console_keys;
mod console_undo;
mod copies;
mod ctl;
mod cut_off;
mod demo;
mod departure;
mod differ;
mod divergence;
mod draining;
mod durability;
mod elections;
mod encryption;
mod equal_disk;
mod etcd_logs;
mod failed_restores;
mod failover;
mod flow_control;
mod frames;
mod full_disk;
mod full_store;
mod gateway;
mod gzip;
mod habits;
mod hang_ups;
mod http2;
mod index_files;
mod jobs;
mod leftovers;
mod locked_programs;
mod lost_majority;
mod lost_users;
mod membership;
mod memory;
mod metrics;
mod migration;
mod mistakes;
mod mistyped_urls;
mod newer_version;
mod object_storage;
mod old_peers;
mod peer_pages;
mod pieces;
mod plaintext;
mod point_in_time;
#[cfg(all(target_os = "linux", not(quorate_portable)))]
mod preemption;
mod quotas;
mod recover_file;
mod recovery;
mod releases;
mod repairs;
mod reports;
mod revert;
mod reverted;
mod runbooks;
mod saves;
mod services;
mod slow_clients;
mod slow_disk;
mod slow_requests;
mod snapshots;
mod start_and_stop;
mod stopped_watchers;
mod strangers;
mod top;
mod traces;
mod undelete;
mod undo_checks;
mod undo_near_quota;
mod usage;
mod web_pages;
mod window_steps;
mod wire;
mod writeback;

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
