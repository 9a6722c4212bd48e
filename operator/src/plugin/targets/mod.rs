//! `backups`: shows the snapshots and archives in a cluster's targets. `restore` chooses from the same listings.
//!
//! The target is the truth: it needs no object of the cluster. Its address comes from the first of these that has one:
//! `--target`, the manifests of `--filename`, the live objects.

mod flags;
mod job;
mod objects;

use std::io::{self, Read as _};

use quorate_proto::columns::align;
use quorate_proto::targets::{ListedBackup, Listing, Newest};
use serde_json::{Value, json};

pub(super) use self::flags::{TargetFlags, shown_flag, url};
use self::objects::Objects;
pub(super) use self::objects::{FROM_NEWEST, KnownTarget, default_cluster};
use super::error::{Result, fail};
use super::kinds::{Kind as _, OfCluster as _};
use super::kubectl::Kubectl;
use super::text::{ValueExt as _, progress, say};
use super::{backup, import, names};
use crate::api::v1alpha1::QuorateCluster;

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Name of the QuorateCluster, which need not exist. Default: all clusters.
    #[arg(value_parser = names::CLUSTER.parser())]
    name: Option<String>,
    /// Lists only the target of this schedule.
    #[arg(long, value_parser = names::SCHEDULE.parser())]
    schedule: Option<String>,
    #[command(flatten)]
    target: TargetFlags,
    /// The format.
    #[arg(short, long, default_value = "table", value_parser = ["table", "json"])]
    output: String,
}

/// The targets of a command, and the objects that tell how to reach them.
pub(super) struct Search<'a> {
    kubectl: &'a Kubectl,
    flags: &'a TargetFlags,
    file: Objects,
    live: Objects,
    pub(super) targets: Vec<KnownTarget>,
}

/// A target with its contents.
#[derive(Debug, Default)]
pub(super) struct Listed {
    pub(super) known: KnownTarget,
    pub(super) listing: Listing,
    /// The namespace in which the command works.
    pub(super) namespace: String,
}

impl<'a> Search<'a> {
    /// Finds at least one target of the cluster `name`, or of all clusters.
    pub(super) fn new(
        kubectl: &'a Kubectl,
        flags: &'a TargetFlags,
        name: Option<&str>,
        schedule: Option<&str>,
    ) -> Result<Self> {
        let file = read_file(kubectl, flags, name)?;
        let clusters = match name {
            Some(name) => kubectl.find_json(QuorateCluster::RESOURCE, name)?.into_iter().collect(),
            None => kubectl.list_json(QuorateCluster::RESOURCE, "")?,
        };
        // Single backups only add targets and keys, so the caller needs no right to list them.
        let backups = kubectl.list("").unwrap_or_default();
        let live = Objects { clusters, schedules: kubectl.list("")?, backups };
        let objects = if file.targets(name).is_empty() { &live } else { &file };
        let (targets, skipped) = select(objects, flags, name, schedule)?;
        for known in skipped {
            progress(&format!(
                "not searched, although it may have newer data: {}; --target names it",
                url(&known.target)
            ));
        }
        Ok(Self { kubectl, flags, file, live, targets })
    }

    /// Returns the manifest of the cluster in `--filename`, or `None` if the file has no cluster.
    pub(super) fn manifest(&self, name: &str) -> Result<Option<&Value>> {
        match (self.file.cluster(name), self.file.clusters.first()) {
            (None, Some(other)) => {
                fail(format!("--filename names the cluster {}, not {name}", other.name()))
            }
            (found, _) => Ok(found),
        }
    }

    /// Lists all targets, or fails.
    pub(super) fn list_all(&self) -> Result<Vec<Listed>> {
        self.targets.iter().map(|known| self.list(known)).collect()
    }

    fn list(&self, known: &KnownTarget) -> Result<Listed> {
        let manifest = self.live.cluster(&known.cluster).or(self.file.cluster(&known.cluster));
        let cluster: QuorateCluster =
            objects::typed(manifest.unwrap_or(&default_cluster(&known.cluster)))?;
        let listed = job::list(self.kubectl, cluster, &known.target, self.flags.image.as_ref());
        let (listing, namespace) =
            listed.map_err(|error| error.within(&format!("cannot list {}", url(&known.target))))?;
        Ok(Listed { known: known.clone(), listing, namespace })
    }
}

fn read_file(kubectl: &Kubectl, flags: &TargetFlags, name: Option<&str>) -> Result<Objects> {
    let Some(path) = &flags.filename else { return Ok(Objects::default()) };
    let bytes = match path.as_os_str() == "-" {
        true => io::stdin().lock().bytes().collect(),
        false => std::fs::read(path),
    };
    let bytes = bytes.or_else(|error| fail(format!("cannot read {}: {error}", path.display())))?;
    let objects = Objects::parse(bytes, name)?;
    if objects.clusters.is_empty() && objects.targets(name).is_empty() {
        return fail(format!("{} has neither the cluster nor its schedule", path.display()));
    }
    if let Some(cluster) = name.and_then(|name| objects.cluster(name)) {
        import::check_namespace(kubectl, cluster)?;
    }
    Ok(objects)
}

/// Returns the targets to list, and those that the objects name besides.
fn select(
    objects: &Objects,
    flags: &TargetFlags,
    name: Option<&str>,
    schedule: Option<&str>,
) -> Result<(Vec<KnownTarget>, Vec<KnownTarget>)> {
    let mut all = objects.targets(name);
    let (mut targets, skipped) = if let Some(target) = flags.parse_target()? {
        let mut known = all.into_iter().find(|it| it.is(&target)).unwrap_or_default();
        known.target = target;
        match (name, &objects.clusters[..]) {
            (Some(name), _) => name.clone_into(&mut known.cluster),
            (None, [only]) => only.name().clone_into(&mut known.cluster),
            _ => {}
        }
        (vec![known], Vec::new())
    } else if schedule.is_some() {
        let mut schedules = objects.schedules.clone();
        schedules.retain(|it| name.is_none_or(|name| it.cluster_name() == name));
        let chosen = backup::choose(&schedules, schedule, "QuorateBackupSchedule")?;
        all.retain(|known| known.is(&chosen.spec.target));
        (all, Vec::new())
    } else {
        let has_current = all.iter().any(|known| known.is_current);
        all.into_iter().partition(|known| known.is_current == has_current)
    };
    if targets.is_empty() {
        return fail(format!(
            "no object names a target of {}; pass the manifests with --filename, or the target with --target",
            name.unwrap_or("a cluster")
        ));
    }
    if let Some(key) = &flags.key_secret {
        targets.iter_mut().for_each(|known| known.keys = vec![(String::new(), key.clone())]);
    }
    Ok((targets, skipped))
}

pub(crate) fn run(kubectl: &Kubectl, options: &Options) -> Result<()> {
    let (name, schedule) = (options.name.as_deref(), options.schedule.as_deref());
    let search = Search::new(kubectl, &options.target, name, schedule)?;
    // One unreachable target must not hide the backups in the others.
    let (mut listed, mut errors) = (Vec::new(), Vec::new());
    for known in &search.targets {
        match search.list(known) {
            Ok(found) => listed.push(found),
            Err(error) => errors.push(error.to_string()),
        }
    }
    if options.output == "json" && errors.is_empty() {
        say(&format!("{:#}", json!({"targets": listed.iter().map(as_json).collect::<Value>()})));
    } else if options.output != "json" && !listed.is_empty() {
        say(&listed.iter().map(as_text).collect::<Vec<_>>().join("\n\n"));
    }
    if listed.iter().any(|it| !it.listing.backups.is_empty()) {
        let flags = shown_flag("schedule", schedule) + &options.target.shown();
        let command = format!("quorate restore {} --id=ID{flags}", name.unwrap_or("NAME"));
        progress(&format!("To restore one: {}", kubectl.shown(&command)));
    }
    if errors.is_empty() { Ok(()) } else { fail(errors.join("\n")) }
}

fn as_json(listed: &Listed) -> Value {
    let mut fields = json!(listed.listing);
    fields["url"] = json!(url(&listed.known.target));
    fields["target"] = json!(listed.known.target);
    fields
}

fn as_text(Listed { known, listing, .. }: &Listed) -> String {
    let url = url(&known.target);
    let mut lines = vec![format!("{url} has no backup.")];
    if !listing.backups.is_empty() {
        let row = |it: &ListedBackup| it.row(it.id.replace('\n', " "), &listing.newest);
        let mut rows = vec![ListedBackup::titles("ID")];
        rows.extend(listing.backups.iter().map(row));
        lines = vec![url, align(&rows)];
    }
    lines.extend(listing.newest.iter().filter_map(Newest::doubt_line));
    lines.extend(listing.defects.iter().map(|defect| format!("Defect: {defect}")));
    lines.join("\n")
}

/// Returns a backup in words.
pub(super) fn describe(backup: &ListedBackup) -> String {
    format!(
        "the {} {} of {} (revision {}, {})",
        if backup.is_archive { "archive" } else { "snapshot" },
        backup.id.replace('\n', " "),
        backup.owner.as_deref().unwrap_or("an unknown owner"),
        backup.revisions(),
        backup.times(),
    )
}

#[cfg(test)]
mod tests {
    use super::flags::tests::flags;
    use super::*;
    use crate::plugin::kinds::tests::object;

    fn selected(objects: &Objects, line: &str, schedule: Option<&str>) -> Result<String> {
        let (targets, skipped) = select(objects, &flags(line), Some("demo"), schedule)?;
        let urls =
            |list: Vec<KnownTarget>| list.iter().map(|it| url(&it.target)).collect::<Vec<_>>();
        Ok(format!("{} | {}", urls(targets).join(" "), urls(skipped).join(" ")))
    }

    #[test]
    fn flags_outrank_schedules_and_those_outrank_backups() {
        let at = |name: &str| json!({"metadata": {"name": name}, "spec": {"target": {"gcs": {"bucket": name}}}});
        let mut objects = Objects::default();
        assert!(selected(&objects, "", None).unwrap_err().to_string().contains("--target"));
        objects.backups.push(object(at("once")));
        assert_eq!(selected(&objects, "", None).unwrap(), "gs://once | ");
        objects.schedules.extend([object(at("a")), object(at("b"))]);
        assert_eq!(selected(&objects, "", None).unwrap(), "gs://a gs://b | gs://once");
        assert_eq!(selected(&objects, "", Some("b")).unwrap(), "gs://b | ");
        assert_eq!(selected(&objects, "--target=pvc://c", None).unwrap(), "pvc://c | ");
        assert!(selected(&objects, "", Some("c")).is_err());
    }

    #[test]
    fn table_marks_the_newest_and_the_doubt() {
        let listing = json!({
            "backups": [
                {"id": "old.db", "from_time": "T1", "to_time": "T1"},
                {"id": "n@a", "is_archive": true, "is_encrypted": true, "owner": "shop/demo", "cluster": "a",
                 "from_revision": 1, "to_revision": 9, "from_time": "T1", "to_time": "T2"},
            ],
            "newest": [{"owner": "shop/demo", "backup": "n@a"}, {"owner": "shop/x", "doubt": "why", "candidates": ["old.db"]}],
            "defects": ["torn"],
        });
        let mut listed =
            Listed { listing: serde_json::from_value(listing).unwrap(), ..Listed::default() };
        listed.known.target = flags("--target=s3://b").parse_target().unwrap().unwrap();
        let expected = "s3://b
ID      OWNER      CLUSTER  REVISIONS  TIMES     NOTES
old.db  -          -        unknown    T1        CANDIDATE
n@a     shop/demo  a        1 to 9     T1 to T2  archive, encrypted, NEWEST
The newest state of shop/x is in doubt: why.
Defect: torn";
        assert_eq!(as_text(&listed), expected);
        assert_eq!(as_json(&listed).text("/newest/0/backup"), "n@a");
    }
}
