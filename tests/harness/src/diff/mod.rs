//! Compares Quorate with a real etcd: both get the same random requests, and their replies must be equal.
//!
//! 1. [`generate`] draws a history from a seed. The key space is small, so that the requests meet each other's keys,
//!    revisions and compactions.
//! 2. [`run`] sends each operation to both servers and compares the replies. After every 1,000 operations it compacts the
//!    history, and compares `HashKV` at each remaining revision.
//! 3. [`normal`] removes differences that do not count: ids, terms, and the order of equal elements in a sorted range.
//! 4. [`watches`] collects the events of each watcher. Their comparison waits until all events have arrived.
//! 5. [`shrink`] searches for a shorter history after a difference.
//!
//! With [`users`], authentication is on. The history also changes users and roles, and random users send the requests.
//!
//! The first difference ends the run, because the two stores are not comparable after it.

pub mod exchange;
pub mod generate;
pub mod leases;
pub mod normal;
pub mod operation;
pub mod run;
pub mod shrink;
pub mod users;
pub mod watches;
