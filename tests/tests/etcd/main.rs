//! Tests that need a real `etcd`, `etcdctl` and `etcdutl` on the PATH, and fail without them.
//!
//! `cargo test` leaves this target out. Run it with `cargo test --workspace --test etcd`.

mod backed_up_users;
mod curl;
mod files;
mod interfaces;
mod model;
mod snapshots;

use quorate_tests::process::{Program, locate};
use tokio::runtime::Runtime;

type Outcome = anyhow::Result<()>;

fn quorate() -> Program {
    Program::quorate(env!("CARGO_BIN_EXE_tested-quorate").into())
}

fn etcd() -> anyhow::Result<Program> {
    locate::required("etcd").map(Program::etcd)
}

fn runtime() -> anyhow::Result<Runtime> {
    Ok(tokio::runtime::Builder::new_current_thread().enable_all().build()?)
}
