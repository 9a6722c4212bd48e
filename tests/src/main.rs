//! `tested-quorate`: the `quorate` that the tests start.
//!
//! It differs in one point: it allocates new WAL segments instead of filling them with zeros, which saves 64 MiB of disk
//! writes for each. The zeros only make syncs faster. The simulator and the unit tests still write them, and so
//! does the real binary in the other steps of CI.

#[path = "../../server/src/main.rs"]
mod shipped;

fn main() -> std::process::ExitCode {
    quorate_server::storage::wal::ALWAYS_ALLOCATES.get_or_init(|| ());
    shipped::main()
}
