//! `get`, `put`, `del` and `compaction`, with the requests that a transaction shares with them.

use std::io::{self, Read as _};
use std::time::Duration;

use bytes::Bytes;
use clap::ArgMatches;
use quorate_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use quorate_proto::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, PutRequest, RangeRequest, RangeResponse,
};
use tonic::{Response, Status};

use super::args::{integer, is_set, text, warn, words};
use super::client::{Client, Connection};
use super::encode::quote;
use super::output::{self, Format, Output};
use super::replies::{Deleted, Keys, Put};
use super::{Failure, hex_id, yaml};
pub(super) use crate::logic::mvcc::prefix_range;

/// The end of a range that has no end.
pub(super) const NO_END: Bytes = Bytes::from_static(b"\0");
/// Time for Ctrl-C before a range is deleted whose end may be a mistake.
const DELETE_DELAY: Duration = Duration::from_secs(2);

pub(super) async fn get(client: &Client, args: &ArgMatches) -> Result<(), Failure> {
    let request = range_request(args)?;
    let output = client.options.output.check::<Keys>()?;
    if request.count_only && output.format != Format::Fields {
        return Err(Failure::arguments("--count-only is only for `--write-out=fields`"));
    }
    let is_value_only = is_set(args, "print-value-only");
    if is_value_only && output.format != Format::Simple {
        return Err(Failure::arguments("--print-value-only is only for `--write-out=simple`"));
    }
    let secrets = yaml::requested(args, output)?;
    let keys = match is_set(args, "stream") {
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

pub(super) async fn put(client: &Client, args: &ArgMatches) -> Result<(), Failure> {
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

pub(super) async fn del(client: &Client, args: &ArgMatches) -> Result<(), Failure> {
    let output = client.options.output.check::<Deleted>()?;
    let request = delete_request(args)?;
    if words(args).len() == 2 && !is_set(args, "range") {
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

pub(super) async fn compact(client: &Client, args: &ArgMatches) -> Result<(), Failure> {
    let words = words(args);
    let [revision] = &words[..] else {
        return Err(Failure::arguments("compaction needs a revision"));
    };
    let revision = quorate_proto::input::revision(&String::from_utf8_lossy(revision));
    let revision = revision.map_err(|error| Failure::new(Failure::ERROR, error.to_string()))?;
    let request = CompactionRequest { revision, physical: is_set(args, "physical") };
    client.call_once("compaction", async |member| member.kv().compact(request).await).await?;
    output::write(format!("compacted revision {revision}\n").as_bytes())
}

/// Returns the request of `get`.
pub(super) fn range_request(args: &ArgMatches) -> Result<RangeRequest, Failure> {
    let (key, range_end) = key_range(args, "get")?;
    if is_set(args, "keys-only") && is_set(args, "count-only") {
        return Err(Failure::arguments("--keys-only and --count-only exclude each other"));
    }
    let feature = |reason: String| Failure::new(Failure::FEATURE, reason);
    let between = |first, last| match (integer(args, first), integer(args, last)) {
        (min, max) if max > 0 && min > max => {
            Err(feature(format!("--{first} {min} is greater than --{last} {max}")))
        }
        (min, max) => Ok((min.max(0), max.max(0))),
    };
    let (min_create_revision, max_create_revision) = between("min-create-rev", "max-create-rev")?;
    let (min_mod_revision, max_mod_revision) = between("min-mod-rev", "max-mod-rev")?;
    let (order, target) = (text(args, "order"), text(args, "sort-by"));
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
        limit: integer(args, "limit"),
        revision: integer(args, "rev").max(0),
        sort_order: sort_order.into(),
        sort_target: sort_target.into(),
        serializable: is_serializable(args)?,
        keys_only: is_set(args, "keys-only"),
        count_only: is_set(args, "count-only"),
        min_mod_revision,
        max_mod_revision,
        min_create_revision,
        max_create_revision,
    })
}

pub(super) fn is_serializable(args: &ArgMatches) -> Result<bool, Failure> {
    match text(args, "consistency") {
        "l" => Ok(false),
        "s" => Ok(true),
        other => {
            let reason = format!("unknown consistency {other:?}; use l or s");
            Err(Failure::new(Failure::FEATURE, reason))
        }
    }
}

/// Returns the request of `put`. `from_input` returns the value if the command line has none.
pub(super) fn put_request(
    args: &ArgMatches,
    from_input: impl FnOnce() -> Option<Bytes>,
) -> Result<PutRequest, Failure> {
    let mut words = words(args).into_iter();
    let key = words.next().ok_or_else(|| Failure::arguments("put needs a key and a value"))?;
    let ignore_value = is_set(args, "ignore-value");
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
    let lease = hex_id(text(args, "lease").as_bytes()).and_then(|id| i64::try_from(id).ok());
    Ok(PutRequest {
        key,
        value,
        lease: lease
            .ok_or_else(|| Failure::arguments("--lease is no hexadecimal ID of a lease"))?,
        prev_kv: is_set(args, "prev-kv"),
        ignore_value,
        ignore_lease: is_set(args, "ignore-lease"),
    })
}

/// Returns the request of `del`.
pub(super) fn delete_request(args: &ArgMatches) -> Result<DeleteRangeRequest, Failure> {
    if words(args).len() > 2 {
        return Err(Failure::arguments("del takes a key and at most one end of a range"));
    }
    let (key, range_end) = key_range(args, "del")?;
    Ok(DeleteRangeRequest { key, range_end, prev_kv: is_set(args, "prev-kv") })
}

/// Returns the range that the arguments, `--prefix` and `--from-key` describe.
fn key_range(args: &ArgMatches, command: &str) -> Result<(Bytes, Bytes), Failure> {
    let mut words = words(args).into_iter();
    let key = words.next().ok_or_else(|| Failure::arguments(format!("{command} needs a key")))?;
    range_of(args, key, words.next())
}

/// Applies `--prefix` and `--from-key` to a key.
pub(super) fn range_of(
    args: &ArgMatches,
    key: Bytes,
    end: Option<Bytes>,
) -> Result<(Bytes, Bytes), Failure> {
    match (is_set(args, "prefix"), is_set(args, "from-key"), end) {
        (true, true, _) => Err(Failure::arguments("--prefix and --from-key exclude each other")),
        (true, _, Some(_)) | (_, true, Some(_)) => Err(Failure::arguments(
            "--prefix and --from-key take one key, without the end of a range",
        )),
        (true, _, None) => Ok(prefix_range(key)),
        (_, true, None) => Ok((if key.is_empty() { NO_END } else { key }, NO_END)),
        (_, _, end) => Ok((key, end.unwrap_or_default())),
    }
}
