//! Leases: a client grants one with a time to live, attaches keys to it, and renews it while it is alive.
//! When the lease expires, its keys are deleted.
//!
//! Two types share the work:
//!
//! - [`Lessor`] holds the replicated records: the leases, their time to live, their keys and their last
//!   *checkpoint*. Only entries of the log change them, so they are equal on every member.
//! - [`Deadlines`] holds the times at which leases expire. Only the leader has them, measured on its own
//!   clock. When a deadline passes, the leader proposes to revoke the lease.
//!
//! A checkpoint is the remaining time of a lease, written to the log every few minutes. Without checkpoints,
//! each new leader would start the full time to live anew.
//!
//! ```text
//! entry   grant 7, 60 s                  Lessor: 7 -> 60 s, no keys      Deadlines: 7 expires at  60 s
//! entry   put k, lease 7                 Lessor: 7 -> 60 s, {k}
//! client  renews 7 at 40 s                                               Deadlines: 7 expires at 100 s
//! entry   checkpoint 7, 20 s remaining   Lessor: 7 -> 60 s, 20 s, {k}    a new leader begins with 20 s
//! clock   100 s                                                          Deadlines: revoke 7
//! entry   revoke 7                       Lessor: empty; k is deleted     Deadlines: empty
//! ```
//!
//! A lease never expires early: a grant or renewal between two ticks counts from the second tick.

mod deadlines;
mod lessor;
#[cfg(test)]
mod tests;

pub(crate) use deadlines::{Cleared, Deadlines, Renewal, Timing};
pub(crate) use lessor::LEASE_BYTES;
#[cfg(test)]
pub(crate) use lessor::TTL_S_MAX;
pub use lessor::{Grant, Lease, LeaseChange, LeaseCounts, LeaseError, Lessor};
