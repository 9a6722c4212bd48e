//! `usage`: shows which prefixes and keys take the space, in a cluster or in a snapshot.
//!
//! `client::usage` asks a cluster, and `report` prints the result.

mod report;

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt as _;

use bytes::Bytes;
use clap::{Arg, ArgMatches, Command, value_parser};
use quorate_proto::insightpb::UsageRequest;

use super::client::Client;
use super::output::Output;
use super::{Failure, args, kv, say};
use crate::text::grouped;
pub(in crate::cli) use crate::tools::client::usage::{Source, Usage};
use crate::tools::client::{CallError, CallFault};

/// Paging through more keys takes long enough to announce it.
const QUIET_KEYS_MAX: u64 = 100_000;

pub(super) fn command() -> Command {
    Command::new("usage")
        .about("Shows which prefixes and keys take the space, the largest first")
        .args(shared_args())
        .arg(args::consistency())
}

/// Returns the arguments that `snapshot usage` has too.
pub(in crate::cli) fn shared_args() -> [Arg; 5] {
    let number = |name: &'static str, default: &'static str| {
        Arg::new(name)
            .long(name)
            .default_value(default)
            .value_name("NUMBER")
            .value_parser(value_parser!(u32))
    };
    [
        Arg::new("prefix")
            .value_name("PREFIX")
            .value_parser(value_parser!(OsString))
            .help("Count only the keys that begin with this prefix"),
        number("depth", "3").help("Levels to show below the prefix"),
        Arg::new("separator")
            .long("separator")
            .default_value("/")
            .value_name("TEXT")
            .allow_hyphen_values(true)
            .value_parser(value_parser!(OsString))
            .help("Ends each level of a key"),
        number("limit", "20").help("Show this many of the largest prefixes"),
        number("keys", "5").help("Show this many of the largest and of the most rewritten keys"),
    ]
}

/// Reads the arguments of [`shared_args`].
pub(in crate::cli) fn request(args: &ArgMatches) -> Result<UsageRequest, Failure> {
    let bytes =
        |name| Bytes::from(args.get_one::<OsString>(name).cloned().unwrap_or_default().into_vec());
    let number = |name| *args.get_one::<u32>(name).expect("it has a default");
    let request = UsageRequest {
        prefix: bytes("prefix"),
        separator: bytes("separator"),
        depth: number("depth"),
        prefix_limit: number("limit"),
        key_limit: number("keys"),
        serializable: false,
    };
    if request.separator.is_empty() {
        return Err(Failure::arguments(
            "--separator is empty; use --depth=0 to show only the total",
        ));
    }
    crate::logic::usage::check(&request).map_err(|error| Failure::arguments(error.to_string()))?;
    Ok(request)
}

pub(super) async fn run(client: &Client, args: &ArgMatches) -> Result<(), Failure> {
    let request = UsageRequest { serializable: kv::is_serializable(args)?, ..request(args)? };
    let output = client.options.output.check::<Usage>()?;
    let announce = |keys| {
        if keys > QUIET_KEYS_MAX {
            say(&format!("Reading {} keys with their values...", grouped(keys)));
        }
    };
    match crate::tools::client::usage::read(&client.failover, &request, announce).await {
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

/// Checks the name of a format, and returns a function that prints in this format.
pub(in crate::cli) fn printer(
    format: &str,
) -> Result<impl Fn(&Usage) -> Result<(), Failure> + use<>, Failure> {
    let output = Output::named(format)?;
    let output = output.check::<Usage>()?;
    Ok(move |usage: &Usage| output.print(usage))
}
