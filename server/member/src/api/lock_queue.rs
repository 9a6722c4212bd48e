//! The queue of a lock or an election.
//!
//! Each client puts a key under the name of the lock or election. The key belongs to the client's lease and
//! is deleted with it. The keys wait in the order of their creation:
//!
//! ```text
//! name/1a   created at 7    holds the lock, or leads
//! name/2c   created at 9    watches name/1a
//! name/0f   created at 12   watches name/2c
//! ```
//!
//! Each client watches only the key before its own, so the end of one client wakes only one other.
//!
//! # Why no cleanup takes the key of a holder
//!
//! A call that gives up deletes its key. But all calls with one lease share that key, and their steps arrive in any order,
//! through any members. So the key's `mod_revision` names the one call that may delete it:
//!
//! 1. Each call puts the key, even if the key exists. Its cleanup deletes only the revision of that put.
//! 2. A call succeeds only if its own put is the newest one at a moment when the key is the oldest. If necessary, it puts
//!    the key once more. So the cleanups of all earlier puts are void.
//! 3. Any later put finds that the key exists and is the oldest. Such a call has no cleanup, unless it inherits one from a
//!    failed call whose put it has replaced directly. `lock_cleanup` has the details.
//!
//! A call that shares its key with no other call writes once, as in etcd. Members up to release 0.5 compare the
//! `create_revision` in their cleanups, so they can still take a key.

use bytes::Bytes;
use quorate_proto::etcdserverpb::compare::CompareResult;
use quorate_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use quorate_proto::etcdserverpb::request_op::Request as Op;
use quorate_proto::etcdserverpb::watch_create_request::FilterType;
use quorate_proto::etcdserverpb::{PutRequest, RangeRequest, ResponseHeader, WatchCreateRequest};
use tonic::Status;

use super::errors::Refusal;
use super::local_client::{LocalClient, modified};
use super::lock_cleanup::Cleanup;

/// The TTL of a lease that the server grants to a client without one, in seconds.
const LEASE_TTL_S: i64 = 60;

/// The keys of one lock or election, in the order of their creation.
#[derive(Clone)]
pub(super) struct Queue {
    pub(super) client: LocalClient,
    pub(super) start: Bytes,
    pub(super) end: Bytes,
}

/// The key of one call in a queue.
#[derive(Clone)]
pub(super) struct Entry {
    pub(super) key: Bytes,
    pub(super) lease: i64,
    /// The revision of the key's creation, which is its position in the queue.
    pub(super) created: i64,
    /// The header of this call's put.
    pub(super) header: ResponseHeader,
    is_first: bool,
    /// The value of this call, if another call has put the key since this call arrived. That call is probably the newer
    /// one, so its value stays unless this call succeeds.
    deferred_value: Option<Bytes>,
}

/// An entry, with a revision at which its key was the oldest.
pub(super) struct Held {
    pub(super) entry: Entry,
    pub(super) header: ResponseHeader,
}

/// Returns the lease of a request, or a new one if it names none.
pub(super) async fn lease_of(client: &LocalClient, lease: i64) -> Result<i64, Status> {
    if lease == 0 { client.grant(LEASE_TTL_S).await } else { Ok(lease) }
}

impl Queue {
    pub(super) fn new(client: &LocalClient, name: &[u8]) -> Self {
        let key = |last: u8| Bytes::from([name, &[last]].concat());
        Self { client: client.clone(), start: key(b'/'), end: key(b'/' + 1) }
    }

    /// Returns the key of a lease: the name, and the ID in hexadecimal digits with its sign.
    fn key(&self, lease: i64) -> Bytes {
        let sign = if lease < 0 { "-" } else { "" };
        let digits = format!("{sign}{:x}", lease.unsigned_abs());
        [&self.start[..], digits.as_bytes()].concat().into()
    }

    /// Requests the oldest key, or the newest one up to a revision of creation.
    fn range(&self, order: SortOrder, created_max: i64) -> RangeRequest {
        RangeRequest {
            key: self.start.clone(),
            range_end: self.end.clone(),
            limit: 1,
            sort_order: order.into(),
            sort_target: SortTarget::Create.into(),
            max_create_revision: created_max,
            ..RangeRequest::default()
        }
    }

    pub(super) fn first(&self) -> RangeRequest {
        self.range(SortOrder::Ascend, 0)
    }

    /// Requests the oldest key at a revision that this member has applied.
    pub(super) fn first_at(&self, revision: i64) -> RangeRequest {
        RangeRequest { revision, keys_only: true, serializable: true, ..self.first() }
    }

    /// Waits until the key of a lease is the oldest. Without a `value`, an existing key keeps its value.
    ///
    /// # Errors
    /// The key was deleted, a step has failed, or the member stops. Only a stop leaves the key for a repeated call.
    pub(super) async fn acquire(
        &self,
        named_lease: i64,
        value: Option<Bytes>,
    ) -> Result<Held, Status> {
        let lease = lease_of(&self.client, named_lease).await?;
        let arrival = self.client.current_revision();
        let mut cleanup = Cleanup::new(self, self.key(lease), arrival);
        let entry = self.enter(cleanup.client_for_put(), lease, value, arrival).await?;
        if entry.is_first && entry.deferred_value.is_none() {
            cleanup.keep_key();
            return Ok(Held { header: entry.header, entry });
        }

        if !entry.is_first {
            cleanup.note_waiting();
        }
        tokio::select! {
            biased;
            turn = self.wait_turn(entry.created) => turn?,
            () = self.client.stopping() => {
                // A repeated call without a lease gets another key, which would wait behind this one.
                match named_lease {
                    0 => cleanup.run().await,
                    _ => cleanup.keep_key(),
                }
                return Err(Refusal::STOPPING.into());
            }
        }
        let header = self.claim(&entry, &mut cleanup).await?;
        cleanup.keep_key();
        Ok(Held { header: header.ok_or(Refusal::SESSION_EXPIRED)?, entry })
    }

    /// Puts the key of `lease` through `client`. `arrival` is the revision that this member had applied when the call arrived.
    async fn enter(
        &self,
        client: LocalClient,
        lease: i64,
        value: Option<Bytes>,
        arrival: i64,
    ) -> Result<Entry, Status> {
        let key = self.key(lease);
        let around = |put| vec![Op::RequestPut(put), Op::RequestRange(self.first())];
        let put = PutRequest { key: key.clone(), lease, prev_kv: true, ..PutRequest::default() };
        let write = around(PutRequest { value: value.clone().unwrap_or_default(), ..put.clone() });
        let touch = around(PutRequest { ignore_value: true, ..put });
        // A missing key has the revision 0.
        let replaced_max = if value.is_some() { arrival } else { 0 };
        let reply = client
            .txn(modified(key.clone(), CompareResult::Less, replaced_max + 1), write, touch)
            .await?;

        let header = reply.header.unwrap_or_default();
        let old = self.client.row(&reply, 0)?;
        let created = old.as_ref().map_or(header.revision, |old| old.create_revision);
        let first = self.client.row(&reply, 1)?;
        Ok(Entry {
            key,
            lease,
            created,
            header,
            is_first: first.is_none_or(|first| first.create_revision == created),
            deferred_value: value.filter(|_| !reply.succeeded),
        })
    }

    /// Voids the cleanups of other calls, once all older keys are deleted. Returns `None` if the key is gone.
    ///
    /// The call must not enter again then: its client may have got the lock by another call, and released it.
    async fn claim(
        &self,
        entry: &Entry,
        cleanup: &mut Cleanup,
    ) -> Result<Option<ResponseHeader>, Status> {
        let own =
            RangeRequest { key: entry.key.clone(), keys_only: true, ..RangeRequest::default() };
        let (header, own) = self.client.get(own).await?;
        let Some(own) = own else { return Ok(None) };
        if own.mod_revision == entry.header.revision && entry.deferred_value.is_none() {
            return Ok(Some(header));
        }
        let put = PutRequest {
            key: own.key.clone(),
            value: entry.deferred_value.clone().unwrap_or_default(),
            ignore_value: entry.deferred_value.is_none(),
            ignore_lease: true,
            // The cleanup needs the replaced revision.
            prev_kv: true,
            ..PutRequest::default()
        };
        let put = vec![Op::RequestPut(put)];
        let reply = cleanup
            .client_for_put()
            .if_created_at((own.key, entry.created), put, Vec::new())
            .await?;
        Ok(reply.header.filter(|_| reply.succeeded))
    }

    /// Waits until all older keys are deleted.
    async fn wait_turn(&self, created: i64) -> Result<(), Status> {
        loop {
            let request = self.range(SortOrder::Descend, created - 1);
            let request = RangeRequest { keys_only: true, ..request };
            let (header, Some(previous)) = self.client.get(request).await? else { return Ok(()) };
            let deletion = WatchCreateRequest {
                key: previous.key,
                start_revision: header.revision + 1,
                filters: vec![FilterType::Noput.into()],
                ..WatchCreateRequest::default()
            };
            // Returns early if the deletion was compacted. Then the next range does not find the key.
            self.client.watch(deletion).next().await?;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::caller::Caller;
    use crate::api::context::tests::context;

    #[test]
    fn flood_of_cancelled_calls_is_bounded() {
        let client = LocalClient::new(&context(), &Caller::default());
        let kept =
            |bytes| Vec::from_iter((0..10_000).map_while(|_| client.reserve_detached(bytes))).len();
        assert!(kept(1 << 20) < 10);
        assert!((100..1000).contains(&kept(100)));
    }

    #[test]
    fn keys_are_named_after_their_lease() {
        let client = LocalClient::new(&context(), &Caller::default());
        let queue = Queue::new(&client, b"l");
        for (lease, expected) in [
            (0x390d_a205_0726_57a0, "l/390da205072657a0"),
            (17, "l/11"),
            (-5, "l/-5"),
            (i64::MIN, "l/-8000000000000000"),
        ] {
            assert_eq!(queue.key(lease), expected);
        }
        assert_eq!((&queue.start[..], &queue.end[..]), (&b"l/"[..], &b"l0"[..]));
    }
}
