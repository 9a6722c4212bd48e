//! Creates the data directory of a member from the state at a point of an archive.
//!
//! Each member of a new cluster is restored by a command of its own, which may find other bases and chunks than the
//! others. The members later compare a description of their contents, and refuse each other if it differs. So the rows,
//! the users and the IDs of the leases depend only on the target revision, and not on the path to it.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use quorate_logic::mvcc::Row;
use quorate_logic::state_machine::{Table, TableRow};
use quorate_storage::etcd::{lease_record, read_users};
use quorate_storage::recovery::Setup;
use quorate_storage::state::{StatePart, StateReceiver};
use tokio::runtime::Handle;
use tokio::sync::mpsc;

use super::error::ArchiveError;
use super::point::Point;
use super::replay::Report;
use super::store::blocking;
use crate::restore::{
    BackupRestoreError, Checksum, Extent, PARTS_AHEAD, ROWS_PER_PART, RestoreOptions, Restored,
    check_empty, create_member,
};

impl Point<'_> {
    /// Creates the member of `setup` with this state.
    pub async fn restore(
        &self,
        setup: Setup,
        options: RestoreOptions,
        mut report: Report,
    ) -> Result<Restored, ArchiveError> {
        check_empty(&setup)?;
        let mut plan = self.plan(&mut report).await?;
        plan.users_note.iter().for_each(|note| (report.noted)(note));
        let (users, leases) = (read_users(&plan.base.image)?, std::mem::take(&mut plan.leases));
        let users = options.admit(users)?;
        options.admit_rows(plan.rows.len() as u64, plan.size_bytes)?;
        let (revision, size_bytes, count) = (self.revision, plan.size_bytes, plan.rows.len());
        let extent = Extent {
            revision,
            compact_scheduled: revision,
            compact_finished: revision,
            size_bytes,
            compression: options.compression,
        };
        // The simulator has no runtime, and so no thread for the writer. It reads all rows before it writes the first.
        let has_threads = Handle::try_current().is_ok();
        let (sender, mut parts) = mpsc::channel(if has_threads { PARTS_AHEAD } else { count + 1 });
        let base = Arc::clone(&plan.base);
        let writing = blocking(move || {
            // Check again, because a member may have been created here during the first pass, which can take long.
            check_empty(&setup)?;
            create_member(&setup, users, extent.bumped(options), options, |receiver, checksum| {
                write_leases(&leases, receiver, checksum)?;
                match write_rows(&mut parts, receiver, checksum)? {
                    // If the reader fails, the channel closes as it does after the last row. Only the count tells the
                    // difference, and prevents a member that lacks rows from being completed.
                    rows if rows != count as u64 => {
                        Err(base.image.damaged("rows are missing").into())
                    }
                    rows => Ok(rows),
                }
            })
        });
        let reading = self.read_rows(&plan, sender, &mut *report.written);
        let (read, written) = match has_threads {
            true => tokio::join!(reading, writing),
            false => (reading.await, writing.await),
        };
        read?;
        Ok(written?)
    }
}

fn write_leases(
    leases: &BTreeMap<i64, i64>,
    receiver: &mut StateReceiver,
    checksum: &mut Checksum,
) -> Result<(), BackupRestoreError> {
    let mut leases = leases.iter().peekable();
    while leases.peek().is_some() {
        let record = |(id, ttl_s): (&i64, &i64)| {
            let key = Bytes::copy_from_slice(&id.to_be_bytes());
            // The checksum omits the TTL, because it can depend on the path: one archiver may have seen a lease that
            // another found expired. Different TTLs do no harm, because only the leader expires leases.
            checksum.add(&key);
            TableRow { table: Table::Leases, key, value: Some(lease_record(*id, *ttl_s)) }
        };
        let records = leases.by_ref().take(ROWS_PER_PART).map(record).collect();
        receiver.append(&StatePart { records, rows: Vec::new() })?;
    }
    Ok(())
}

/// Returns the number of rows.
fn write_rows(
    parts: &mut mpsc::Receiver<Vec<Row>>,
    receiver: &mut StateReceiver,
    checksum: &mut Checksum,
) -> Result<u64, BackupRestoreError> {
    let mut count = 0;
    while let Some(rows) = parts.blocking_recv() {
        for row in &rows {
            checksum.add(row.key.as_bytes());
            checksum.add(&row.stored);
        }
        count += rows.len() as u64;
        receiver.append(&StatePart { records: Vec::new(), rows })?;
    }
    Ok(count)
}
