//! `tested-quorate`: the `quorate` that the tests start.
//!
//! It differs in one point: it does not fill WAL segments with zeros, which saves up to 128 MiB of disk writes at each start.
//! The zeros make syncs faster, and remove the traces of a power cut. The simulator and the unit tests still write them, and
//! so does the real binary in the other steps of CI.

#[path = "../../server/src/main.rs"]
mod shipped;

fn main() -> std::process::ExitCode {
    quorate_storage::wal::ALWAYS_ALLOCATES.get_or_init(|| ());
    shipped::main()
}
