//! Turns the flags of `restore` into the source of a restore, and lists the targets if the flags need that.
//!
//! A cluster's own archive needs no listing. So a user who may not create Jobs still restores from it.

use k8s_openapi::api::core::v1::LocalObjectReference;
use k8s_openapi::jiff::{SignedDuration, Timestamp};
use serde::Serialize;
use serde_json::Value;

use super::choice::{Catalog, Entry, Moment, Refusal};
use super::options::Options;
use crate::api::v1alpha1::{Archive, QuorateBackupSchedule, QuorateCluster};
use crate::plugin::error::{Result, fail};
use crate::plugin::kinds::{Kind as _, WithStatus as _};
use crate::plugin::kubectl::Kubectl;
use crate::plugin::targets::{Listed, Search, describe, shown_flag, url};
use crate::plugin::text::progress;
use crate::plugin::{backup, cluster};

/// A refusal names this many candidates, the latest first.
const CANDIDATES_MAX: usize = 10;
/// A running archiver uploads at least every 10 s.
const GROWTH_TIME: SignedDuration = SignedDuration::from_secs(30);

/// The part of a request that names the data.
#[derive(Serialize)]
#[serde(untagged, rename_all_fields = "camelCase")]
pub(super) enum Source {
    Backup {
        backup_ref: LocalObjectReference,
    },
    Former {
        former_cluster: String,
        #[serde(skip_serializing_if = "Vec::is_empty")]
        skip_claims: Vec<String>,
    },
    /// The archive of a schedule.
    Archive {
        archive: Box<Archive>,
    },
    Listed(Found),
}

/// A backup from a listing.
#[derive(Serialize, Debug)]
#[serde(transparent)]
pub(super) struct Found {
    /// The value of `bootstrap.fromBackup`.
    pub(super) fields: Value,
    #[serde(skip)]
    pub(super) description: String,
    #[serde(skip)]
    pub(super) warnings: Vec<String>,
}

/// The facts from which a source is chosen.
struct Chooser<'a> {
    kubectl: &'a Kubectl,
    options: &'a Options,
    catalog: Catalog<'a>,
    /// The ID of the cluster that is replaced. Empty for a new cluster.
    cluster_id: &'a str,
    now: Timestamp,
}

/// Returns the source for a cluster that exists.
pub(super) fn in_place(
    kubectl: &Kubectl,
    options: &Options,
    cluster: &QuorateCluster,
) -> Result<Source> {
    if let Some(name) = options.point.backup.clone() {
        return Ok(Source::Backup { backup_ref: LocalObjectReference { name } });
    } else if let Some(former_cluster) = options.point.former_cluster.clone() {
        return Ok(Source::Former { former_cluster, skip_claims: options.skip_claim.clone() });
    }

    // Find the cluster's own archive.
    let mut schedules = kubectl.list_of(cluster.name())?;
    let has_archive = |it: &QuorateBackupSchedule| {
        it.spec.continuous.is_some() || it.status().continuous.is_some()
    };
    schedules.retain(|schedule| options.schedule.is_some() || has_archive(schedule));
    let what = "schedule with continuous backups";
    let own = backup::choose(&schedules, options.schedule.as_deref(), what);
    let is_explicit = options.id.is_some() || options.target.name_a_target();
    let moment = options.moment();
    let own = match own {
        _ if is_explicit => None,
        Err(error) if moment.is_some() && !schedules.is_empty() => return Err(error),
        Err(error) if moment.is_some() => {
            progress(&format!("warning: {error}"));
            None
        }
        own => own.ok(),
    };
    if let Some(own) = own.filter(|own| moment.is_some_and(|moment| reports(own, moment))) {
        return Ok(archive_source(own.name(), options));
    }

    // List the targets. A moment is searched only beside the own archive.
    let schedule = own.filter(|_| moment.is_some()).map(|own| own.name());
    let schedule = schedule.or(options.schedule.as_deref());
    let search = Search::new(kubectl, &options.target, Some(cluster.name()), schedule);
    let listings = match (search.and_then(|search| search.list_all()), own) {
        (Ok(listings), _) => listings,
        (Err(error), Some(own)) if moment.is_some() || error.is_forbidden() => {
            let risk = if moment.is_some() { "" } else { ", although other backups may be newer" };
            progress(&format!("warning: using only the archive of {}{risk}: {error}", own.name()));
            return Ok(archive_source(own.name(), options));
        }
        (Err(error), _) => return Err(error),
    };
    let chooser = Chooser::new(kubectl, options, &listings, Some(cluster));
    match own {
        Some(own) => chooser.beside(own),
        None => chooser.find().map(Source::Listed),
    }
}

/// Returns the source for a cluster that does not exist.
pub(super) fn of_new(kubectl: &Kubectl, options: &Options, listings: &[Listed]) -> Result<Found> {
    Chooser::new(kubectl, options, listings, None).find()
}

/// Returns whether the status of a schedule shows that its archive has the moment. The status has no first revision.
fn reports(schedule: &QuorateBackupSchedule, moment: Moment) -> bool {
    let (Some(archive), Moment::Time(time)) = (&schedule.status().continuous, moment) else {
        return false;
    };
    // The status lags behind a running archiver.
    let has_end =
        archive.lag_seconds.is_some() || archive.to.as_ref().is_some_and(|to| time <= to.0);
    has_end && archive.from.as_ref().is_some_and(|from| from.0 <= time)
}

/// Without a time and a revision, the Job finds the end of the archive. The status of the schedule lags behind that end.
pub(super) fn archive_source(schedule: &str, options: &Options) -> Source {
    let point = &options.point;
    let archive = Archive {
        schedule_ref: Some(LocalObjectReference { name: schedule.to_owned() }),
        name: None,
        target: None,
        encryption: None,
        to_time: point.to_time.map(|time| time.to_string()),
        to_revision: point.to_revision,
        timeline: options.timeline.clone(),
    };
    Source::Archive { archive: Box::new(archive) }
}

impl<'a> Chooser<'a> {
    fn new(
        kubectl: &'a Kubectl,
        options: &'a Options,
        listings: &'a [Listed],
        cluster: Option<&'a QuorateCluster>,
    ) -> Self {
        let namespace = listings.first().map_or("", |listed| &listed.namespace);
        let owner = format!("{namespace}/{}", options.cluster.name);
        let cluster_id = cluster.map_or("", cluster::id);
        let former = cluster.map(|cluster| cluster.status_or_default().former_clusters);
        let mut cluster_ids = former.unwrap_or_default();
        cluster_ids.push(cluster_id.to_owned());
        let catalog = Catalog { listings, owner, cluster_ids };
        Self { kubectl, options, catalog, cluster_id, now: Timestamp::now() }
    }

    /// Prefers the archive of the cluster's schedule, unless the listing shows that the wanted state is elsewhere.
    fn beside(&self, schedule: &QuorateBackupSchedule) -> Result<Source> {
        let archive = schedule.status().continuous.as_ref().map_or("", |it| &it.archive);
        let is_own = match self.options.moment() {
            // The listed end of a running cluster's archive is already outdated.
            None => self.catalog.newest().is_ok_and(|Entry { backup, .. }| {
                backup.name == archive && backup.cluster.as_deref() == Some(self.cluster_id)
            }),
            Some(moment) => {
                let mut candidates = self.catalog.own_with(moment);
                let is_own = candidates.is_empty() || self.catalog.archive_has(archive, moment);
                if candidates.is_empty() {
                    candidates = self.catalog.at(moment).err().map_or(vec![], |it| it.candidates);
                }
                candidates.retain(|it| it.backup.name != archive);
                if is_own && !candidates.is_empty() {
                    let reason = format!("warning: other archives may have {moment}");
                    progress(&self.explain(Refusal { reason, candidates }));
                }
                // If no archive has the moment, the restore names the nearest ones.
                is_own
            }
        };
        match is_own {
            true => Ok(archive_source(schedule.name(), self.options)),
            false => self.find().map(Source::Listed),
        }
    }

    fn find(&self) -> Result<Found> {
        let moment = self.options.moment();
        let choice = match (&self.options.id, moment) {
            (Some(id), _) => self.catalog.by_id(id),
            (None, Some(moment)) => self.catalog.at(moment),
            (None, None) => self.catalog.newest(),
        };
        let entry = choice.or_else(|refusal| {
            let list = self.command("backups", "");
            fail(format!(
                "{}\nNothing is restored. `{list}` shows all backups.",
                self.explain(refusal)
            ))
        })?;
        let state = moment.map(|moment| format!("{moment} from ")).unwrap_or_default();
        Ok(Found {
            fields: entry.source(moment, self.options.timeline.as_deref())?,
            description: format!("{state}{} in {}", describe(entry.backup), url(entry.target())),
            warnings: self.warnings(entry),
        })
    }

    /// Returns the reasons why the user may not want this backup. They only warn, so a clock may cause one.
    fn warnings(&self, entry: Entry) -> Vec<String> {
        let backup = entry.backup;
        let wants_end = self.options.moment().is_none();
        let is_recent =
            backup.to_time.parse().is_ok_and(|end| self.now.duration_since(end) < GROWTH_TIME);
        let has_key = !entry.listed.known.keys.is_empty();
        let facts = [
            (!self.catalog.is_own(backup), "this backup is not known to be of this cluster"),
            (
                backup.may_be_stale,
                "this snapshot was saved without a quorum, so it may lack the last writes",
            ),
            (
                has_key && !backup.is_encrypted,
                "this backup is not encrypted, although its target has a key",
            ),
            (
                wants_end && backup.is_archive && is_recent,
                "this archive may still grow; later writes are not restored",
            ),
            (
                wants_end && self.options.timeline.is_some(),
                "--timeline may choose an older state than the listed one",
            ),
        ];
        let mut warnings: Vec<String> = facts
            .iter()
            .filter(|(is_true, _)| *is_true)
            .map(|(_, text)| (*text).to_owned())
            .collect();
        let mut others = match self.catalog.newest() {
            Ok(newest) => Refusal {
                reason: "this is not the newest state".to_owned(),
                candidates: vec![newest],
            },
            Err(refusal) => Refusal {
                reason: format!("others may be newer, because {}", refusal.reason),
                ..refusal
            },
        };
        others.candidates.retain(|other| other.backup != backup);
        // A user who names a time or a revision wants older data.
        if wants_end && !others.candidates.is_empty() {
            warnings.push(self.explain(others));
        }
        warnings
    }

    /// Returns the reason, and each candidate with the command that restores it.
    fn explain(&self, Refusal { reason, mut candidates }: Refusal) -> String {
        candidates.sort_by(|a, b| b.backup.to_time.cmp(&a.backup.to_time));
        let point = self.options.moment_flags();
        let mut lines = vec![reason];
        // Any writer of the bucket chooses IDs, and a line break could forge a command.
        candidates.retain(|it| !it.backup.id.contains(char::is_control));
        for Entry { backup, .. } in candidates.iter().take(CANDIDATES_MAX) {
            let command = self.command("restore", &(shown_flag("id", Some(&backup.id)) + &point));
            let stale = if backup.may_be_stale { ", saved without a quorum" } else { "" };
            lines.push(format!("  {}{stale}:\n    {command}", describe(backup)));
        }
        if candidates.len() > CANDIDATES_MAX {
            lines.push(format!("  and {} more", candidates.len() - CANDIDATES_MAX));
        }
        lines.join("\n")
    }

    fn command(&self, command: &str, flags: &str) -> String {
        let (name, target) = (&self.options.cluster.name, self.options.target_flags());
        self.kubectl.shown(&format!("quorate {command} {name}{flags}{target}"))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use serde_json::json;

    use super::super::choice::tests::{OWNER, backup, catalog, listed, time};
    use super::super::options::tests::options;
    use super::*;
    use crate::plugin::kinds::tests::object;

    /// The cluster `b` was installed again, and has a new archive.
    fn choosing<T>(flags: &str, newest: Value, choose: impl Fn(&Chooser) -> T) -> T {
        let backups = [
            backup("first@a", Some(OWNER), 1, 10),
            backup("second@a", Some(OWNER), 9, 22),
            backup("own@b", Some(OWNER), 20, 30),
            backup("s.db", Some(OWNER), 5, 5),
        ];
        choose(&Chooser {
            kubectl: &Kubectl::new(Default::default(), Duration::ZERO),
            options: &options(flags).unwrap(),
            catalog: catalog(&[listed(&backups, newest)]),
            cluster_id: "b",
            now: time(59).parse().unwrap(),
        })
    }

    fn schedule(archive: &Value) -> QuorateBackupSchedule {
        object(json!({"metadata": {"name": "n"}, "status": {"continuous": archive}}))
    }

    /// Returns the name of the archive or of its schedule, or the error.
    fn archive(flags: &str, newest: Value) -> String {
        let own = schedule(&json!({"archive": "own"}));
        match choosing(flags, newest, |chooser| chooser.beside(&own)) {
            Ok(source) => {
                let archive = &json!(source)["archive"];
                archive.get("scheduleRef").unwrap_or(archive)["name"].as_str().unwrap().to_owned()
            }
            Err(error) => error.to_string(),
        }
    }

    #[test]
    fn earlier_second_comes_from_the_former_archive() {
        for (minute, expected) in [(2, "first"), (15, "second"), (21, "n"), (40, "n")] {
            assert_eq!(archive(&format!("--to-time {}", time(minute)), Value::Null), expected);
            assert_eq!(archive(&format!("--to-revision {minute}"), Value::Null), expected);
        }
        let refusal = archive("--to-revision 9 --schedule n", Value::Null);
        for id in ["first@a", "second@a"] {
            let command =
                format!("kubectl quorate restore demo --id={id} --to-revision=9 --schedule=n");
            assert!(refusal.contains(&command), "{refusal}");
        }
    }

    #[test]
    fn own_archive_never_overrules_the_listing() {
        assert_eq!(archive("--newest", json!({"backup": "own@b"})), "n");
        assert_eq!(archive("--newest", json!({"backup": "second@a"})), "second");
        let refusal =
            archive("--newest", json!({"doubt": "why", "candidates": ["second@a", "own@b"]}));
        for words in ["in doubt: why", "--id=second@a", "--id=own@b", "Nothing is restored"] {
            assert!(refusal.contains(words), "{refusal}");
        }
    }

    #[test]
    fn older_entry_names_the_newer_one() {
        let warnings =
            |flags, newest| choosing(flags, newest, |it| it.find().unwrap().warnings.join("\n"));
        let (newest, doubt) =
            (json!({"backup": "own@b"}), json!({"doubt": "why", "candidates": ["own@b", "s.db"]}));
        assert!(warnings("--id s.db", newest.clone()).contains("restore demo --id=own@b"));
        assert!(warnings("--id s.db", doubt).contains("restore demo --id=own@b"));
        assert_eq!(warnings("--id own@b", newest.clone()), "");
        assert_eq!(warnings("--id first@a --to-revision 2", newest), "");
    }

    #[test]
    fn reported_time_needs_no_listing() {
        let stopped = json!({"from": time(10), "to": time(20)});
        let running = json!({"from": time(10), "to": time(20), "lagSeconds": 1});
        let cases = [
            (&stopped, 9, false),
            (&stopped, 20, true),
            (&stopped, 21, false),
            (&running, 21, true),
            (&json!({}), 9, false),
        ];
        for (archive, minute, expected) in cases {
            let moment = Moment::Time(time(minute).parse().unwrap());
            assert_eq!(reports(&schedule(archive), moment), expected, "{archive} {minute}");
        }
    }
}
