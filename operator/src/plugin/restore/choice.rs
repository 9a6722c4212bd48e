//! Chooses a backup among the listings of a cluster's targets. Pure.
//!
//! # Why this is safe
//!
//! Only a listing names the newest state, and only revisions of one cluster ID order two listings. A time or a revision
//! selects an archive only if no other archive of the cluster has it. In all other cases a person chooses by ID.

use k8s_openapi::jiff::Timestamp;
use quorate_proto::targets::{ListedBackup, Newest};
use serde_json::{Value, json};

use crate::api::v1alpha1::{Archive, Snapshot, Target};
use crate::plugin::error::{Result, fail};
use crate::plugin::targets::{Listed, describe, url};

/// A backup, and the target that has it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Entry<'a> {
    pub(super) listed: &'a Listed,
    pub(super) backup: &'a ListedBackup,
}

/// A state within an archive.
#[derive(Clone, Copy, Debug)]
pub(super) enum Moment {
    Time(Timestamp),
    Revision(i64),
}

/// The reason why a person has to choose.
#[derive(Debug)]
pub(super) struct Refusal<'a> {
    pub(super) reason: String,
    pub(super) candidates: Vec<Entry<'a>>,
}

pub(super) type Choice<'a> = std::result::Result<Entry<'a>, Refusal<'a>>;

/// The listings, as one cluster sees them.
pub(super) struct Catalog<'a> {
    pub(super) listings: &'a [Listed],
    /// `NAMESPACE/NAME` of the cluster.
    pub(super) owner: String,
    /// The current and the former IDs of the cluster.
    pub(super) cluster_ids: Vec<String>,
}

impl Moment {
    /// Returns whether the moment lies between the ends of an archive. The restore finds any gap.
    fn is_in(self, backup: &ListedBackup) -> bool {
        fn between<T: Ord>(from: Option<T>, point: &T, to: Option<T>) -> bool {
            from.zip(to).is_some_and(|(from, to)| (from..=to).contains(point))
        }
        let time = |text: &str| text.parse::<Timestamp>().ok();
        backup.is_archive
            && match self {
                Self::Time(at) => between(time(&backup.from_time), &at, time(&backup.to_time)),
                Self::Revision(at) => between(backup.from_revision, &at, backup.to_revision),
            }
    }
}

impl std::fmt::Display for Moment {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Time(time) => write!(formatter, "the state at {time}"),
            Self::Revision(revision) => write!(formatter, "the state at revision {revision}"),
        }
    }
}

impl<'a> Catalog<'a> {
    /// Returns the newest state. A doubt in any target is a doubt about the whole.
    pub(super) fn newest(&self) -> Choice<'a> {
        let (mut candidates, mut doubts) = (Vec::new(), Vec::new());
        for listed in self.listings {
            let all = entries(listed);
            match listed.listing.newest.iter().find(|it| it.owner == self.owner) {
                Some(Newest { backup, doubt, candidates: ids, .. }) => {
                    let is_named = |id: &String| Some(id) == backup.as_ref() || ids.contains(id);
                    candidates.extend(all.filter(|it| is_named(&it.backup.id)));
                    doubts.extend(doubt.as_deref());
                }
                None => {
                    let count = candidates.len();
                    candidates.extend(all.filter(|it| it.backup.owner.is_none()));
                    doubts.extend((candidates.len() > count).then_some("a backup names no owner"));
                    let has_defects = !listed.listing.defects.is_empty();
                    doubts.extend(has_defects.then_some("some records of a target are corrupt"));
                }
            }
        }
        if doubts.is_empty()
            && candidates.windows(2).any(|it| it[0].backup.cluster != it[1].backup.cluster)
        {
            doubts.push("the targets end with different cluster IDs");
        }
        // A change of users raises no revision, so the time breaks a tie.
        let highest =
            candidates.iter().max_by_key(|it| (it.backup.to_revision, &it.backup.to_time));
        let reason = match (highest, doubts.is_empty()) {
            (Some(newest), true) => return Ok(*newest),
            (None, true) => {
                candidates = self.newest_of_namesakes();
                format!("{} has no backup in {}", self.owner, self.urls())
            }
            _ => format!("the newest state of {} is in doubt: {}", self.owner, doubts.join("; ")),
        };
        Err(Refusal { reason, candidates })
    }

    /// Returns the backups that may have the newest state of a cluster with this name in another namespace.
    fn newest_of_namesakes(&self) -> Vec<Entry<'a>> {
        let is_namesake =
            |newest: &&Newest| newest.owner.rsplit('/').next() == self.owner.rsplit('/').next();
        let is_offered = |Entry { listed, backup }: &Entry| {
            let namesakes = listed.listing.newest.iter().filter(is_namesake);
            let mut ids =
                namesakes.flat_map(|newest| newest.backup.iter().chain(&newest.candidates));
            ids.any(|id| *id == backup.id)
        };
        self.entries().filter(is_offered).collect()
    }

    /// Returns the backup with this ID, of any owner.
    pub(super) fn by_id(&self, id: &str) -> Choice<'a> {
        let found: Vec<Entry> = self.entries().filter(|it| it.backup.id == id).collect();
        let reason = match found[..] {
            [only] => return Ok(only),
            [] => format!("no backup in {} has the ID {id}", self.urls()),
            _ => format!("several targets have {id}; choose one with --schedule or --target"),
        };
        let is_meant =
            |it: &Entry| it.backup.name == id || it.backup.name.strip_suffix(".db") == Some(id);
        Err(Refusal { reason, candidates: self.entries().filter(is_meant).collect() })
    }

    /// Returns the cluster's only archive with this moment. Without any, the candidates are archives of no known owner.
    pub(super) fn at(&self, moment: Moment) -> Choice<'a> {
        let own = self.own_with(moment);
        let (reason, candidates) = match own[..] {
            [only] => return Ok(only),
            [] => {
                let mut unowned: Vec<Entry> = self.entries().collect();
                unowned.retain(|it| it.backup.owner.is_none() && moment.is_in(it.backup));
                (format!("no archive of {} in {} has {moment}", self.owner, self.urls()), unowned)
            }
            _ => (format!("several archives of {} have {moment}", self.owner), own),
        };
        Err(Refusal { reason, candidates })
    }

    /// Returns the cluster's archives with this moment.
    pub(super) fn own_with(&self, moment: Moment) -> Vec<Entry<'a>> {
        self.entries().filter(|it| self.is_own(it.backup) && moment.is_in(it.backup)).collect()
    }

    /// Returns whether an archive of this name has the moment, of whichever cluster.
    pub(super) fn archive_has(&self, name: &str, moment: Moment) -> bool {
        self.entries().any(|it| it.backup.name == name && moment.is_in(it.backup))
    }

    pub(super) fn is_own(&self, backup: &ListedBackup) -> bool {
        match &backup.owner {
            Some(owner) => *owner == self.owner,
            None => backup.cluster.as_ref().is_some_and(|id| self.cluster_ids.contains(id)),
        }
    }

    fn entries(&self) -> impl Iterator<Item = Entry<'a>> + use<'a> {
        self.listings.iter().flat_map(entries)
    }

    fn urls(&self) -> String {
        self.listings.iter().map(|it| url(&it.known.target)).collect::<Vec<_>>().join(", ")
    }
}

fn entries(listed: &Listed) -> impl Iterator<Item = Entry<'_>> {
    listed.listing.backups.iter().map(move |backup| Entry { listed, backup })
}

impl Entry<'_> {
    pub(super) fn target(&self) -> &Target {
        &self.listed.known.target
    }

    /// Returns the fields of `bootstrap.fromBackup` that restore the moment, or else the end of this backup.
    pub(super) fn source(&self, moment: Option<Moment>, timeline: Option<&str>) -> Result<Value> {
        let (backup, target) = (self.backup, self.target().clone());
        let (field, mut source) = if backup.is_archive {
            ("archive", json!(self.archive(moment, timeline)?))
        } else if moment.is_some() || timeline.is_some() {
            return fail(format!("{} has only one state; pass only --id", describe(backup)));
        } else if let Some(name) = backup.name.strip_suffix(".db") {
            ("snapshot", json!(Snapshot { name: name.to_owned(), target }))
        } else {
            let name = &backup.name;
            return fail(format!(
                "the operator restores only names with .db; copy {name} to {name}.db"
            ));
        };
        if backup.is_encrypted {
            let Some(key) = self.listed.known.key_of(&backup.name) else {
                return fail(format!("{} is encrypted; name its key with --key-secret", backup.id));
            };
            source["encryption"] = json!(key);
        }
        Ok(json!({field: source}))
    }

    fn archive(&self, moment: Option<Moment>, timeline: Option<&str>) -> Result<Archive> {
        let backup = self.backup;
        if backup.name == "." {
            return fail("the target is itself an archive; name its parent with --target");
        } else if let Some(moment) = moment.filter(|moment| !moment.is_in(backup)) {
            return fail(format!("{} lacks {moment}", describe(backup)));
        }
        // Without a timeline, the restore could take another cluster of the same archive.
        let has_rival = entries(self.listed).any(|Entry { backup: other, .. }| {
            other.name == backup.name && other != backup && moment.is_some_and(|it| it.is_in(other))
        });
        let implied = backup.timeline.as_deref().filter(|_| moment.is_none() || has_rival);
        // With the listed revision, the restore fails instead of ending at an older state.
        let end = backup.to_revision.filter(|_| timeline.is_none()).map(Moment::Revision);
        let (to_time, to_revision) = match moment.or(end) {
            Some(Moment::Time(time)) => (Some(time.to_string()), None),
            Some(Moment::Revision(revision)) => (None, Some(revision)),
            None => (None, None),
        };
        Ok(Archive {
            schedule_ref: None,
            name: Some(backup.name.clone()),
            target: Some(self.target().clone()),
            encryption: None,
            to_time,
            to_revision,
            timeline: timeline.or(implied).map(str::to_owned),
        })
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::api::v1alpha1::RestoreRequest;

    pub(in crate::plugin) const OWNER: &str = "shop/demo";

    pub(in crate::plugin) fn time(minute: i64) -> String {
        format!("2026-01-01T00:{minute:02}:00.000Z")
    }

    /// Returns a backup that has the revision N in the minute N. An ID with `@` is an archive.
    pub(in crate::plugin) fn backup(id: &str, owner: Option<&str>, from: i64, to: i64) -> Value {
        let (name, cluster) = id.split_once('@').unwrap_or((id, "a"));
        json!({
            "id": id, "name": name, "is_archive": name != id, "owner": owner, "cluster": cluster,
            "from_revision": from, "to_revision": to, "from_time": time(from), "to_time": time(to),
            "timeline": (name != id).then(|| format!("t{cluster}")),
        })
    }

    /// `newest` has the fields of the owner's newest state, or is null.
    pub(in crate::plugin) fn listed(backups: &[Value], mut newest: Value) -> Listed {
        let mut listing = json!({"backups": backups});
        if !newest.is_null() {
            newest["owner"] = json!(OWNER);
            listing["newest"] = json!([newest]);
        }
        let mut listed =
            Listed { listing: serde_json::from_value(listing).unwrap(), ..Listed::default() };
        listed.known.target = serde_json::from_value(json!({"gcs": {"bucket": "b"}})).unwrap();
        listed
    }

    pub(in crate::plugin) fn catalog(listings: &[Listed]) -> Catalog<'_> {
        Catalog { listings, owner: OWNER.to_owned(), cluster_ids: vec!["f".to_owned()] }
    }

    /// Returns the chosen ID, or the candidates after a question mark.
    fn ids(choice: Choice) -> String {
        match choice {
            Ok(entry) => entry.backup.id.clone(),
            Err(refusal) => refusal
                .candidates
                .iter()
                .fold("?".to_owned(), |text, it| text + " " + &it.backup.id),
        }
    }

    #[test]
    fn only_the_listing_names_the_newest() {
        let backups = [backup("n@a", Some(OWNER), 1, 50), backup("m@b", Some(OWNER), 2, 3)];
        let newest = |newest| ids(catalog(&[listed(&backups, newest)]).newest());
        assert_eq!(newest(json!({"backup": "m@b"})), "m@b");
        assert_eq!(newest(json!({"doubt": "fork", "candidates": ["n@a", "m@b"]})), "? n@a m@b");
        assert_eq!(newest(json!({"doubt": "corrupt", "candidates": ["n@a"]})), "? n@a");
        let strangers = [backup("old.db", None, 1, 1), backup("x.db", Some("shop/x"), 2, 2)];
        assert_eq!(ids(catalog(&[listed(&strangers, Value::Null)]).newest()), "? old.db");
    }

    #[test]
    fn backup_of_another_namespace_is_only_offered() {
        let backups = [backup("1.db", Some(OWNER), 1, 1), backup("2.db", Some(OWNER), 2, 2)];
        let listings = [listed(&backups, json!({"backup": "2.db"}))];
        for (owner, expected) in [("store/demo", "? 2.db"), ("shop/other", "?")] {
            let catalog = Catalog { owner: owner.to_owned(), ..catalog(&listings) };
            assert_eq!(ids(catalog.newest()), expected);
        }
    }

    #[test]
    fn only_revisions_of_one_cluster_order_targets() {
        let own = |id, to| listed(&[backup(id, Some(OWNER), 1, to)], json!({"backup": id}));
        let newest = |other| ids(catalog(&[own("n@a", 5), other]).newest());
        assert_eq!(newest(own("m@a", 9)), "m@a");
        assert_eq!(newest(own("m@a", 2)), "n@a");
        assert_eq!(newest(own("m@b", 9)), "? n@a m@b");
        assert_eq!(newest(listed(&[], Value::Null)), "n@a");
        assert_eq!(newest(listed(&[backup("old.db", None, 1, 1)], Value::Null)), "? n@a old.db");
        let mut corrupt = listed(&[], Value::Null);
        corrupt.listing.defects.push("torn".to_owned());
        assert_eq!(newest(corrupt), "? n@a");
    }

    #[test]
    fn moment_needs_exactly_one_own_archive() {
        let backups = [
            backup("first@a", Some(OWNER), 1, 10),
            backup("second@b", Some(OWNER), 9, 20),
            backup("released@f", None, 21, 30),
            backup("unknown@c", None, 1, 40),
            backup("foreign@f", Some("shop/x"), 1, 50),
            backup("own.db", Some(OWNER), 45, 45),
        ];
        let listings = [listed(&backups, Value::Null)];
        let cases = [
            (1, "first@a"),
            (10, "? first@a second@b"),
            (30, "released@f"),
            (35, "? unknown@c"),
            (45, "?"),
        ];
        for (at, expected) in cases {
            for moment in [Moment::Revision(at), Moment::Time(time(at).parse().unwrap())] {
                assert_eq!(ids(catalog(&listings).at(moment)), expected, "{moment}");
            }
        }
        assert_eq!(ids(catalog(&listings).by_id("foreign@f")), "foreign@f");
        assert_eq!(ids(catalog(&listings).by_id("own")), "? own.db");
    }

    #[test]
    fn source_never_reaches_another_cluster() {
        let listings =
            [listed(&[backup("n@a", None, 1, 10), backup("n@b", None, 8, 20)], Value::Null)];
        let entry = catalog(&listings).by_id("n@a").unwrap();
        let point = |revision: Option<i64>, timeline| {
            let source = entry.source(revision.map(Moment::Revision), timeline).ok()?;
            Some(json!([source["archive"]["toRevision"], source["archive"]["timeline"]]))
        };
        assert_eq!(point(None, None), Some(json!([10, "ta"])));
        assert_eq!(point(Some(9), None), Some(json!([9, "ta"])));
        assert_eq!(point(Some(2), None), Some(json!([2, null])));
        assert_eq!(point(None, Some("t0")), Some(json!([null, "t0"])));
        assert_eq!(point(Some(11), None), None);
    }

    #[test]
    fn operator_accepts_the_source_with_its_key() {
        let backups = ["s.db", "n@a", "bare", ".@a"].map(|id| backup(id, None, 1, 1));
        let mut listings = [listed(&backups, Value::Null)];
        let source =
            |listings: &[Listed], id| catalog(listings).by_id(id).unwrap().source(None, None);
        assert!(source(&listings, "bare").is_err() && source(&listings, ".@a").is_err());
        assert_eq!(source(&listings, "s.db").unwrap()["snapshot"]["name"], "s");
        listings[0].listing.backups.iter_mut().for_each(|it| it.is_encrypted = true);
        assert!(source(&listings, "s.db").unwrap_err().to_string().contains("--key-secret"));
        let key = serde_json::from_value(json!({"secretRef": {"name": "age"}})).unwrap();
        listings[0].known.keys.push((String::new(), key));
        for id in ["s.db", "n@a"] {
            let mut request = source(&listings, id).unwrap();
            request["replaces"] = json!("a");
            let request = RestoreRequest::parse(&request.to_string()).unwrap();
            assert_eq!(request.backup.encryption().unwrap().secret_ref.name, "age");
        }
    }
}
