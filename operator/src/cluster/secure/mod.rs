//! Adds TLS and auth to the reconcile of a cluster.
//!
//! | topic | decides, without I/O | reads and writes |
//! |---|---|---|
//! | the switch between plaintext and TLS | `settings`, `ports`, `progress` | |
//! | plaintext after an adoption, and how open a cluster is | `exposure` | |
//! | renewal and CA rotation | `certificates`, `trust`, `names` | `secrets` |
//! | users and roles | `access` | `accounts`, `auth`, `users` |
//! | users with a name and a password | `logins` | `passwords` |
//! | users of a cluster without auth | `issuance` | |
//! | applications in other namespaces | | `exports` |
//!
//! A reconcile calls the methods of `Security` from top to bottom, and those in `accounts` after its step.

pub(crate) mod access;
mod accounts;
mod auth;
pub(crate) mod certificates;
mod exports;
mod exposure;
mod issuance;
mod logins;
pub(crate) mod names;
mod passwords;
pub(crate) mod ports;
pub(crate) mod progress;
mod secrets;
pub(crate) mod settings;
pub(crate) mod trust;
pub(crate) mod users;

use std::sync::Arc;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt as _;
use kube::runtime::events::EventType;

use self::issuance::Protection;
use self::ports::Schemes;
use self::progress::Progress;
pub(crate) use self::secrets::OwnSecret;
use self::secrets::{Secrets, Users};
use self::settings::{Current, Switches};
use self::trust::Stage;
use super::children::Children;
use super::desired::Cluster;
use super::idle::Idle;
use super::observed::{Ordinal, Pod};
use super::prepare::validate::{Limits, validate};
use super::replies::Replies;
use super::state::{Observation, Subject};
use crate::api::keys::ROTATE_CA;
use crate::api::v1alpha1::{QuorateUser, SecurityStatus, TlsMode};
use crate::cache::Pass;
use crate::context::Context;
use crate::member_client::{MemberClient, Members};
use crate::user_secrets::UserSecrets;

/// The certificates, the users and the state of auth during one reconcile.
pub(crate) struct Security {
    pub(crate) switches: Switches,
    secrets: Secrets,
    users: Vec<QuorateUser>,
    /// The auth revision before the operator compared the users.
    auth_revision: Option<u64>,
    /// The next value of `status.security`.
    pub(crate) status: SecurityStatus,
    /// Whether certificates are being delivered, so that the next reconcile should follow soon.
    pub(crate) is_busy: bool,
    /// Whether the update of users, roles or auth is unfinished.
    pub(crate) must_sync_again: bool,
}

impl Security {
    /// Reads the cluster's Secrets and users. A user that was restored from a backup also gets its Secret back here.
    pub(crate) async fn load(
        pass: &Pass,
        subject: &Subject,
        secrets: &Arc<UserSecrets>,
    ) -> kube::Result<Self> {
        let list = users::list(&pass.context.client, &subject.cluster).await?;
        Self::load_with(&pass.context, subject, list, secrets.clone(), pass.is_cached()).await
    }

    /// Reads only the cluster's own Secrets, which are enough to [connect](Self::connect).
    pub(crate) async fn load_without_users(
        context: &Context,
        subject: &Subject,
    ) -> kube::Result<Self> {
        let secrets =
            Arc::new(UserSecrets::unpolled(context.client.clone(), &subject.cluster.namespace));
        Self::load_with(context, subject, Vec::new(), secrets, true).await
    }

    async fn load_with(
        context: &Context,
        subject: &Subject,
        list: Vec<QuorateUser>,
        secrets: Arc<UserSecrets>,
        is_cached: bool,
    ) -> kube::Result<Self> {
        let Subject { object, children, cluster } = subject;
        let mut status = object.status_or_default().security;
        let in_play = children.ports_in_play();
        status.auth.take_if(|_| in_play.iter().any(|ports| !ports.client.has_tls()));
        // The restored cluster has the users and the password of its backup.
        status.auth.take_if(|_| children.inventory.is_starting());
        // A manifest written for version 0.1 must still work if an unrelated Secret has a name such as `NAME-ca`.
        let may_lack_peer_tls = in_play.is_empty() && cluster.spec.tls.mode == TlsMode::Disabled;
        let is_secret_name_taken =
            may_lack_peer_tls && !secrets::are_names_free(&context.client, cluster).await?;
        let current = Current {
            in_play: &in_play,
            is_secret_name_taken,
            keeps_plaintext: exposure::keeps_plaintext(object, children),
            has_data: children.has_data(),
            auth: status.auth.as_ref(),
        };
        let switches = Switches::from_spec(&cluster.spec, current);
        let protection = Protection {
            wants_auth: cluster.spec.auth.enabled,
            auth: status.auth.as_ref(),
            has_data: children.has_data(),
            target: switches.client.target,
        };
        let users = Users { list, secrets, is_cached, admits_limited: protection.admits_limited() };
        let rotate = settings::fingerprints(object.annotations().get(ROTATE_CA));
        let ports = (&switches, in_play.is_empty());
        let secrets = Secrets::read(&context.client, cluster, ports, &users, rotate).await?;
        Ok(Self {
            switches,
            secrets,
            users: users.list,
            auth_revision: None,
            status,
            is_busy: false,
            must_sync_again: false,
        })
    }

    /// Returns a client for each pod with an address. A pod with TLS is never dialed in plaintext.
    pub(crate) fn connect(&self, children: &Children) -> Members {
        let root = self.secrets.root();
        let clients = children.addresses().into_iter().map(|(ordinal, address)| {
            let tls = children.ports(ordinal).client.has_tls().then(|| root.clone()).transpose();
            (ordinal, tls.map(|tls| MemberClient::new(address, tls)))
        });
        clients.collect()
    }

    /// Renews certificates and advances rotations. Renewal needs no member, and ignores pause and validation errors.
    pub(crate) async fn renew(&mut self, context: &Context, subject: &Subject, seen: &Observation) {
        let Subject { object, children, cluster } = subject;
        let Observation { observed, replies, .. } = seen;
        let lagging = observed
            .pods
            .iter()
            .find(|(ordinal, pod)| !self.has_loaded(children, replies, **ordinal, pod));
        let lagging = lagging.map(|(ordinal, _)| cluster.pod_name(*ordinal));
        let common = &cluster.spec.common_metadata;
        let written = match children.awaits_adoption(&cluster.uid) {
            true => Vec::new(),
            false => self.secrets.renew(lagging.is_none(), common).await,
        };
        self.must_sync_again |= self.secrets.is_unfinished;
        if !written.is_empty() {
            self.is_busy = true;
            tracing::info!(secrets = ?written, "certificates written");
            let note = format!("wrote {} Secrets, starting with {}", written.len(), written[0]);
            context.publish(object, EventType::Normal, "CertificatesWritten", note).await;
        }
        let Secrets { renewal, files, .. } = &self.secrets;
        let fingerprint = |key| certificates::first(&files.ca, key).map(|ca| ca.fingerprint);
        let stored = renewal.needed(files).into_iter().flatten().map(|leaf| leaf.not_after);
        let ports = replies.statuses.values().flat_map(|it| [&it.client_tls, &it.peer_tls]);
        let not_after = ports.flatten().map(|port| port.not_after).chain(stored).min();
        let has_auth = self.status.auth.as_ref().map(|auth| auth.enabled);
        let access = exposure::client_access(&cluster.spec, self.switches, has_auth);
        self.status = SecurityStatus {
            access: Some(access.word().to_owned()),
            keeps_plaintext: self.switches.keeps_plaintext,
            level: self.status.level.max(replies.level(observed)),
            endpoint: self.switches.client.dials_tls().then(|| renewal.names.endpoint()),
            peer_ca: fingerprint("peer.crt"),
            client_ca: fingerprint("client.crt"),
            rotation: self.rotation(lagging),
            not_after: not_after.and_then(|second| Timestamp::from_second(second).ok()).map(Time),
            auth: self.status.auth.take(),
        };
    }

    fn has_loaded(
        &self,
        children: &Children,
        replies: &Replies,
        ordinal: Ordinal,
        pod: &Pod,
    ) -> bool {
        // A pod that cannot run gets the current files before it starts.
        if !pod.is_running && pod.obstacle.is_some() {
            return true;
        }
        let status = replies.statuses.get(&ordinal).cloned().unwrap_or_default();
        let ports = children.ports(ordinal);
        let client = ports.client.has_tls().then(|| status.client_tls.unwrap_or_default());
        let peer = ports.peer.has_tls().then(|| status.peer_tls.unwrap_or_default());
        self.secrets.files.are_loaded(client.as_ref(), peer.as_ref())
    }

    fn rotation(&mut self, lagging: Option<String>) -> Option<String> {
        let (bundle, trust) = self.secrets.renewal.rotation(&self.secrets.files)?;
        let stage = match trust.stage {
            Stage::Adding => "1 of 3 adds the new CA",
            Stage::Reissuing => "2 of 3 reissues the certificates",
            Stage::Removing | Stage::Stable => "3 of 3 removes the old CA",
        };
        let end = trust.delivered_at.map(|at| at.saturating_add(self.secrets.renewal.overlap_s));
        self.is_busy |= end.is_none();
        let awaited = match (lagging, end.and_then(|end| Timestamp::from_second(end).ok())) {
            (Some(pod), _) => format!("{pod} to load the files"),
            (None, Some(end)) => format!("tls.caOverlap until {end}"),
            (None, None) => "all Secrets to be updated".to_owned(),
        };
        Some(format!("{bundle} CA: stage {stage}; waiting for {awaited}"))
    }

    /// Returns the desired state with the ports of the next pod.
    pub(crate) fn choose_ports(&mut self, subject: &Subject, seen: &Observation) -> Cluster {
        let Subject { object, children, cluster } = subject;
        let spec = &cluster.spec;
        if seen.start.has_auth {
            self.switches.admit_passwords(spec);
        }
        let mut limits = Limits::of(children, &cluster.uid);
        limits.quota.is_restored |= seen.start.bootstrap.may_have_restored();
        let settled = validate(object, limits);
        let ports = self.switches.next(self.progress(cluster, seen).gates());
        settled.with_ports(ports, self.switches.peer.dials_tls())
    }

    /// Returns whether the client Service may be created. The Service waits for auth, so that applications never
    /// connect to a cluster whose auth is not enabled yet.
    pub(crate) fn admits_clients(&self, cluster: &Cluster) -> bool {
        !cluster.spec.auth.enabled || self.switches.client.lowest != Schemes::Tls || self.has_auth()
    }

    pub(crate) fn own_secrets(&self) -> &[OwnSecret] {
        &self.secrets.own
    }

    fn has_auth(&self) -> bool {
        self.status.auth.as_ref().is_some_and(|auth| auth.enabled)
    }

    pub(crate) fn progress<'b>(
        &'b self,
        cluster: &'b Cluster,
        seen: &'b Observation,
    ) -> Progress<'b> {
        Progress {
            cluster,
            observed: &seen.observed,
            replies: &seen.replies,
            switches: self.switches,
            auth: self.status.auth.as_ref(),
            has_files: self.secrets.renewal.needed(&self.secrets.files).iter().all(Option::is_some),
            problem: self.secrets.problems.first().map(String::as_str),
            unmoved: seen.unmoved_dialer.as_deref(),
        }
    }

    /// Returns the state to monitor, unless a rotation or a user with a problem needs further reconciles.
    pub(crate) fn into_idle(
        self,
        cluster: &Cluster,
        clients: Members,
        seen: Observation,
    ) -> Option<Idle> {
        let is_done = self.status.rotation.is_none() && self.secrets.user_problems.is_empty();
        let Secrets { versions, own, renewal, .. } = self.secrets;
        let is_own = |name: &String| own.iter().any(|it| it.metadata.name.as_ref() == Some(name));
        let (own_secrets, supplied_secrets) = versions.into_iter().partition(|it| is_own(&it.0));
        is_done.then_some(Idle {
            clients,
            statuses: seen.replies.statuses,
            members: seen.replies.members,
            slow_disks: seen.slow_disks.ratings,
            auth_revision: self.auth_revision,
            namespace: cluster.namespace.clone(),
            certificate: (cluster.spec.tls.mode == TlsMode::CertManager)
                .then(|| renewal.names.issued()),
            own_secrets,
            supplied_secrets,
            forecast_key: Default::default(),
            calm_live_bytes: 0..u64::MAX,
        })
    }
}
