//! Quorate's own service. It has gRPC's metrics and reflection like etcd's services, but no route in the JSON gateway.
//!
//! Each method has a file, which adds its function to [`InsightService`].

use super::context::Context;

pub(crate) struct InsightService {
    pub(super) context: Context,
}

impl InsightService {
    pub(crate) fn new(context: Context) -> Self {
        Self { context }
    }
}
