//! `get`, `put`, `del` and `compaction`, with the requests that a transaction shares with them.

use std::io::{self, Read as _};
use std::time::Duration;

use bytes::Bytes;
use clap::Args;
use quorate_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use quorate_proto::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, PutRequest, RangeRequest, RangeResponse,
};
use tonic::{Response, Status};

use super::client::{Client, Connection};
use super::replies::{Deleted, Keys, Put};
use super::yaml::{self, YamlFlags};
use crate::cli::common::encode::quote;
use crate::cli::common::failure::{Failure, warn};
use crate::cli::common::flags::{ArgForms as _, CommandForms as _, hex_id};
use crate::cli::common::output::{self, Format, Output};
pub(super) use quorate_logic::mvcc::prefix_range;

/// The end of a range that has no end.
pub(super) const NO_END: Bytes = Bytes::from_static(b"\0");
/// Time for Ctrl-C before a range is deleted whose end may be a mistake.
const DELETE_DELAY: Duration = Duration::from_secs(2);

/// Prints a key, or the keys from KEY up to RANGE_END
#[derive(Args)]
#[group(skip)]
#[command(operands("KEY [RANGE_END]"))]
pub(super) struct GetArgs {
    #[command(flatten)]
    range: RangeArgs,
    #[command(flatten)]
    yaml: YamlFlags,
}

/// The arguments of `get` that a transaction takes too.
#[derive(Args)]
#[group(skip)]
pub(super) struct RangeArgs {
    #[arg(words())]
    words: Vec<Bytes>,
    /// Print all keys that begin with KEY
    #[arg(long, switch())]
    prefix: bool,
    /// Print all keys from KEY on
    #[arg(long, switch())]
    from_key: bool,
    /// Print at most this many keys
    #[arg(long, number("0"))]
    limit: i64,
    /// Print the keys as they were at this revision
    #[arg(long, revision())]
    rev: i64,
    /// ASCEND or DESCEND
    #[arg(long, text(""))]
    order: String,
    /// KEY, VERSION, CREATE, MODIFY or VALUE
    #[arg(long, text(""))]
    sort_by: String,
    /// Leave out the values
    #[arg(long, switch())]
    keys_only: bool,
    /// Print only the number of keys, with --write-out=fields
    #[arg(long, switch())]
    count_only: bool,
    /// Leave out the keys
    #[arg(long, switch())]
    print_value_only: bool,
    #[command(flatten)]
    consistency: Consistency,
    #[command(flatten)]
    revisions: RevisionFilters,
    /// Receive the keys in several messages
    #[arg(long, switch())]
    stream: bool,
}

#[derive(Args)]
#[group(skip)]
pub(super) struct Consistency {
    /// l for linearizable, s for serializable
    #[arg(long, text("l"))]
    consistency: String,
}

#[derive(Args)]
#[group(skip)]
struct RevisionFilters {
    /// Leave out keys that were created before this revision
    #[arg(long, revision())]
    min_create_rev: i64,
    /// Leave out keys that were created after this revision
    #[arg(long, revision())]
    max_create_rev: i64,
    /// Leave out keys that were changed last before this revision
    #[arg(long, revision())]
    min_mod_rev: i64,
    /// Leave out keys that were changed last after this revision
    #[arg(long, revision())]
    max_mod_rev: i64,
}

/// Stores a value. Without VALUE, reads it from standard input
#[derive(Args)]
#[group(skip)]
#[command(operands("KEY [VALUE]"))]
pub(super) struct PutArgs {
    #[arg(words())]
    words: Vec<Bytes>,
    /// Delete the key together with this lease
    #[arg(long, text("0"))]
    lease: String,
    /// Print the previous value
    #[arg(long, switch())]
    prev_kv: bool,
    /// Keep the value
    #[arg(long, switch())]
    ignore_value: bool,
    /// Keep the lease
    #[arg(long, switch())]
    ignore_lease: bool,
}

/// Deletes a key, or the keys from KEY up to RANGE_END
#[derive(Args)]
#[group(skip)]
#[command(operands("KEY [RANGE_END]"))]
pub(super) struct DelArgs {
    #[arg(words())]
    words: Vec<Bytes>,
    /// Delete all keys that begin with KEY
    #[arg(long, switch())]
    prefix: bool,
    /// Delete all keys from KEY on
    #[arg(long, switch())]
    from_key: bool,
    /// Print the deleted keys and values
    #[arg(long, switch())]
    prev_kv: bool,
    /// Delete a range without waiting for Ctrl-C first
    #[arg(long, switch())]
    range: bool,
}

/// Removes the history before a revision
#[derive(Args)]
#[group(skip)]
#[command(operands("REVISION"))]
pub(super) struct CompactionArgs {
    #[arg(words())]
    words: Vec<Bytes>,
    /// Wait until the history is removed from the disk
    #[arg(long, switch())]
    physical: bool,
}

pub(super) async fn get(
    client: &Client,
    GetArgs { range: args, yaml }: &GetArgs,
) -> Result<(), Failure> {
    let request = range_request(args)?;
    let output = client.options.output.check::<Keys>()?;
    if request.count_only && output.format != Format::Fields {
        return Err(Failure::arguments("--count-only is only for `--write-out=fields`"));
    }
    let is_value_only = args.print_value_only;
    if is_value_only && output.format != Format::Simple {
        return Err(Failure::arguments("--print-value-only is only for `--write-out=simple`"));
    }
    let secrets = yaml.requested(output, args.keys_only)?;
    let keys = match args.stream {
        true => client
            .call("get", async |member| stream(member, request.clone()).await)
            .await?
            .try_into()?,
        false => range(client, request).await?,
    };
    match secrets {
        Some(secrets) => yaml::print(&keys, secrets, is_value_only),
        None => Output { is_value_only, ..output }.print(&keys),
    }
}

pub(super) async fn range(client: &Client, request: RangeRequest) -> Result<Keys, Failure> {
    let call = async |member: Connection| member.kv().range(request.clone()).await;
    Ok(client.call("get", call).await?.try_into()?)
}

/// Reads a range that arrives in several messages.
async fn stream(
    member: Connection,
    request: RangeRequest,
) -> Result<Response<RangeResponse>, Status> {
    let mut messages = member.kv().range_stream(request).await?.into_inner();
    let mut all = RangeResponse::default();
    while let Some(message) = messages.message().await? {
        let part = message.range_response.unwrap_or_default();
        all.header = part.header.or(all.header);
        all.kvs.extend(part.kvs);
        all.more |= part.more;
        all.count = all.count.max(part.count);
    }
    Ok(Response::new(all))
}

pub(super) async fn put(client: &Client, args: &PutArgs) -> Result<(), Failure> {
    let output = client.options.output.check::<Put>()?;
    let from_input = || {
        let mut value = Vec::new();
        let is_read = io::stdin().lock().read_to_end(&mut value).is_ok() && !value.is_empty();
        is_read.then(|| value.into())
    };
    let request = put_request(args, from_input)?;
    let reply =
        client.call_once("put", async |member| member.kv().put(request.clone()).await).await?;
    output.print(&Put::try_from(reply)?)
}

pub(super) async fn del(client: &Client, args: &DelArgs) -> Result<(), Failure> {
    let output = client.options.output.check::<Deleted>()?;
    let request = delete_request(args)?;
    if args.words.len() == 2 && !args.range {
        warn(&format!(
            "Keys between {} and {} will be deleted. Please interrupt the command within next 2 seconds to cancel. \
             You can provide `--range` flag to avoid the delay.",
            quote(&request.key),
            quote(&request.range_end),
        ));
        tokio::time::sleep(DELETE_DELAY).await;
    }
    let call = async |member: Connection| member.kv().delete_range(request.clone()).await;
    output.print(&Deleted::try_from(client.call_once("del", call).await?)?)
}

pub(super) async fn compact(client: &Client, args: &CompactionArgs) -> Result<(), Failure> {
    let [revision] = &args.words[..] else {
        return Err(Failure::arguments("compaction needs a revision"));
    };
    let revision = quorate_proto::input::revision(&String::from_utf8_lossy(revision));
    let revision = revision.map_err(|error| Failure::new(Failure::ERROR, error.to_string()))?;
    let request = CompactionRequest { revision, physical: args.physical };
    client.call_once("compaction", async |member| member.kv().compact(request).await).await?;
    output::write(format!("compacted revision {revision}\n").as_bytes())
}

/// Returns the request of `get`.
pub(super) fn range_request(args: &RangeArgs) -> Result<RangeRequest, Failure> {
    let (key, range_end) = key_range("get", &args.words, args.prefix, args.from_key)?;
    if args.keys_only && args.count_only {
        return Err(Failure::arguments("--keys-only and --count-only exclude each other"));
    }
    let feature = |reason: String| Failure::new(Failure::FEATURE, reason);
    let between = |kind, min: i64, max: i64| match max > 0 && min > max {
        true => {
            Err(feature(format!("--min-{kind}-rev {min} is greater than --max-{kind}-rev {max}")))
        }
        false => Ok((min.max(0), max.max(0))),
    };
    let RevisionFilters { min_create_rev, max_create_rev, min_mod_rev, max_mod_rev } =
        args.revisions;
    let (min_create_revision, max_create_revision) =
        between("create", min_create_rev, max_create_rev)?;
    let (min_mod_revision, max_mod_revision) = between("mod", min_mod_rev, max_mod_rev)?;
    let order = args.order.as_str();
    let target = args.sort_by.as_str();
    let sort_order = match order.to_uppercase().as_str() {
        "" => SortOrder::None,
        "ASCEND" => SortOrder::Ascend,
        "DESCEND" => SortOrder::Descend,
        _ => return Err(feature(format!("bad sort order {order}; use ASCEND or DESCEND"))),
    };
    let sort_target = match target.to_uppercase().as_str() {
        "" | "KEY" => SortTarget::Key,
        "VERSION" => SortTarget::Version,
        "CREATE" => SortTarget::Create,
        "MODIFY" => SortTarget::Mod,
        "VALUE" => SortTarget::Value,
        _ => {
            let choices = "KEY, VERSION, CREATE, MODIFY or VALUE";
            return Err(feature(format!("bad sort target {target}; use {choices}")));
        }
    };
    // Keys come in ascending order anyway. Asked for it, the server reads the whole range before it applies the limit.
    let is_sorted = (sort_order, sort_target) == (SortOrder::Ascend, SortTarget::Key);
    let sort_order = if is_sorted { SortOrder::None } else { sort_order };
    Ok(RangeRequest {
        key,
        range_end,
        limit: args.limit,
        revision: args.rev.max(0),
        sort_order: sort_order.into(),
        sort_target: sort_target.into(),
        serializable: args.consistency.is_serializable()?,
        keys_only: args.keys_only,
        count_only: args.count_only,
        min_mod_revision,
        max_mod_revision,
        min_create_revision,
        max_create_revision,
    })
}

impl Consistency {
    pub(super) fn is_serializable(&self) -> Result<bool, Failure> {
        match self.consistency.as_str() {
            "l" => Ok(false),
            "s" => Ok(true),
            other => {
                let reason = format!("unknown consistency {other:?}; use l or s");
                Err(Failure::new(Failure::FEATURE, reason))
            }
        }
    }
}

/// Returns the request of `put`. `from_input` returns the value if the command line has none.
pub(super) fn put_request(
    args: &PutArgs,
    from_input: impl FnOnce() -> Option<Bytes>,
) -> Result<PutRequest, Failure> {
    let mut words = args.words.iter().cloned();
    let key = words.next().ok_or_else(|| Failure::arguments("put needs a key and a value"))?;
    let ignore_value = args.ignore_value;
    let value = match words.next() {
        Some(_) if ignore_value => {
            return Err(Failure::arguments("put takes no value if --ignore-value is set"));
        }
        None if ignore_value => Bytes::new(),
        Some(value) => value,
        None => from_input().ok_or_else(|| {
            Failure::arguments("put needs a value: as an argument, or from standard input")
        })?,
    };
    let lease = hex_id(args.lease.as_bytes()).and_then(|id| i64::try_from(id).ok());
    Ok(PutRequest {
        key,
        value,
        lease: lease
            .ok_or_else(|| Failure::arguments("--lease is no hexadecimal ID of a lease"))?,
        prev_kv: args.prev_kv,
        ignore_value,
        ignore_lease: args.ignore_lease,
    })
}

/// Returns the request of `del`.
pub(super) fn delete_request(args: &DelArgs) -> Result<DeleteRangeRequest, Failure> {
    if args.words.len() > 2 {
        return Err(Failure::arguments("del takes a key and at most one end of a range"));
    }
    let (key, range_end) = key_range("del", &args.words, args.prefix, args.from_key)?;
    Ok(DeleteRangeRequest { key, range_end, prev_kv: args.prev_kv })
}

/// Returns the range that the arguments, `--prefix` and `--from-key` describe.
fn key_range(
    command: &str,
    words: &[Bytes],
    is_prefix: bool,
    is_from_key: bool,
) -> Result<(Bytes, Bytes), Failure> {
    let mut words = words.iter().cloned();
    let key = words.next().ok_or_else(|| Failure::arguments(format!("{command} needs a key")))?;
    range_of(key, words.next(), is_prefix, is_from_key)
}

/// Applies `--prefix` and `--from-key` to a key.
pub(super) fn range_of(
    key: Bytes,
    end: Option<Bytes>,
    is_prefix: bool,
    is_from_key: bool,
) -> Result<(Bytes, Bytes), Failure> {
    match (is_prefix, is_from_key, end) {
        (true, true, _) => Err(Failure::arguments("--prefix and --from-key exclude each other")),
        (true, _, Some(_)) | (_, true, Some(_)) => Err(Failure::arguments(
            "--prefix and --from-key take one key, without the end of a range",
        )),
        (true, _, None) => Ok(prefix_range(key)),
        (_, true, None) => Ok((if key.is_empty() { NO_END } else { key }, NO_END)),
        (_, _, end) => Ok((key, end.unwrap_or_default())),
    }
}
