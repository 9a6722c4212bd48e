//! `quorate snapshot list`: shows the snapshots and archives in a target.

use clap::Args;
use quorate_backup::archive::time_text;
use quorate_backup::commands::error::{SnapshotError, listing_failed};
use quorate_backup::location::{Folder, Location};
use quorate_backup::survey::{Backup, Choice, Lineage, Survey};
use quorate_base::text::escaped;
use quorate_proto::columns::align;
use quorate_proto::targets::{ListedBackup, Listing, Newest};

use super::invocation::DIRECTORY_HELP;
use super::terminal::{say, warn};

/// Follows a table in which a snapshot has no cluster ID.
const UNKNOWN_CLUSTER: &str = "\
CLUSTER is - for a snapshot whose cluster ID is unknown. A listing does not open snapshots, and a
save to a directory usually writes no manifest (NAME.json) with that ID. If the snapshots may be
from different clusters, as after a restore, choose by time and not by revision. The time of such a
snapshot is the modification time of its file, which a copy can change.";

/// Lists the snapshots and archives in a directory or a bucket; needs no key
#[derive(Args)]
#[group(skip)]
#[command(after_help = "Example:\n  quorate snapshot list s3://bucket/saved")]
pub(super) struct ListArgs {
    #[arg(value_name = "TARGET", help = DIRECTORY_HELP)]
    pub(super) place: String,
    /// Output format
    #[arg(long, short, value_name = "FORMAT", default_value = "simple")]
    #[arg(value_parser = ["simple", "table", "json"])]
    write_out: String,
}

pub(super) async fn run(target: &Location, args: &ListArgs) -> Result<(), SnapshotError> {
    let listed = async { Survey::of(&Folder::open_target(target)?).await };
    let survey = listed.await.map_err(listing_failed(target))?;
    let listing = listing(&survey);
    if args.write_out == "json" {
        return say(&serde_json::json!(listing).to_string());
    }
    listing.defects.iter().for_each(|defect| warn(&escaped(defect.as_bytes())));
    match listing.backups.is_empty() {
        true => say(&format!("The folder {target} has no backup."))?,
        false => say(&table(&listing))?,
    }
    if listing.backups.iter().any(|backup| backup.cluster.is_none()) {
        say(UNKNOWN_CLUSTER)?;
    }
    let mut folders = survey.other_folders.iter().map(|name| target.join(name).to_string());
    folders.try_for_each(|folder| say(&format!("Not searched: {}", escaped(folder.as_bytes()))))
}

fn listing(survey: &Survey) -> Listing {
    let mut listing = Listing {
        backups: survey.backups.iter().map(listed).collect(),
        defects: survey.defects.iter().map(|defect| defect.text.clone()).collect(),
        ..Listing::default()
    };
    listing.defects.extend(survey.gaps.refusals.iter().cloned());
    for owner in survey.owners() {
        let mut obstacles = survey.obstacles(owner);
        obstacles.retain(|text| !listing.defects.contains(text));
        listing.defects.extend(obstacles);
        let mut newest = Newest { owner: owner.to_owned(), ..Newest::default() };
        match Lineage::of(survey, owner).choose() {
            Choice::Nothing => continue,
            Choice::Newest(backup) => newest.backup = Some(backup.id()),
            Choice::Doubt(doubt, candidates) => {
                newest.doubt = Some(doubt.to_string());
                newest.candidates = candidates.into_iter().map(Backup::id).collect();
            }
        }
        listing.newest.push(newest);
    }
    listing
}

fn listed(backup: &Backup) -> ListedBackup {
    ListedBackup {
        id: backup.id(),
        name: backup.name.clone(),
        is_archive: backup.timeline.is_some(),
        owner: backup.owner.clone(),
        cluster: backup.cluster.map(|id| format!("{id:x}")),
        from_revision: backup.from_revision,
        to_revision: backup.newest().map(|end| end.revision),
        from_time: time_text(backup.from_ms),
        to_time: time_text(backup.to_ms),
        timeline: backup.timeline.map(|id| id.to_string()),
        is_encrypted: backup.is_encrypted,
        may_be_stale: backup.may_be_stale,
    }
}

fn table(listing: &Listing) -> String {
    let row = |it: &ListedBackup| it.row(escaped(it.name.as_bytes()), &listing.newest);
    let mut rows = vec![ListedBackup::titles("BACKUP")];
    rows.extend(listing.backups.iter().map(row));
    let doubts = listing.newest.iter().filter_map(Newest::doubt_line);
    std::iter::once(align(&rows)).chain(doubts).collect::<Vec<_>>().join("\n")
}
