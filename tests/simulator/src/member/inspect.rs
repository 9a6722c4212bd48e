//! Reads everything that a running member holds, without its API.

use prost::Message as _;
use quorate_logic::mvcc::Revision;
use quorate_proto::mvccpb::KeyValue;

use super::RunningMember;
use crate::history::{StoredRow, StoredState};

const SCAN_ROWS: usize = 500;
/// The cost of a row in the quota, besides its key and its stored bytes.
const ROW_OVERHEAD_BYTES: u64 = 16;

pub(crate) struct Inspection {
    pub(crate) state: StoredState,
    /// The cost of all rows, as the quota counts it.
    pub(crate) cost_bytes: u64,
}

/// Reads the flushed rows from the state store and the others from the window.
///
/// # Errors
/// The first row that cannot be read or decoded.
pub(crate) fn inspect(member: &RunningMember) -> Result<Inspection, String> {
    let view = member.handle.view();
    let state = StoredState {
        current_revision: view.current_revision(),
        compact_revision: view.compact_revision(),
        rows: Vec::new(),
    };
    let mut inspection = Inspection { state, cost_bytes: 0 };
    let flushed = member.flushed_revision();
    inspection.read_store(member)?;
    inspection.read_window(member, flushed)?;
    Ok(inspection)
}

impl Inspection {
    fn read_store(&mut self, member: &RunningMember) -> Result<(), String> {
        let mut next = Revision::default();
        loop {
            let mut rows = Vec::new();
            let scanned = member.handle.rows().scan(next, SCAN_ROWS, &mut rows);
            scanned.map_err(|error| error.to_string())?;
            for row in &rows {
                self.add(row.key.revision(), &row.stored, row.key.is_tombstone())?;
            }
            let Some(last) = rows.last().filter(|_| rows.len() == SCAN_ROWS) else {
                return Ok(());
            };
            let last = last.key.revision();
            next = Revision::new(last.main, last.sub + 1);
        }
    }

    fn read_window(&mut self, member: &RunningMember, flushed: i64) -> Result<(), String> {
        for row in member.recent_rows_after(flushed) {
            self.add(row.key.revision(), &row.stored, row.key.is_tombstone())?;
        }
        Ok(())
    }

    fn add(&mut self, at: Revision, stored: &[u8], is_tombstone: bool) -> Result<(), String> {
        let kv = KeyValue::decode(stored).map_err(|error| format!("row {at:?}: {error}"))?;
        let row_key_bytes = if is_tombstone { 18 } else { 17 };
        self.cost_bytes += row_key_bytes + stored.len() as u64 + ROW_OVERHEAD_BYTES;
        let (key, kv) = (kv.key.clone(), (!is_tombstone).then_some(kv));
        self.state.rows.push(StoredRow::new(key, (at.main, at.sub), kv));
        Ok(())
    }
}
