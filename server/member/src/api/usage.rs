//! `Insight.Usage`: adds up the key index by prefix.
//!
//! The response has only sums over the requested prefix, and the revision and quota that any user gets from `Status`.

use std::sync::atomic::Ordering::Relaxed;

use quorate_logic::auth::Rights;
use quorate_logic::mvcc::read::UsageRead;
use quorate_logic::mvcc::{KeyRange, prefix_range};
use quorate_logic::usage::{self, Tally};
use quorate_proto::insightpb::{UsageRequest, UsageResponse};
use tonic::Status;

use super::caller::Caller;
use super::insight::InsightService;
use super::kv::KvService;
use super::request::may_read;

/// The scans that run at the same time. Each holds up to 1.5 MB of prefixes and keys.
pub(super) const SCANS_MAX: usize = 4;

impl InsightService {
    pub(super) async fn usage(
        &self,
        caller: &Caller,
        request: UsageRequest,
    ) -> Result<UsageResponse, Status> {
        let context = &self.context;
        usage::check(&request).map_err(|error| Status::invalid_argument(error.to_string()))?;
        let (key, range_end) = prefix_range(request.prefix.clone());
        let check = |rights: Rights<'_>| may_read(rights, &key, &range_end);

        // A denied caller takes no turn. A waiting caller pins nothing, so it delays no compaction.
        KvService::new(context.clone())
            .begin_read(caller, request.serializable, check, || ())
            .await?;
        let _turn = context.scans().acquire(caller.account.client(), 1).await;
        // In this order, the scan sees no write that followed a revocation.
        let pin = context.pin(0)?;
        context.judge(caller, check)?;

        // Other requests get their turn between the steps, and the owner thread gets the lock.
        let view = context.handle().view();
        let mut read = UsageRead::new(KeyRange::from_wire(key, range_end));
        let mut tally = Tally::new(&request);
        loop {
            pin.renew();
            let stepped = read.step(view, &pin, &mut |key, rows| tally.add(key, rows));
            if !stepped.map_err(|error| context.refuse_read(error))? {
                break;
            }
            tokio::task::yield_now().await;
        }
        let quota_bytes = context.handle().status().sizes.quota_bytes.load(Relaxed);
        Ok(UsageResponse {
            header: Some(context.header(pin.revision())),
            quota_bytes: quota_bytes.unsigned_abs(),
            ..tally.finish()
        })
    }
}
