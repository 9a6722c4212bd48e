//! The size of the state store after ten rewrites of all keys.

use std::path::Path;
use std::time::Instant;

use quorate_harness::load::{Keys, Session};
use quorate_harness::process::usage::size_of;
use quorate_harness::process::{Program, Server};

use super::sample::{KEY_BYTES, Sample, Scale, VALUE_BYTES, load};

const MIB: f64 = 1024.0 * 1024.0;
const REWRITES: usize = 10;
/// Parts of the names of files that do not belong to the state store: log and index file.
const OTHER_FILES: [&str; 2] = ["wal", "index"];

/// Takes one sample of each program. All members are idle at the same time.
pub fn samples(programs: &[Program], scale: &Scale) -> anyhow::Result<Vec<Sample>> {
    let keys = Keys::new(scale.rewrite_keys, KEY_BYTES);
    let mut members = Vec::new();
    for program in programs {
        let each = rewritten(program, &keys, true)?;
        let end = rewritten(program, &keys, false)?;
        members.push([each, end]);
    }
    let mut samples = Vec::new();
    for [(each, _), (end, rewritten)] in members {
        std::thread::sleep(scale.idle.saturating_sub(rewritten.elapsed()));
        let live = keys.count() as f64 * (KEY_BYTES + VALUE_BYTES) as f64 / MIB;
        samples.push(Sample::from([
            ("compacted_each", state_mib(each.data_dir())?),
            ("compacted_end", state_mib(end.data_dir())?),
            ("log_mib", size_of(&end.data_dir().join("member/wal"))? as f64 / MIB),
            ("live_mib", live),
        ]));
    }
    Ok(samples)
}

fn rewritten(
    program: &Program,
    keys: &Keys,
    compact_each: bool,
) -> anyhow::Result<(Server, Instant)> {
    let mut server = Server::start(&program.clone().with(&["--quota-backend-bytes=17179869184"]))?;
    for rewrite in 0..=REWRITES {
        load(&mut server, keys, VALUE_BYTES)?;
        if compact_each || rewrite == REWRITES {
            // A server closes a session that stays silent during the loads.
            Session::open(&server.url())?.compact(true)?;
        }
    }
    Ok((server, Instant::now()))
}

pub(super) fn state_mib(folder: &Path) -> anyhow::Result<f64> {
    Ok(state_bytes(folder)? as f64 / MIB)
}

fn state_bytes(folder: &Path) -> anyhow::Result<u64> {
    let mut bytes = 0;
    for entry in std::fs::read_dir(folder)? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if OTHER_FILES.iter().any(|part| name.contains(part)) {
            continue;
        }
        let path = entry.path();
        bytes += if path.is_dir() { state_bytes(&path)? } else { size_of(&path)? };
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_and_index_do_not_count() {
        let folder = tempfile::tempdir().unwrap();
        for name in ["wal", "snap", "index"] {
            std::fs::create_dir(folder.path().join(name)).unwrap();
        }
        let files = ["wal/0.wal", "snap/db", "snap/index", "snap/state.redb"];
        for name in files {
            let file = std::fs::File::create(folder.path().join(name)).unwrap();
            std::io::Write::write_all(&mut &file, &[1; 10_000]).unwrap();
            file.sync_all().unwrap();
        }
        let one = size_of(&folder.path().join("snap/db")).unwrap();
        assert!(one >= 10_000);
        assert_eq!(state_bytes(folder.path()).unwrap(), 2 * one);
    }
}
