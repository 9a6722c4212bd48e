//! `usage`: shows which prefixes and keys take the space in a cluster.

use clap::Args;
use quorate_base::text::grouped;
use quorate_proto::insightpb::UsageRequest;

use super::client::Client;
use super::kv::Consistency;
use crate::cli::common::failure::{Failure, say};
use crate::cli::common::usage::UsageFlags;
use crate::client::usage::{self, Usage};
use crate::client::{CallError, CallFault};

/// Paging through more keys takes long enough to announce it.
const QUIET_KEYS_MAX: u64 = 100_000;

/// Shows which prefixes and keys take the space, the largest first
#[derive(Args)]
#[group(skip)]
pub(super) struct UsageArgs {
    #[command(flatten)]
    usage: UsageFlags,
    #[command(flatten)]
    consistency: Consistency,
}

pub(super) async fn run(client: &Client, args: &UsageArgs) -> Result<(), Failure> {
    let request =
        UsageRequest { serializable: args.consistency.is_serializable()?, ..args.usage.request()? };
    let output = client.options.output.check::<Usage>()?;
    let announce = |keys| {
        if keys > QUIET_KEYS_MAX {
            say(&format!("Reading {} keys with their values...", grouped(keys)));
        }
    };
    match usage::read(&client.failover, &request, announce).await {
        Err(failure) if failure.is_caused_by("permission denied") => {
            let reason = format!("{failure}; name a prefix of which the user may read all keys");
            Err(Failure::new(Failure::ERROR, reason))
        }
        Err(failure) if failure.cause == CallFault::TimedOut && !request.serializable => {
            let reason = format!("{failure}; without a quorum, use --consistency=s");
            Err(CallError { reason, ..failure }.into())
        }
        usage => output.print(&usage?),
    }
}
