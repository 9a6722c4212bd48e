//! Finds the granted TTLs of the leases that new rows name. A watch reports only their IDs.

use std::collections::{HashMap, HashSet};
use std::time::{Duration, Instant};

use futures_util::{StreamExt as _, stream};
use quorate_proto::mvccpb::Event;
use quorate_proto::mvccpb::event::EventType;

use crate::client::Member;

/// The cache is emptied at this size or age.
const KEYS_MAX: usize = 10_000;
const AGE_MAX: Duration = Duration::from_secs(10);
const REQUESTS_IN_FLIGHT: usize = 64;

/// A client may revoke a lease and grant its ID with another TTL. The revocation deletes the lease's keys, so the
/// cache forgets a lease when one of them is deleted. [`AGE_MAX`] covers a lease that had no keys left.
pub(super) struct Leases {
    ttls_s: HashMap<i64, i64>,
    /// The leases by the checksums of their keys. After a collision, only [`AGE_MAX`] applies.
    of_keys: HashMap<u32, i64>,
    emptied: Instant,
}

impl Leases {
    pub(super) fn new() -> Self {
        Self { ttls_s: HashMap::new(), of_keys: HashMap::new(), emptied: Instant::now() }
    }

    /// Fetches the unknown TTLs for the events of one response.
    pub(super) async fn learn(&mut self, member: &Member, events: &[Event]) -> Result<(), String> {
        if self.of_keys.len().max(self.ttls_s.len()) > KEYS_MAX || self.emptied.elapsed() > AGE_MAX
        {
            *self = Self::new();
        }
        let mut named = HashSet::new();
        for (event, kv) in events.iter().filter_map(|event| Some((event, event.kv.as_ref()?))) {
            if kv.lease != 0 {
                named.insert(kv.lease);
                self.of_keys.insert(crc32c::crc32c(&kv.key), kv.lease);
            } else if event.r#type() == EventType::Delete
                && let Some(lease) = self.of_keys.remove(&crc32c::crc32c(&kv.key))
            {
                self.ttls_s.remove(&lease);
            }
        }
        named.retain(|lease| self.ttl_s(*lease) == 0);
        let ask = async |lease| (lease, member.granted_ttl_s(lease).await);
        let mut responses = stream::iter(named).map(ask).buffer_unordered(REQUESTS_IN_FLIGHT);
        while let Some((lease, ttl_s)) = responses.next().await {
            self.ttls_s.insert(lease, ttl_s?);
        }
        Ok(())
    }

    /// Returns the TTL of a lease in the last response, or 0 if the lease had expired.
    pub(super) fn ttl_s(&self, lease: i64) -> i64 {
        self.ttls_s.get(&lease).copied().unwrap_or(0)
    }
}
