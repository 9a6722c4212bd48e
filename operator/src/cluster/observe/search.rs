//! Reads the schedules of a new cluster without `fromNewest`, and the Jobs that [search] their targets.

use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::jiff::Timestamp;
use kube::api::ListParams;
use kube::{Api, Client, ResourceExt as _};
use quorate_proto::targets::EMPTY_CHOICE;

use super::attempt::state_of;
use crate::api::keys::{FORECASTS_LABEL, SEARCHED, START_FROM};
use crate::api::v1alpha1::{FromNewest, QuorateBackupSchedule};
use crate::backup::Outcome;
use crate::cluster::decide::bootstrap;
use crate::cluster::decide::gate::WITHHELD;
use crate::cluster::decide::search::{self, FirstData, Search};
use crate::cluster::desired::Cluster;
use crate::cluster::manifests::jobs;
use crate::cluster::observed::{Cause, Observed, Withheld};
use crate::cluster::state::{Start, Subject};
use crate::objects::{Find as _, belongs_to, find_for_cluster};

/// The search Jobs of a cluster. Each call of [`Searches::read`] claims the Jobs that are still needed.
pub(super) struct Searches<'a> {
    client: &'a Client,
    subject: &'a Subject,
    /// `None` until a request has listed the Jobs.
    all: Option<Vec<Job>>,
    /// The names of the Jobs that are still needed.
    claimed: Vec<String>,
}

impl<'a> Searches<'a> {
    pub(super) fn new(client: &'a Client, subject: &'a Subject) -> Self {
        Self { client, subject, all: None, claimed: Vec::new() }
    }

    /// Sets `observed.founding.gate`, or the source of a user's choice, for a cluster that would serve empty. A cluster that has served
    /// needs no request to Kubernetes.
    pub(super) async fn before_empty_start(
        &mut self,
        observed: &mut Observed,
        start: &mut Start,
    ) -> kube::Result<()> {
        let Subject { object, children, cluster } = self.subject;
        let reported = Withheld::reported(&object.status_or_default());
        let reported = reported.filter(|withheld| withheld.cause != Cause::OutdatedBackup);
        let has_attempt = start.bootstrap.reported.is_some();
        let is_accepted = self.choice() == Some(EMPTY_CHOICE) && !has_attempt;
        if is_accepted
            || children.generation() > 0
            || !self.is_unserved(observed, start, reported.is_some()).await?
        {
            return Ok(());
        }
        let has_formed = !bootstrap::is_new(observed) || observed.founding.seed_exists;
        let chosen = self.choice().filter(|_| !has_formed);
        let targets = self.scheduled_targets().await?;
        let searches = self.read(targets, chosen.is_none() && !has_attempt, start).await?;
        start.newest = chosen.and_then(|id| search::source_of(&searches, id)).cloned();
        // From the first attempt on, the rules of `bootstrap.fromNewest` hold the cluster back.
        if !has_attempt {
            let first = if has_formed { FirstData::Formed } else { FirstData::Empty };
            observed.founding.gate.withheld = search::withheld(cluster, &searches, reported, first);
        }
        Ok(())
    }

    /// Returns why a cluster may not start from the backup `name` in `source`, with which a Job has filled its PVC.
    ///
    /// That Job has looked for a newer backup itself, but only beside its source, and it ignores a failed listing. So the
    /// targets of the schedules get a search each. Without the Job's report, so does the `source`.
    pub(super) async fn after_restore(
        &mut self,
        name: &str,
        source: Option<FromNewest>,
        start: &mut Start,
    ) -> kube::Result<Option<Withheld>> {
        let Subject { object, cluster, .. } = self.subject;
        let mut targets = self.scheduled_targets().await?;
        targets.extend(source);
        let mut searches = self.read(targets, true, start).await?;
        searches.retain(|search| !search.has_only(name));
        let reported = Withheld::reported(&object.status_or_default());
        Ok(search::withheld(cluster, &searches, reported, FirstData::Restored))
    }

    /// Returns the target in which a search has found the backup that a user has chosen in place of `fromBackup`.
    pub(super) async fn offering(
        &mut self,
        id: &str,
        start: &mut Start,
    ) -> kube::Result<Option<FromNewest>> {
        let targets = self.scheduled_targets().await?;
        let mut searches = self.read(targets, false, start).await?;
        searches.retain(Search::has_backups);
        Ok(search::source_of(&searches, id).cloned())
    }

    /// Marks the remaining Jobs for deletion. They are left from an ended search, or from earlier settings.
    pub(super) async fn finish(mut self, start: &mut Start) -> kube::Result<()> {
        let conditions = self.subject.object.status_or_default().conditions;
        if conditions.iter().any(|condition| condition.type_ == WITHHELD) {
            self.jobs().await?;
        }
        let mut remaining = self.all.unwrap_or_default();
        remaining.retain(|job| !self.claimed.contains(&job.name_any()));
        start.searches.exist |= !remaining.is_empty();
        start.searches.spent.extend(remaining);
        Ok(())
    }

    pub(super) fn choice(&self) -> Option<&'a str> {
        let Subject { object, cluster, .. } = self.subject;
        bootstrap::choice(object.annotations().get(START_FROM), &cluster.uid)
    }

    /// Returns whether a cluster starts empty, and has not admitted a client yet.
    async fn is_unserved(
        &mut self,
        observed: &Observed,
        start: &Start,
        was_withheld: bool,
    ) -> kube::Result<bool> {
        let Subject { object, cluster, .. } = self.subject;
        let bootstrap = &cluster.spec.bootstrap;
        let has_source = bootstrap.from_backup.is_some() || bootstrap.from_newest.is_some();
        let has_no_data = observed.disks() == 0 || start.bootstrap.reported.is_some();
        let has_lost_status = object.status_or_default().phase.is_none();
        Ok(match observed.cluster_id {
            // The client Service follows the cluster ID, unless the status has recorded a reason against that.
            Some(_) => was_withheld,
            None if observed.founding.seed_exists => true,
            None if bootstrap::is_new(observed) => has_no_data && !has_source,
            None if has_source => false,
            // The operator deletes the Jobs when it admits clients, so they still show a wait that the status has lost.
            // A missing Service does not, because a cluster that has served may have lost that too.
            None if has_lost_status => !self.jobs().await?.is_empty(),
            None => was_withheld,
        })
    }

    /// Reads the Job of each target. If the result `is_needed`, also notes the Jobs to create and to repeat.
    async fn read(
        &mut self,
        targets: Vec<FromNewest>,
        is_needed: bool,
        start: &mut Start,
    ) -> kube::Result<Vec<Search>> {
        let mut searches: Vec<Search> = Vec::new();
        for from in targets {
            if searches.iter().any(|search| search.from == from) {
                continue;
            }
            let name = jobs::search_name(&self.subject.cluster, &from);
            let job = self.jobs().await?.iter().find(|job| job.name_any() == name).cloned();
            self.claimed.push(name);
            let state = match &job {
                // The pods of a terminating Job vanish, and their reports with them.
                Some(job) if job.metadata.deletion_timestamp.is_none() => {
                    Some(state_of(job, Outcome::of(self.client, job).await?))
                }
                _ => None,
            };
            let search = Search { from, state };
            match job {
                _ if !is_needed => {}
                None => start.searches.missing.push(search.from.clone()),
                Some(job) if search.is_due(Timestamp::now()) => start.searches.spent.push(job),
                Some(_) => {}
            }
            searches.push(search);
        }
        start.searches.exist |= !searches.is_empty();
        Ok(searches)
    }

    async fn scheduled_targets(&self) -> kube::Result<Vec<FromNewest>> {
        let Cluster { name, namespace, .. } = &self.subject.cluster;
        let api: Api<QuorateBackupSchedule> = Api::namespaced(self.client.clone(), namespace);
        let schedules = find_for_cluster(&api, name).await?.items;
        let specs = schedules.into_iter().map(|schedule| schedule.spec);
        let own = specs.filter(|spec| spec.cluster_ref.name == *name);
        Ok(own
            .map(|spec| FromNewest { target: spec.target, encryption: spec.encryption })
            .collect())
    }

    async fn jobs(&mut self) -> kube::Result<&[Job]> {
        if self.all.is_none() {
            let Cluster { name, namespace, uid, .. } = &self.subject.cluster;
            let api: Api<Job> = Api::namespaced(self.client.clone(), namespace);
            let of_cluster = ListParams::default().labels(&format!("{FORECASTS_LABEL}={name}"));
            let mut jobs = api.find_all(&of_cluster).await?.items;
            jobs.retain(|job| belongs_to(job, uid) && job.annotations().contains_key(SEARCHED));
            self.all = Some(jobs);
        }
        Ok(self.all.as_deref().unwrap_or_default())
    }
}
