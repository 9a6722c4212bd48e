//! The contract between `quorate snapshot` in a pod and the operator.
//!
//! The operator configures a Job by the environment variables that this module defines. They are variables because an
//! older image refuses an unknown flag, but ignores an unknown variable. The Job then reports what it did, as types:
//!
//! ```text
//! SNAPSHOT_REPORT=/dev/termination-log quorate snapshot save s3://b/1.db
//!
//! success   {"report":1,"revision":7,"keys":2,"size":"20 kB","cluster":"9f3c"}
//! failure   {"report":1,"fault":"Denied","message":"error: cannot upload to s3://b/1.db: 403 Forbidden"}
//! ```
//!
//! If [`REPORT_VARIABLE`] names a file, every subcommand writes one [`Report`] to that file as its last act. It does so
//! also after a failure, and instead of a `--result` with the same file. Without the variable, no output changes.
//!
//! The operator decides by the typed fields, and only shows the texts. Either side may be the newer one:
//!
//! - A report has the keys of `--result`, and the text that stderr gets. Older operators read these.
//! - A reader ignores unknown keys. An unknown fault is a failure, and an unknown warning is a warning.
//! - A killed command writes no report, and neither does a command with wrong arguments.

use serde::{Deserialize, Serialize};

/// The file in which a container leaves its result. Kubernetes keeps its content in the status of the pod.
pub const RESULT_FILE: &str = "/dev/termination-log";

/// The variable that names the file for the [`Report`].
pub const REPORT_VARIABLE: &str = "SNAPSHOT_REPORT";
/// The variable with `NAMESPACE/NAME` of the cluster that a Job or an archiver saves.
pub const OWNER_VARIABLE: &str = "SNAPSHOT_OWNER";
/// The variable with the ID of the cluster whose data a restore replaces, in hexadecimal.
pub const REPLACES_VARIABLE: &str = "SNAPSHOT_REPLACES";
/// The variable with the IDs that a cluster object has had, as `ID@TIME,ID@TIME,ID`. The last ID is the current one.
///
/// Each `TIME` is in seconds since 1970. By then, the next ID had replaced that ID. `save` and `follow` record this order.
pub const LINEAGE_VARIABLE: &str = "SNAPSHOT_LINEAGE";
/// The variable with the [`LivingNamesakes`]. It may be empty.
///
/// With this variable, `resume` fails with [`Fault::Doubt`] instead of starting empty, if the target has backups of
/// another cluster of the owner's name that the variable lacks. An operator before 0.9 does not set it.
pub const NAMESAKES_VARIABLE: &str = "SNAPSHOT_LIVING_NAMESAKES";
/// The variable with the bytes of data that the quota of a restored member allows, as a decimal number.
///
/// `restore` and `resume` refuse more data with [`Fault::TooLarge`]. History does not count if the restore compacts it.
pub const DATA_BYTES_MAX_VARIABLE: &str = "SNAPSHOT_DATA_BYTES_MAX";
/// The variable with the secret age keys that encrypt and decrypt backups.
pub const KEY_VARIABLE: &str = "QUORATE_BACKUP_KEY";

/// If this variable is `true`, `save` looks for [`BumpHashes`], which can take three more scans of the snapshot.
pub const BUMP_VARIABLE: &str = "SNAPSHOT_HASH_BUMP";
/// If this variable is `true`, `save` lets all users read the snapshot's file.
///
/// The operator sets it in backup Jobs with a PVC, because a restore Job may have another UID.
pub const READABLE_BY_ALL_VARIABLE: &str = "SNAPSHOT_READABLE_BY_ALL";
/// If this variable is `true`, every command refuses a key in [`KEY_VARIABLE`].
///
/// The operator sets it for a plain backup, whose environment is the Secret of its target.
pub const REFUSES_KEY_VARIABLE: &str = "SNAPSHOT_REFUSES_KEY";
/// If this variable is `true`, a `save` in a Job fails with [`Fault::Stale`] unless a quorum has confirmed its snapshot.
///
/// Outside a Job, that is the default. A Job needs the variable, because an operator before 0.9 cannot ask for a stale copy.
pub const REFUSES_STALE_VARIABLE: &str = "SNAPSHOT_REFUSES_STALE";
/// If this variable is `true`, `save` and `follow` in a Job refuse to write plaintext if they seem to have lost their key.
///
/// Outside a Job, that is the default. A Job needs the variable, because an operator before 0.9 cannot ask for plaintext.
pub const REFUSES_PLAINTEXT_VARIABLE: &str = "SNAPSHOT_REFUSES_PLAINTEXT";
/// If this variable is `true`, `restore` and `resume` refuse a backup that has auth on.
///
/// The operator sets it for a cluster without TLS.
pub const REFUSE_AUTH_VARIABLE: &str = "SNAPSHOT_REFUSE_AUTH";
/// If this variable is `true`, `status` succeeds if the target responds that the snapshot is missing.
///
/// The operator sets it when it asks for an absent snapshot, only to learn whether the target works.
pub const CHECKS_TARGET_VARIABLE: &str = "SNAPSHOT_CHECKS_TARGET";
/// If this variable is `true`, a variable such as `ENDPOINT` configures the object store even without its prefix.
///
/// The operator sets it in Jobs whose environment is the Secret of the backup target.
pub const UNPREFIXED_VARIABLE: &str = "SNAPSHOT_UNPREFIXED_VARIABLES";

/// The size of a container's termination message. [`Report::encode`] stays within it.
pub const REPORT_BYTES_MAX: usize = 4096;

/// The exit codes of `quorate snapshot`. A report changes none of them.
pub mod exit {
    /// The report has no fault.
    pub const SUCCESS: u8 = 0;
    /// The report has a fault.
    pub const FAILURE: u8 = 1;
    /// The arguments are wrong, so the command did not start and wrote no report.
    pub const USAGE: u8 = 2;
    /// The report has [`Fault::Stale`](super::Fault::Stale).
    pub const STALE: u8 = 3;
}

/// The value of the key `report`, which tells a report from a `--result`.
const VERSION: u32 = 1;
/// The length of `warning` in a `--result`.
const WARNING_CHARS_MAX: usize = 600;
const WARNINGS_MAX: usize = 8;
const CANDIDATES_MAX: usize = 8;

/// The existing clusters that have the name of a Job's owner, but another namespace.
///
/// The users of a namespace can read its Jobs, and should not get a list of the other namespaces from them. So the text
/// has only a hash of each cluster, which a Job compares with the owners that it finds in its target.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LivingNamesakes(pub String);

impl LivingNamesakes {
    /// `owner` and each of the `namesakes` are `NAMESPACE/NAME`.
    pub fn new(owner: &str, namesakes: impl IntoIterator<Item = String>) -> Self {
        let hashes = namesakes.into_iter().map(|namesake| Self::hash(owner, &namesake));
        Self(Vec::from_iter(hashes).join(","))
    }

    pub fn has(&self, owner: &str, namesake: &str) -> bool {
        let wanted = Self::hash(owner, namesake);
        self.0.split(',').any(|hash| hash == wanted)
    }

    /// FNV-1a with 64 bits. The operator and the Job may be of different releases, so this function never changes.
    fn hash(owner: &str, namesake: &str) -> String {
        let add = |hash: u64, byte: u8| (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3);
        format!("{:x}", format!("{owner} {namesake}").bytes().fold(0xcbf2_9ce4_8422_2325, add))
    }
}

/// The outcome of one command. Begin with `Report::default()` or [`Report::failure`], and set the fields that apply.
#[derive(Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
#[serde(default)]
pub struct Report {
    /// The revision of the snapshot. `save` sets it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub revision: Option<i64>,
    /// The number of keys in the snapshot. `save` sets it, and so does each successful `resume --dry-run`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub keys: Option<u64>,
    /// The size of the snapshot with its unit, as in `--result`. `save` sets it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub size: Option<String>,
    /// The ID of the saved cluster in lower-case hexadecimal, without leading zeros. `save` sets it if a member has
    /// named the ID, with or without `--archive`. Retention counts the backups of each cluster separately.
    /// `resume --dry-run` sets it to the cluster of `source`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cluster: Option<String>,
    /// The [ID](crate::targets::ListedBackup::id) of the backup that `resume` has restored. An empty start has none.
    /// `resume` also sets `revision`, to the first revision of the new cluster.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub source: Option<String>,
    /// The IDs of the backups among which a person may choose after [`Fault::Doubt`]. A long list loses its end.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub candidates: Vec<String>,
    /// Describes `source` or the `candidates`. Version 0.4 lacks this key.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub states: Vec<SavedState>,
    /// Whether `resume` has seen the backups grow, so that their cluster was alive.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_growing: bool,
    /// Whether auth is on in the restored data. `restore` sets it. Only `true` lets clients without a certificate in.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub auth: Option<bool>,
    #[serde(flatten)]
    pub findings: Findings,
    /// The warnings of `--result`, one entry each.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<Warning>,
    /// The kind of the failure. Present exactly if the exit code is not 0.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub fault: Option<Fault>,
    /// The failure as stderr gets it, with `error: `. For [`Fault::Defects`], the lines with the defects come first.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub message: Option<String>,
}

/// The facts about its source that a command reports beside its outcome.
#[derive(Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
#[serde(default)]
pub struct Findings {
    /// The owner's other clusters with backups in the target, the newest first. `resume --dry-run` sets it. A long list
    /// loses its end.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub other_clusters: Vec<OtherCluster>,
    /// `save` sets it for a bumped etcd, if [`BUMP_VARIABLE`] asks for it. `--result` has the same key.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bump: Option<BumpHashes>,
    /// `restore` sets it beside [`WarningKind::NewerBackup`], if nothing shows that the newer backup continues the
    /// source. Either that backup names no owner, or the restore is the owner's first copy of another cluster's backup.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub may_be_unrelated: bool,
    /// The bytes that a quota counts for the backup. A restore sets it if they exceed [`DATA_BYTES_MAX_VARIABLE`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub data_bytes: Option<u64>,
}

/// The two results of `HashKV` for the snapshot of an etcd that was once restored with `--bump-revision`.
#[derive(Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BumpHashes {
    /// This hash also covers the empty row of the bump.
    pub etcd: u32,
    pub quorate: u32,
}

/// The backups that a target has of one cluster ID.
#[derive(Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
#[serde(default)]
pub struct OtherCluster {
    /// As [`Report::cluster`].
    pub id: String,
    pub snapshots: usize,
    /// The file of the newest snapshot.
    pub newest: Option<String>,
    /// The directories of its archives.
    pub archives: Vec<String>,
}

/// The last state in a backup. An absent field is unknown.
#[derive(Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
#[serde(default)]
pub struct SavedState {
    /// The [ID](crate::targets::ListedBackup::id) of the backup.
    pub id: String,
    pub revision: Option<i64>,
    /// The time at which the cluster had this state, since 1970.
    pub time_ms: Option<i64>,
    pub keys: Option<u64>,
}

/// The kind of a failure. The writer derives it from the type of the cause, and takes [`Fault::Other`] in doubt.
#[derive(Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// The target has answered that the snapshot which the command names does not exist.
    ///
    /// That is `NoSuchKey`, `BlobNotFound`, or `ENOENT` for that very path, even if its directory is missing too.
    /// After `status`, the operator concludes that the target works. After `delete`, it forgets the backup.
    /// So a missing bucket, key file, temporary directory or object of an archive is never this fault.
    MissingSnapshot,
    /// The bucket or the container does not exist.
    MissingTarget,
    /// The target refuses the credentials or the access: HTTP 401 or 403, or `EACCES`.
    Denied,
    /// `verify` has read the archive or the snapshot, and has found corrupt or missing parts.
    ///
    /// An archive that cannot be read, or that merely has no base yet, is not this fault.
    Defects,
    /// The key is missing or invalid, or does not open the backup.
    WrongKey,
    /// No endpoint has sent a snapshot.
    UnreachableMember,
    /// `save` has stored its snapshot, and the report describes it. But no quorum has confirmed that it is current.
    Stale,
    /// The temporary directory is on a read-only file system (`EROFS`). The operator then mounts a volume there.
    ReadOnlyScratch,
    /// The temporary directory has no space for a download, or for its plaintext.
    FullScratch,
    /// The backup exceeds [`DATA_BYTES_MAX_VARIABLE`], or the disk of the data directory. That directory has no member.
    TooLarge,
    /// `resume` has read the target, but cannot prove which state is the newest. It has restored nothing.
    Doubt,
    /// Any other failure, and any fault of a later version.
    #[serde(other)]
    Other,
}

/// A problem that did not fail the command.
#[derive(Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct Warning {
    pub kind: WarningKind,
    /// The text that stderr gets, without `warning: `.
    #[serde(default)]
    pub message: String,
    /// The other snapshot of [`WarningKind::HistoryStays`]: a URL or a path, which may be relative to the archive.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub snapshot: Option<String>,
}

/// The kind of a warning. The order is that of importance: a report that is too long loses its last warnings.
#[derive(Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum WarningKind {
    /// `save`: no quorum has confirmed that the member was current, so the snapshot may lack acknowledged writes.
    ///
    /// A retry that accepts the snapshot of an earlier attempt reports this too, unless it knows that snapshot to be current.
    PossiblyStale,
    /// `restore`: the target has a backup of the same owner that may be newer. [`Warning::snapshot`] is its ID.
    NewerBackup,
    /// `delete --archive`: the history stays for the older snapshot in [`Warning::snapshot`].
    HistoryStays,
    /// Any other warning, and any warning of a later version.
    #[serde(other)]
    Other,
}

impl Warning {
    pub fn new(kind: WarningKind, message: impl Into<String>) -> Self {
        Self { kind, message: message.into(), snapshot: None }
    }

    /// Returns a warning of the kind [`WarningKind::HistoryStays`].
    pub fn history_stays(snapshot: impl Into<String>, message: impl Into<String>) -> Self {
        Self { snapshot: Some(snapshot.into()), ..Self::new(WarningKind::HistoryStays, message) }
    }
}

/// A report as it is stored.
#[derive(Serialize, Deserialize)]
struct Stored {
    report: u32,
    #[serde(flatten)]
    content: Report,
    /// All warnings as one text, as in `--result`.
    #[serde(skip_serializing_if = "Option::is_none")]
    warning: Option<String>,
}

impl Report {
    pub fn failure(fault: Fault, message: impl Into<String>) -> Self {
        Self { fault: Some(fault), message: Some(message.into()), ..Self::default() }
    }

    /// Returns the state in the backup with this ID.
    pub fn state_of(&self, id: &str) -> Option<&SavedState> {
        self.states.iter().find(|state| state.id == id)
    }

    pub fn warns_of(&self, kind: WarningKind) -> bool {
        self.warnings.iter().any(|warning| warning.kind == kind)
    }

    /// Returns the messages of all warnings as one text.
    pub fn warning_text(&self) -> Option<String> {
        let messages: Vec<_> = self.warnings.iter().map(|it| it.message.as_str()).collect();
        (!messages.is_empty()).then(|| messages.join("; "))
    }

    /// Returns JSON of at most [`REPORT_BYTES_MAX`] bytes. Long texts are cut, and the least important warnings go.
    pub fn encode(&self) -> String {
        let mut chars_max = REPORT_BYTES_MAX;
        loop {
            let text =
                serde_json::to_string(&self.shortened(chars_max)).expect("all keys are strings");
            if text.len() <= REPORT_BYTES_MAX {
                return text;
            }
            // This ends, because a report without texts has less than 2,000 bytes.
            chars_max = chars_max * 3 / 4;
        }
    }

    /// Returns the report in a termination message, or `None` if that message is something else.
    pub fn decode(text: &str) -> Option<Self> {
        serde_json::from_str::<Stored>(text).ok().map(|stored| stored.content)
    }

    fn shortened(&self, chars_max: usize) -> Stored {
        let mut content = self.clone();
        content.warnings.sort_by_key(|warning| warning.kind);
        content.warnings.truncate(WARNINGS_MAX);
        let warning = content.warning_text().map(|it| cut(&it, chars_max.min(WARNING_CHARS_MAX)));
        for warning in &mut content.warnings {
            warning.message = cut(&warning.message, chars_max);
            // A part of a name could be taken for another name.
            warning.snapshot.take_if(|snapshot| snapshot.len() > chars_max);
        }
        content.candidates.retain(|id| id.len() <= chars_max);
        content.candidates.truncate(CANDIDATES_MAX);
        content.states.retain(|state| state.id.len() <= chars_max);
        content.states.truncate(CANDIDATES_MAX);
        content.findings.other_clusters.truncate(CANDIDATES_MAX * chars_max / REPORT_BYTES_MAX);
        for name in [&mut content.size, &mut content.cluster, &mut content.source] {
            name.take_if(|name| name.len() > chars_max);
        }
        content.message = content.message.map(|message| cut(&message, chars_max));
        Stored { report: VERSION, content, warning }
    }
}

/// Removes the middle of a long text. An error begins with what failed, and ends with the cause or the remedy.
fn cut(text: &str, chars_max: usize) -> String {
    let count = text.chars().count();
    if count <= chars_max {
        return text.to_owned();
    }
    let half = chars_max.saturating_sub(1) / 2;
    text.chars().take(half).chain(['…']).chain(text.chars().skip(count - half)).collect()
}

/// The archiver's response to `GET /status`. Begin with `ArchiverStatus::default()`.
#[derive(Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
pub struct ArchiverStatus {
    /// The newest restorable ranges.
    pub ranges: Vec<ArchivedRange>,
    /// The age of the newest restorable moment.
    pub lag_seconds: f64,
    pub problem: Option<String>,
    /// The known corrupt or missing objects. Version 0.2 lacks this key.
    pub defects: Option<i64>,
    /// The kind of `problem`. With [`REPORT_VARIABLE`], every problem has one. Without the variable, the key is absent.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub fault: Option<Fault>,
}

/// An unbroken period in which each moment is restorable. Times are in RFC 3339.
#[derive(Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
#[serde(default)]
pub struct ArchivedRange {
    pub timeline: String,
    pub from_revision: i64,
    pub to_revision: i64,
    pub from_time: String,
    pub to_time: String,
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn report_keeps_the_keys_of_a_result() {
        let warnings = ["a", "b"].map(|text| Warning::new(WarningKind::Other, text)).into();
        let size = Some("20 kB".to_owned());
        let report = Report { revision: Some(7), size, warnings, ..Report::default() };
        let stored: Value = serde_json::from_str(&report.encode()).unwrap();
        let found = json!([stored["revision"], stored["size"], stored["warning"]]);
        assert_eq!(found, json!([7, "20 kB", "a; b"]));
        assert_eq!(Report::decode(&report.encode()), Some(report));
        assert_eq!(Report::decode(r#"{"revision": 7, "keys": 2, "size": "20 kB"}"#), None);
    }

    #[test]
    fn long_report_fits_and_keeps_its_meaning() {
        for letter in ["x", "\u{1}", "🦀"] {
            let long = letter.repeat(10_000);
            let mut report = Report::failure(Fault::Defects, format!("first {long} last"));
            report.warnings = vec![Warning::history_stays(&long, &long); 100];
            report.warnings.push(Warning::new(WarningKind::PossiblyStale, &long));
            report.states = vec![SavedState { id: long.clone(), ..SavedState::default() }; 100];
            let text = report.encode();
            assert!(text.len() <= REPORT_BYTES_MAX);
            let read = Report::decode(&text).unwrap();
            assert!(read.warns_of(WarningKind::PossiblyStale));
            assert_eq!(read.fault, Some(Fault::Defects));
            assert!(read.message.is_some_and(|it| it.starts_with("first") && it.ends_with("last")));
        }
    }

    #[test]
    fn later_kinds_stay_faults_and_warnings() {
        let text = r#"{"report": 2, "fault": "New", "warnings": [{"kind": "New"}], "new": 1}"#;
        let report = Report::decode(text).unwrap();
        assert_eq!(report.fault, Some(Fault::Other));
        assert!(report.warns_of(WarningKind::Other));
    }
}
