//! TLS between real processes. `proto/transport/tests` has the rules for single certificates.

mod cluster;
mod commands;
mod listeners;
mod proxies;

use std::path::Path;
use std::time::Duration;

use quorate_harness::process::Program;
use tokio::runtime::Runtime;

type Outcome = anyhow::Result<()>;

const DEADLINE: Duration = Duration::from_secs(60);
const READY: &str = "ready to serve client requests";

fn quorate() -> Program {
    Program::quorate(env!("CARGO_BIN_EXE_tested-quorate").into())
}

fn runtime() -> anyhow::Result<Runtime> {
    Ok(tokio::runtime::Builder::new_current_thread().enable_all().build()?)
}

/// Reads a certificate with its key, as openssl, cfssl or kubeadm made them.
fn fixture(name: &str) -> String {
    let directory =
        Path::new(env!("CARGO_MANIFEST_DIR")).join("../proto/transport/tests/certificates");
    std::fs::read_to_string(directory.join(format!("{name}.pem"))).expect("the fixture exists")
}

#[track_caller]
fn assert_refused<T: std::fmt::Debug>(result: anyhow::Result<T>, reason: &str) {
    let error = format!("{:#}", result.expect_err(reason));
    assert!(error.contains(reason), "{error}; expected {reason}");
}
