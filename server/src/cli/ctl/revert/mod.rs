//! `revert`: puts the keys of a prefix back to an earlier revision, through the public API.
//!
//! ```text
//! plan    compares the keys at two revisions, and keeps the differences
//! write   writes each difference, if its key is unchanged
//! report  prints the differences, the skipped keys and the totals
//! ```
//!
//! The whole plan is read and printed before the first write. So the command writes only changes that it has shown,
//! and a compaction cannot stop it halfway.

mod plan;
mod report;
mod write;

use std::collections::BTreeMap;
use std::os::unix::ffi::OsStringExt as _;

use bytes::Bytes;
use clap::ArgMatches;
use quorate_proto::etcdserverpb::{LeaseTimeToLiveRequest, RangeRequest};

use self::plan::{Differences, Plan};
use self::report::{Line, Obstacle, Totals};
use super::args::{all, integer, is_set};
use super::client::{Client, Connection};
use super::kv::{self, prefix_range};
use super::{Failure, say};

const COMPACTED: &str = "required revision has been compacted";
const DENIED: &str = "permission denied";
/// The plan remembers for this many leases whether they exist.
const KNOWN_LEASES_MAX: usize = 10_000;

/// The keys and the two revisions that the command compares.
struct Scope {
    key: Bytes,
    range_end: Bytes,
    from_revision: i64,
    to_revision: i64,
}

pub(super) async fn run(client: &Client, args: &ArgMatches) -> Result<(), Failure> {
    let output = client.options.output.check::<Line<'_>>()?;
    let (plan, mut totals) = read(client, args).await.map_err(|failure| {
        let remedy = "; the user needs read permission on the whole prefix";
        let remedy = if failure.is_caused_by(DENIED) { remedy } else { "" };
        with_remedy(failure, &format!("{remedy}; nothing was written"))
    })?;
    if !is_set(args, "yes") {
        output.print(&totals)?;
        if totals.planned > 0 {
            let from = totals.from_revision;
            say(&format!("To write exactly these changes, add --from-revision {from} --yes"));
        }
        return Ok(());
    }
    totals.reverted = Some(0);
    let written = write::all(client, plan, &mut totals).await;
    let printed = output.print(&totals);
    written.map_err(|failure| {
        let remedy = format!(
            "; the revert is incomplete, and its last transaction may still take effect; \
             to continue, repeat the command with --from-revision {}",
            totals.from_revision
        );
        with_remedy(failure, &remedy)
    })?;
    printed?;
    match totals.skipped {
        0 => Ok(()),
        keys => Err(Failure::new(Failure::ERROR, format!("keys that were not reverted: {keys}"))),
    }
}

/// Extends the reason. A usage error and a closed pipe stay as they are.
fn with_remedy(failure: Failure, remedy: &str) -> Failure {
    match failure {
        Failure::Command { code, reason } if !reason.is_empty() => {
            Failure::new(code, reason + remedy)
        }
        other => other,
    }
}

/// Reads and prints all changes. The plan stays empty without `--yes`.
async fn read(client: &Client, args: &ArgMatches) -> Result<(Plan, Totals), Failure> {
    let scope = Scope::read(client, args).await?;
    let (output, is_kept) = (client.options.output, is_set(args, "yes"));
    let (mut plan, mut totals) = (Plan::new(), Totals::new(&scope));
    let (mut differences, mut leases) = (Differences::new(client, &scope), BTreeMap::new());
    loop {
        let change = match differences.next().await {
            Ok(Some(change)) => change,
            Ok(None) => return Ok((plan, totals)),
            Err(failure) if failure.is_caused_by(COMPACTED) => {
                let reason = format!("revision {} has been compacted", scope.to_revision);
                return Err(refuse_revision(client, &scope.key, &reason).await?);
            }
            Err(failure) => return Err(failure),
        };
        if change.lease != 0 && !lease_exists(client, change.lease, &mut leases).await? {
            totals.skipped += 1;
            output.print(&Line { change: &change, obstacle: Some(Obstacle::LeaseGone) })?;
            continue;
        }
        totals.planned += 1;
        output.print(&Line { change: &change, obstacle: None })?;
        if is_kept {
            plan.push(&change)?;
        }
    }
}

impl Scope {
    async fn read(client: &Client, args: &ArgMatches) -> Result<Self, Failure> {
        let prefix = all(args, "prefix").pop().unwrap_or_default().into_vec();
        // An unset shell variable must not select the whole store.
        if prefix.is_empty() != is_set(args, "all-keys") {
            return Err(Failure::arguments(
                "revert needs either a --prefix that is not empty, or --all-keys",
            ));
        }
        let (to_revision, given) = (integer(args, "to-revision"), integer(args, "from-revision"));
        if to_revision < 1 {
            return Err(Failure::arguments("revert needs a --to-revision of 1 or more"));
        }
        if given != 0 && given < to_revision {
            return Err(Failure::arguments("--from-revision must not be less than --to-revision"));
        }
        let (key, range_end) = prefix_range(prefix.into());
        let current = probe(client, &key, 0).await?;
        let newest = given.max(to_revision);
        if newest > current {
            let reason = format!("revision {newest} is in the future");
            return Err(refuse_revision(client, &key, &reason).await?);
        }
        let from_revision = if given == 0 { current } else { given };
        Ok(Self { key, range_end, from_revision, to_revision })
    }
}

/// Reads one key at a revision, and returns the current revision.
async fn probe(client: &Client, key: &Bytes, revision: i64) -> Result<i64, Failure> {
    let request =
        RangeRequest { key: key.clone(), revision, count_only: true, ..Default::default() };
    Ok(kv::range(client, request).await?.header.map_or(0, |header| header.revision))
}

/// Returns a failure that names the readable revisions. A range does not report the oldest one, so this bisects.
async fn refuse_revision(client: &Client, key: &Bytes, reason: &str) -> Result<Failure, Failure> {
    let current = probe(client, key, 0).await?;
    let (mut unreadable, mut oldest) = (0, current);
    while unreadable + 1 < oldest {
        let middle = unreadable.midpoint(oldest);
        match probe(client, key, middle).await {
            Ok(_) => oldest = middle,
            Err(failure) if failure.is_caused_by(COMPACTED) => unreadable = middle,
            Err(failure) => return Err(failure),
        }
    }
    let remedy = format!("choose a revision from {oldest} to {current}, or restore a backup");
    Ok(Failure::new(Failure::ERROR, format!("{reason}; {remedy}")))
}

async fn lease_exists(
    client: &Client,
    id: i64,
    known: &mut BTreeMap<i64, bool>,
) -> Result<bool, Failure> {
    if let Some(exists) = known.get(&id) {
        return Ok(*exists);
    }
    let request = LeaseTimeToLiveRequest { id, keys: false };
    let call = async |member: Connection| member.lease().lease_time_to_live(request).await;
    let exists = client.call("lease timetolive", call).await?.ttl >= 0;
    if known.len() == KNOWN_LEASES_MAX {
        known.clear();
    }
    known.insert(id, exists);
    Ok(exists)
}
