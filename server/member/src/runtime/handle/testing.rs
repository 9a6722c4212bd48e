//! Handles without an owner thread, for the tests of this crate and of the binary.

use std::sync::Arc;
use std::time::Duration;

use quorate_logic::auth::SharedAuth;
use quorate_logic::mvcc::read::View;
use quorate_logic::mvcc::testing::Store;
use quorate_logic::mvcc::{Bounds, KeySpace, Limits};
use quorate_logic::state_machine::Member;
use quorate_logic::watch::Hub;
use quorate_storage::data_dir::Level;

use super::{Handle, Parts, Watches};
use crate::peer::Peers;
use crate::runtime::repair::StoreHealth;
use crate::telemetry::Metrics;

/// The keys that one step of a read examines.
pub(crate) const STEP_KEYS: usize = 7;

/// Returns a handle whose owner never answers. A few dozen keys make a read of many steps.
pub fn handle(request_timeout: Option<Duration>) -> Handle {
    let metrics = Arc::new(Metrics::new(&[], false));
    handle_with(Peers::new(1, &Member::default(), metrics), request_timeout)
}

/// As [`handle`], for a member with these `peers`.
pub fn handle_with(peers: Peers, request_timeout: Option<Duration>) -> Handle {
    let bounds = Bounds::for_reads(STEP_KEYS, 100);
    let parts = Parts {
        view: View::new(KeySpace::new(Limits { bounds, ..Limits::window(1 << 20) })),
        rows: Arc::new(Store::default()),
        watches: Watches::new(Hub::new(1, 1 << 20, 1 << 20, 1, bounds)),
        peers: Arc::new(peers),
        first_id: 1,
        request_bytes_max: 1 << 20,
        request_timeout,
        lease_ttl_min_s: 2,
        defragment: Box::new(drop),
    };
    Handle::new(parts, SharedAuth::default(), Level::default(), StoreHealth::default())
}
