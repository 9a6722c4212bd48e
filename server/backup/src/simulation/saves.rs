//! Runs the real `save` on the model cluster, and checks what each of its attempts reports.

use std::cell::RefCell;
use std::rc::Rc;

use futures_util::future::LocalBoxFuture;
use quorate_proto::jobs::{Report, WarningKind};

use super::disk::Disk;
use super::invariants::{Checked, UNREFUSED, at_once, violation};
use super::model::{Download, Reading};
use super::pods::{JobSpec, Pod};
use super::process::Shared;
use super::store::{Requests, TARGET, file_of, pause};
use super::{OWNER, SAVER};
use crate::archive::ArchiveError;
use crate::commands::error::SnapshotError;
use crate::commands::retry::JobSigns;
use crate::commands::save::{SaveRequest, SaveSource, save};
use crate::commands::snapshots::PRIVATE_MODE;
use crate::commands::{Origin, RunningCluster};
use crate::encryption::Keyring;
use crate::location::{LocalFile, Location, LocationError, digest_of, manifest_of};

pub(super) const SAVED: &str = "a save reports its own complete snapshot";
pub(super) const UNTAKEN: &str = "only the retry of a backup Job accepts an existing snapshot";

pub(super) const JOB_OF_OPERATOR: JobSigns =
    JobSigns { reports_to_kubernetes: true, has_result_for_kubernetes: true };
pub(super) const JOB_OF_USER: JobSigns =
    JobSigns { has_result_for_kubernetes: false, ..JOB_OF_OPERATOR };

/// A member that sends the snapshot of its function.
pub(super) struct SendingMember<F>(pub(super) F);

/// The file that a member sends, and its facts.
pub(super) struct Sent {
    pub(super) bytes: Vec<u8>,
    pub(super) cluster: u64,
    pub(super) time_ms: i64,
    pub(super) has_quorum: bool,
}

impl<F: Fn() -> Sent> RunningCluster for SendingMember<F> {
    fn download<'a>(
        &'a self,
        file: &'a LocalFile,
    ) -> LocalBoxFuture<'a, Result<Origin, SnapshotError>> {
        Box::pin(async {
            let Sent { bytes, cluster, time_ms, has_quorum } = (self.0)();
            pause().await;
            std::fs::write(file.path(), bytes).expect("the simulator needs space in TMPDIR");
            let staleness = (!has_quorum).then(|| "no quorum".to_owned());
            Ok(Origin { version: String::new(), time_ms, cluster, staleness, matched_digest: None })
        })
    }
}

/// Returns the request of a person who saves without `--archive`.
pub(super) fn plain_request<'a>(
    cluster: &'a dyn RunningCluster,
    place: &'a Location,
    keyring: &'a Keyring,
) -> SaveRequest<'a> {
    request_from(SaveSource::Running(cluster), place, keyring)
}

/// As [`plain_request`], for any source.
pub(super) fn request_from<'a>(
    source: SaveSource<'a>,
    place: &'a Location,
    keyring: &'a Keyring,
) -> SaveRequest<'a> {
    SaveRequest {
        source,
        place,
        archive: None,
        keyring,
        mode: PRIVATE_MODE,
        etcd_version: None,
        owner: Some(OWNER),
        lineage: "",
        signs: JobSigns::default(),
        bump_hasher: None,
    }
}

pub(super) struct SaveJob {
    pub(super) shared: Shared,
    pub(super) keyring: Keyring,
    /// The snapshot's name relative to the archive.
    pub(super) location: String,
    pub(super) has_archive: bool,
    /// Otherwise the first attempt has no quorum, and a retry may have one.
    pub(super) has_quorum: bool,
    /// Only the Jobs of the operator may accept an existing snapshot.
    pub(super) is_of_operator: bool,
    /// The requests of each attempt so far.
    pub(super) requests: RefCell<Vec<Rc<Requests>>>,
}

impl SaveJob {
    fn place(&self, pod: &Pod) -> Location {
        pod.target.join(self.location.strip_prefix(TARGET).expect("a snapshot lies in the target"))
    }

    fn is_hit(&self) -> bool {
        self.shared.ledger.borrow().hit.contains(&self.location)
    }

    /// Returns a member's snapshot, and the truth about it.
    fn read_cluster(&self, pod: &Pod, has_quorum: bool) -> (Sent, Reading) {
        // A save without an archive lists nothing, so its snapshot is later than all that the target has by now.
        let listed_tick = pod.requests.marker_tick.get().unwrap_or(self.shared.store.tick());
        let reading = Reading::of(&self.shared, has_quorum, listed_tick, SAVER);
        let model = self.shared.cluster.borrow();
        let cluster = model.periods[reading.period].id;
        let bytes = model.snapshot(has_quorum);
        (Sent { bytes, cluster, time_ms: reading.time_ms, has_quorum }, reading)
    }

    /// Returns the record of an attempt that has the digest of the stored snapshot in its name.
    fn record_of_snapshot(&self) -> Option<serde_json::Value> {
        let objects = self.shared.store.objects.borrow();
        let digest = digest_of(file_of(&objects.get(&self.location)?.bytes).path()).ok()?;
        let record =
            objects.get(&format!("{}.{:.16}.attempt.json", self.location, hex::encode(digest)))?;
        serde_json::from_slice(&record.bytes).ok()
    }

    /// Returns whether the earlier attempts have left a snapshot that justifies this error of `pod`.
    fn is_beyond_retry(&self, error: &SnapshotError, pod: &Pod) -> bool {
        let ledger = self.shared.ledger.borrow();
        let journal = &self.shared.store.journal.borrow()[..pod.began_tick];
        let downloads = ledger.downloads_of(&self.location);
        let is_link = |name: &str| downloads.iter().any(|download| download.is_linked_by(name));
        let was_stored = |wanted: &str| journal.iter().any(|(_, name)| name == wanted);
        if !was_stored(&self.location) {
            return false;
        }
        let was_linked = journal.iter().any(|(_, name)| is_link(name));
        let is_taken = matches!(error, SnapshotError::Location(LocationError::Exists(_)));
        if !self.is_of_operator {
            return is_taken;
        }

        // A kill alone leaves all that a retry needs. Only a failed request of an earlier attempt can lose a fact.
        let has_lost_facts =
            self.requests.borrow().iter().any(|requests| requests.has_failed.get());
        let record = self.record_of_snapshot();
        // The attempt has stored neither its record nor its manifest, so nothing proves whose snapshot this is.
        let lacks_proof = record.is_none() && !was_stored(&manifest_of(&self.location));
        // The attempt could not list the archive or store its record, so nothing tells the name of the link.
        let lacks_base = !was_linked && record.is_none_or(|record| record["base"].is_null());
        let is_unlinked =
            matches!(error, SnapshotError::Archive { error: ArchiveError::Refused(_), .. });
        has_lost_facts && (is_taken && lacks_proof || is_unlinked && lacks_base)
    }

    /// Saves under this Job's name again, as each kind of stranger. The name is taken, so each of them must fail.
    pub(super) fn check_strangers(&self) -> Checked {
        let pod = Pod::reliable(&self.shared, Disk::default());
        let member = SendingMember(|| self.read_cluster(&pod, true).0);
        let place = self.place(&pod);
        let strangers = [(JOB_OF_USER, OWNER), (JOB_OF_OPERATOR, "shop/other")];
        for (signs, owner) in strangers.into_iter().filter(|_| !self.is_hit()) {
            let owner = Some(owner);
            let request =
                SaveRequest { signs, owner, ..plain_request(&member, &place, &self.keyring) };
            if at_once(save(&pod, &request, &mut Report::default())).is_ok() {
                return violation(UNTAKEN, format!("{signs:?} of {owner:?} takes {place}"));
            }
        }
        Ok(())
    }
}

impl JobSpec for SaveJob {
    const COMMAND: &str = "save";
    type Done = Report;

    fn volume(&self) -> Option<&Disk> {
        None
    }

    async fn attempt(&self, pod: &Pod) -> Result<Report, SnapshotError> {
        self.requests.borrow_mut().push(Rc::clone(&pod.requests));
        let member = SendingMember(|| {
            let is_retry = !self.shared.ledger.borrow().downloads_of(&self.location).is_empty();
            let has_quorum = self.has_quorum || is_retry && pod.random.is_multiple_of(2);
            let (sent, reading) = self.read_cluster(pod, has_quorum);
            let cluster = self.shared.cluster.borrow();
            self.shared.ledger.borrow_mut().add_download(
                &cluster,
                &self.location,
                reading,
                pod.random,
            );
            sent
        });
        let place = self.place(pod);
        let archive = self.has_archive.then(|| pod.archive(&self.keyring));
        let request = SaveRequest {
            archive: archive.as_ref(),
            signs: if self.is_of_operator { JOB_OF_OPERATOR } else { JobSigns::default() },
            ..plain_request(&member, &place, &self.keyring)
        };
        let mut report = Report::default();
        save(pod, &request, &mut report).await.map(|()| report)
    }

    /// The stored bytes are a download of this Job. The report, the manifest and the link each tell the truth about a
    /// download with these bytes. If the cluster is idle, these may be different downloads.
    fn check_done(&self, report: &Report) -> Checked {
        let location = &self.location;
        let wrong = |what: &str| violation(SAVED, format!("{location} {what} after {report:?}"));
        if self.is_hit() {
            return Ok(());
        }
        let objects = self.shared.store.objects.borrow();
        let Some(stored) = objects.get(location) else { return wrong("is missing") };
        let plaintext = match self.keyring.is_empty() {
            true => stored.bytes.to_vec(),
            false => self.keyring.decrypt(&stored.bytes).unwrap_or_default(),
        };
        let ledger = self.shared.ledger.borrow();
        let own =
            || ledger.downloads_of(location).iter().filter(|download| download.has(&plaintext));

        let is_reported = |download: &Download| {
            report.revision == Some(download.file.last().revision)
                && report.cluster == Some(format!("{:x}", download.file.cluster))
                && report.warns_of(WarningKind::PossiblyStale) != download.file.reading.has_quorum
        };
        if !own().any(is_reported) {
            return wrong("has another snapshot");
        }
        let Some(manifest) = objects.get(&manifest_of(location)) else {
            return wrong("has no manifest");
        };
        let is_described = |download: &Download| {
            download.file.reading.is_released || download.is_described_by(manifest)
        };
        if !own().any(is_described) {
            return wrong("has a wrong manifest");
        }
        let journal = self.shared.store.journal.borrow();
        let is_linked =
            |download: &Download| journal.iter().any(|(_, name)| download.is_linked_by(name));
        if self.has_archive && !own().any(is_linked) {
            return wrong("has no link");
        }
        Ok(())
    }

    /// An attempt that runs alone and has no failed request must succeed, wherever the earlier attempts were killed.
    fn check_failure(&self, error: SnapshotError, pod: &Pod, has_overlapped: bool) -> Checked {
        let ledger = self.shared.ledger.borrow();
        let has_outage = pod.requests.has_failed.get();
        let needs_archive = matches!(error, SnapshotError::Archive { .. });
        let is_damaged = self.is_hit() || needs_archive && !ledger.hit.is_empty();
        if has_overlapped || has_outage || is_damaged || self.is_beyond_retry(&error, pod) {
            return Ok(());
        }
        violation(UNREFUSED, format!("the save of {}: {error}", self.location))
    }
}
