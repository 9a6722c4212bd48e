//! Tests that need a real `etcd`, `etcdctl` and `etcdutl` on the PATH, and fail without them.
//! `way_back` also needs `etcd-3.5`, `etcdutl-3.5` and the same for 3.6. `tests/lab/install` builds them all.
//!
//! `cargo test` leaves this target out. Run it with `cargo test --workspace --test etcd`.

mod archive;
mod backed_up_users;
mod ctl;
mod curl;
mod cut_off;
mod etcdctl;
mod files;
mod gateway;
mod hash;
mod interfaces;
mod jwt;
mod migration;
mod migration_files;
mod model;
mod rehearsal;
mod snapshots;
mod startup;
mod tokens;
mod tools;
mod usage;
mod way_back;
mod wire;

use quorate_harness::process::{Program, Server, locate};
use tokio::runtime::Runtime;

type Outcome = anyhow::Result<()>;

/// A new etcd reports no storage version or 3.5.0 at first, and then this one.
const STORAGE_VERSION: &str = r#""storageVersion":"3.7.0""#;

fn quorate() -> Program {
    Program::quorate(env!("CARGO_BIN_EXE_tested-quorate").into())
}

fn etcd() -> anyhow::Result<Program> {
    locate::required("etcd").map(Program::etcd)
}

/// Starts etcd and then `quorate` with these flags, and runs the same check on each.
fn on_both(flags: &[&str], check: impl Fn(&Server) -> Outcome) -> Outcome {
    [etcd()?, quorate()].into_iter().try_for_each(|program| {
        println!("checking {}", program.name());
        check(&Server::start(&program.with(flags))?)
    })
}

fn runtime() -> anyhow::Result<Runtime> {
    Ok(tokio::runtime::Builder::new_current_thread().enable_all().build()?)
}
