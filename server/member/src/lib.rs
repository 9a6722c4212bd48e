//! A running member: the threads, connections and services around [`quorate_logic`] and [`quorate_storage`].
//!
//! # Overview
//!
//! ```text
//!   clients                                       other members
//!      |                                                |
//!  net, http                                        net, peer
//!      |                                                |
//!  grpc, api                                            |  raft messages
//!      |   |                                            |
//!      |   +--- writes, lease requests ---+             |
//!      |                                  v             v
//!      |                          +--- owner thread ------------------+
//!      |  reads, watch events     |  runtime::Owner                   |
//!      |                          |  replica: consensus,              |
//!      |                          |           state_machine, lease    |
//!      |                          +-----|----------------------|------+
//!      v                                v                      v
//!  watch, mvcc::read  <-------  mvcc: keys in memory     storage::wal: log
//!                                       |
//!                                       +-- flusher thread --> storage::state
//! ```
//!
//! Only the *owner thread* changes the state of a member. It runs the [`replica`], which does no I/O: the replica
//! takes events, such as a request or a tick, and returns effects, such as a write to the log. The [`runtime`]
//! performs the effects. So the simulator in `tests/` can run the same code with a simulated disk and clock, and
//! repeat each run from its seed.
//!
//! # The folders
//!
//! These folders connect a member to its disk and to the network:
//!
//! - [`runtime`]: runs the threads of a recovered member. Its [`runtime::handle`] is how API, peers and status pages
//!   reach the owner thread. Must not decide anything on which the members must agree.
//! - [`peer`]: the connections to other members. Must not wait for a client or for the disk.
//! - [`net`]: sockets, and the limits on connections and memory. Must not interpret requests.
//! - [`http`]: routes requests, and serves `/health`, `/metrics` and `/version`. Must not change the state.
//! - [`grpc`]: headers, bodies and dispatch of RPCs. Must not decide what a caller may do.
//! - [`api`]: the services. Must not change the state except by a request to the owner thread.
//!
//! These folders share the capacity of a member, and report on it:
//!
//! - `fair`: queues that share work between users and connections by its cost. Must not use any other folder.
//! - `quota`: judges writes by the quotas of their prefixes, before they are proposed. Must not affect apply.
//! - `load`: finds the prefixes and clients with the most load, in bounded memory. Must not use any other folder.
//!
//! These folders also serve the commands of the binary:
//!
//! - [`config`]: the settings, from flags and environment variables. Must not start anything.
//! - [`telemetry`]: logs, metrics and traces. Must not use any other folder.
//!
//! # A write
//!
//! 1. The [`api`] checks the request, encodes it as a command, and queues it for the owner thread in its turn.
//! 2. The owner thread takes all waiting requests at once. The replica proposes them as one batch. A follower
//!    forwards the batch to the leader.
//! 3. The leader sends the new entries to its followers, and at the same time appends them to its own log. One
//!    `fdatasync` covers the whole batch. Requests that arrive during the sync form the next batch.
//! 4. An entry is committed once a quorum has it on disk. Then each member applies it: the [`state_machine`]
//!    changes the key index and adds the new rows to the *recent window* in memory.
//! 5. The member that got the request replies. If the reply needs previous values, the API reads them now.
//! 6. Later the flusher thread writes the new rows to the state store. The same transaction stores the index of
//!    the last applied entry. Until then, the rows are in the log.
//!
//! # A read
//!
//! 1. The member asks the leader for a *read index*: the last committed entry. The leader first confirms with a
//!    quorum that it still leads. Reads that wait at the same time share this question. A leader without other
//!    voters skips it.
//! 2. The member waits until it has applied that entry. A serializable read skips both steps.
//! 3. The API reads the keys at a fixed revision, without the owner thread. [`mvcc::read`] finds them in the key
//!    index, and their rows in the recent window or in the state store. It takes steps of at most 1,000 keys, so
//!    that a large range does not delay writes.
//!
//! # A watch event
//!
//! 1. The owner thread reports that it has applied entries.
//! 2. The [`watch`] hub takes the new rows from the recent window, and wakes the streams that watch their keys.
//! 3. Each stream sends the events as fast as its client reads. A lagging watcher reads old events from the state
//!    store.
//!
//! # A lease
//!
//! Entries of the log grant and revoke leases. Renewals need no entry: only the leader knows when a lease expires,
//! and a follower forwards renewals to it in batches. When a lease expires, the leader proposes to revoke it. This
//! deletes all keys of the lease in one revision.
//!
//! # A failed member
//!
//! If the process of the leader exits, its followers see their connections end, and elect a leader at once. Any other
//! failure of the leader takes an election timeout. A member that reaches no quorum holds calls in front of the owner
//! thread, and refuses them if their client will try another member.
//!
//! # A lagging member
//!
//! The leader keeps the newest entries in memory, and sends them to members that were disconnected. Another
//! thread reads older entries from the WAL. If the WAL lacks them too, the leader sends a *state snapshot* instead:
//! all keys and records after one entry.
//! The member stores the snapshot next to its state store, and starts again with it.
//!
//! # Invariants
//!
//! - An acknowledged write is on the disks of a quorum, and synced. No flag changes this.
//! - A row never changes. Only compaction deletes rows, oldest first.
//! - The recent window evicts a row only after readers can find it in the state store.
//! - No entry is applied twice. The state store has the index of the last applied entry, written in the same
//!   transaction as the changes.
//! - After an I/O error of the log or the state store, the process ends. No client gets such an error as a reply.
//!
//! # Left out on purpose
//!
//! - No cache of replies.
//! - No reads that rely on the clock of the leader instead of a quorum.
//! - No timer that delays a sync to collect more writes.
//! - No queue that clients can fill without limit.
//! - No lock that is held across an `await`.
//!
//! [`mvcc::read`]: quorate_logic::mvcc::read
//! [`replica`]: quorate_logic::replica
//! [`state_machine`]: quorate_logic::state_machine
//! [`watch`]: quorate_logic::watch

// This crate is not published, and CI builds its pages with their private items.
#![allow(rustdoc::private_intra_doc_links)]

pub mod api;
pub mod config;
mod fair;
pub mod grpc;
pub mod http;
pub mod load;
pub mod net;
pub mod peer;
pub mod quota;
pub mod runtime;
pub mod telemetry;
