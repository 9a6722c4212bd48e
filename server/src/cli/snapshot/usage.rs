//! `snapshot usage`: the report of `ctl usage` for a snapshot of Quorate or etcd.
//!
//! A snapshot has its rows in revision order, so the sums of all keys with the prefix are held in memory.

use std::collections::BTreeMap;
use std::io;

use clap::Args;
use quorate_backup::archive::Archive;
use quorate_backup::commands::error::{SnapshotError, failed};
use quorate_backup::commands::snapshots::{fetch, open};
use quorate_backup::location::Location;
use quorate_logic::mvcc::{KeyRows, Row, RowKey, stored};
use quorate_logic::usage::Tally;
use quorate_proto::etcdserverpb::ResponseHeader;
use quorate_proto::insightpb::{UsageRequest, UsageResponse};
use quorate_storage::backup::{Image, ImageError};

use super::invocation::{Invocation, SNAPSHOT_HELP};
use super::terminal::Terminal;
use crate::cli::common::failure::Failure;
use crate::cli::common::flags::ArgForms as _;
use crate::cli::common::usage::{self, UsageFlags};
use crate::client::usage::{Source, Usage};

/// Shows which prefixes and keys take the space in a snapshot, also one of etcd
#[derive(Args)]
#[group(skip)]
#[command(after_help = "Example:\n  quorate snapshot usage saved.db")]
pub(super) struct UsageArgs {
    #[arg(value_name = "SNAPSHOT", help = SNAPSHOT_HELP)]
    pub(super) place: String,
    #[command(flatten)]
    usage: UsageFlags,
    /// Output format: simple or json
    #[arg(long, short, text("simple"), value_name = "FORMAT")]
    write_out: String,
}

pub(super) async fn run(
    Invocation { place, keyring, .. }: &Invocation<'_>,
    args: &UsageArgs,
) -> Result<(), SnapshotError> {
    let refused = |reason: String| failed("show the usage")(io::Error::other(reason));
    let explain = |failure: Failure| refused(failure.to_string());
    let request = args.usage.request().map_err(explain)?;
    let print = usage::printer(&args.write_out).map_err(explain)?;

    if Archive::find(place, keyring.clone()).await.is_some() {
        return Err(refused(format!("{place} is a directory or an archive; name a snapshot file")));
    }
    let file = fetch(&Terminal, place, keyring).await?;
    let image = open(file.path(), place)?;
    match image.check_digest() {
        // A copy of etcd's `member/snap/db` has no digest.
        Ok(()) | Err(ImageError::NoDigest { .. }) => {}
        Err(error) => return Err(error.into()),
    }
    let response = add_up(&image, place, &request)?;
    print(&Usage { response, source: Source::Snapshot, store: None }).map_err(explain)
}

fn add_up(
    image: &Image,
    place: &Location,
    request: &UsageRequest,
) -> Result<UsageResponse, SnapshotError> {
    let mut keys = BTreeMap::<Vec<u8>, KeyRows>::new();
    let mut header = ResponseHeader::default();
    let mut records = image.records("key");
    while let Some((key, stored)) = records.next_record()? {
        let corrupt = || SnapshotError::Row { path: place.to_string(), key: format!("{key:?}") };
        let row = Row { key: RowKey::decode(&key).ok_or_else(corrupt)?, stored };
        header.revision = row.key.revision().main;
        let kv = stored::decode(&row.stored).ok_or_else(corrupt)?;
        // An empty row marks only a revision.
        if !row.stored.is_empty() && kv.key.starts_with(&request.prefix) {
            // The key is copied, because it would keep its whole page in memory.
            keys.entry(kv.key.to_vec()).or_default().push(&row, kv.numbers);
        }
    }

    let mut tally = Tally::new(request);
    for (key, rows) in keys {
        tally.add(&key, rows);
    }
    Ok(UsageResponse { header: Some(header), ..tally.finish() })
}
