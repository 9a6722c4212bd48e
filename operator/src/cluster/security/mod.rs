//! Adds TLS and auth to the reconcile of a cluster.
//!
//! | topic | decides, without I/O | reads and writes |
//! |---|---|---|
//! | the switch between plaintext and TLS | `settings`, `ports`, `progress`, `objects` | `dialers` |
//! | renewal and CA rotation | `certificates`, `trust`, `names` | `secrets` |
//! | users and roles | `access` | `auth`, `users` |
//! | users with a name and a password | `logins` | `passwords` |
//!
//! A reconcile calls the methods of `Security` from top to bottom.

pub mod access;
mod auth;
pub mod certificates;
mod dialers;
mod logins;
pub mod names;
pub mod objects;
mod passwords;
pub mod ports;
pub mod progress;
mod secrets;
pub mod settings;
pub mod trust;
mod users;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use kube::api::{ObjectMeta, Patch, PatchParams};
use kube::runtime::events::EventType;
use kube::{Api, ResourceExt as _};
use serde_json::json;

use self::auth::{Desired, Password, Session};
use self::passwords::{DesiredLogin, LoginOutcome};
use self::ports::{Schemes, Switch};
use self::progress::{Progress, Replies};
use self::secrets::{Secrets, Users};
use self::settings::{Current, Switches};
use self::trust::Stage;
use self::users::State;
pub use self::users::reconcile_user;
use super::desired::Cluster;
use super::idle::Idle;
use super::observe::Objects;
use super::observed::{Observed, Ordinal, Pod};
use super::slow_disks::SlowDisks;
use super::validate::validate;
use crate::api::added::{ExtendedCluster, ExtendedUser};
use crate::api::cluster::QuorateCluster;
use crate::api::keys::ROTATE_CA;
use crate::api::security::{SecurityStatus, TlsMode};
use crate::api::times::AnyTime;
use crate::cache::Pass;
use crate::context::Context;
use crate::member_client::{MemberClient, Members, leading};
use crate::objects::briefly;
use crate::user_secrets::{Known, UserSecrets};
use crate::values::version;

/// Longest update of users and roles. The next reconcile continues it.
const SYNC_TIMEOUT: Duration = Duration::from_secs(15);

/// The state of TLS and auth during one reconcile.
pub(super) struct Security<'a> {
    context: &'a Context,
    pub(super) object: &'a ExtendedCluster,
    pub(super) objects: &'a Objects,
    pub(super) switches: Switches,
    secrets: Secrets,
    users: Vec<ExtendedUser>,
    pub(super) members: Members,
    replies: Replies,
    unmoved: Option<String>,
    auth_revision: Option<u64>,
    pub(super) status: SecurityStatus,
    /// Whether the next reconcile should follow soon.
    pub(super) is_busy: bool,
    /// Whether the update of users, roles or auth is unfinished.
    pub(super) must_sync_again: bool,
}

fn has_own_image(context: &Context, cluster: &Cluster) -> bool {
    cluster.spec.pods.image.reference() == context.member_image.reference()
}

impl<'a> Security<'a> {
    /// Reads the Secrets and users, and prepares the connections to the members.
    pub(super) async fn read(
        pass: &'a Pass,
        object: &'a ExtendedCluster,
        objects: &'a Objects,
        cluster: &Cluster,
        secrets: &Arc<UserSecrets>,
    ) -> kube::Result<Self> {
        let list = users::list(&pass.context.client, cluster).await?;
        let users = Users { list, secrets: secrets.clone(), is_cached: pass.is_cached() };
        Self::with_users(&pass.context, object, objects, cluster, users).await
    }

    /// Prepares only the connections to the members.
    pub(super) async fn connect(
        context: &'a Context,
        object: &'a ExtendedCluster,
        objects: &'a Objects,
        cluster: &Cluster,
    ) -> kube::Result<Members> {
        let secrets = Arc::new(UserSecrets::unpolled(context.client.clone(), &cluster.namespace));
        let users = Users { list: Vec::new(), secrets, is_cached: true };
        Ok(Self::with_users(context, object, objects, cluster, users).await?.members)
    }

    async fn with_users(
        context: &'a Context,
        object: &'a ExtendedCluster,
        objects: &'a Objects,
        cluster: &Cluster,
        users: Users,
    ) -> kube::Result<Self> {
        let mut status = object.status.clone().unwrap_or_default().security;
        let in_play = objects.ports_in_play();
        status.auth.take_if(|_| in_play.iter().any(|ports| !ports.client.has_tls()));
        // The restored cluster has the users and the password of its backup.
        status.auth.take_if(|_| objects.inventory.is_starting());
        // A manifest for version 0.1 must still work beside an unrelated Secret like `NAME-ca`.
        let may_default =
            in_play.is_empty() && secrets::are_names_free(&context.client, cluster).await?;
        let current = Current {
            in_play: &in_play,
            has_own_image: may_default && has_own_image(context, cluster),
            has_data: objects.has_data(),
            auth: status.auth.as_ref(),
        };
        let switches = Switches::new(&cluster.spec, current);
        let rotate = settings::fingerprints(object.annotations().get(ROTATE_CA));
        let ports = (&switches, in_play.is_empty());
        let secrets = Secrets::read(&context.client, cluster, ports, &users, rotate).await?;
        let root = secrets.root();
        // A pod with TLS is never dialed in plaintext.
        let members = objects.addresses().into_iter().map(|(ordinal, address)| {
            let tls = objects.ports(ordinal).client.has_tls().then(|| root.clone()).transpose();
            (ordinal, tls.map(|tls| MemberClient::new(address, tls)))
        });
        let (members, replies) = (members.collect(), Replies::default());
        Ok(Self {
            context,
            object,
            objects,
            switches,
            secrets,
            users: users.list,
            members,
            replies,
            unmoved: None,
            auth_revision: None,
            status,
            is_busy: false,
            must_sync_again: false,
        })
    }

    /// Renews certificates and advances rotations. Renewal needs no member, and ignores pause and validation errors.
    pub(super) async fn renew(&mut self, cluster: &Cluster, observed: &Observed, replies: Replies) {
        self.replies = replies;
        let lagging = observed.pods.iter().find(|(ordinal, pod)| !self.has_loaded(**ordinal, pod));
        let lagging = lagging.map(|(ordinal, _)| cluster.pod_name(*ordinal));
        let common = &self.object.added.spec.common_metadata;
        let written = match self.objects.awaits_adoption(&cluster.uid) {
            true => Vec::new(),
            false => self.secrets.renew(lagging.is_none(), common).await,
        };
        self.must_sync_again |= self.secrets.is_unfinished;
        if !written.is_empty() {
            self.is_busy = true;
            tracing::info!(secrets = ?written, "certificates written");
            let note = format!("wrote {} Secrets, starting with {}", written.len(), written[0]);
            self.context.publish(self.object, EventType::Normal, "CertificatesWritten", note).await;
        }
        let Secrets { renewal, files, .. } = &self.secrets;
        let fingerprint = |key| certificates::first(&files.ca, key).map(|ca| ca.fingerprint);
        let stored = renewal.needed(files).into_iter().flatten().map(|leaf| leaf.not_after);
        let ports = self.replies.statuses.values().flat_map(|it| [&it.client_tls, &it.peer_tls]);
        let not_after = ports.flatten().map(|port| port.not_after).chain(stored).min();
        self.status = SecurityStatus {
            level: self.status.level.max(self.replies.level(observed)),
            endpoint: self.switches.client.dials_tls().then(|| renewal.names.endpoint()),
            peer_ca: fingerprint("peer.crt"),
            client_ca: fingerprint("client.crt"),
            rotation: self.rotation(lagging),
            not_after: not_after.and_then(|second| Timestamp::from_second(second).ok()).map(Time),
            auth: self.status.auth.take(),
        };
    }

    fn has_loaded(&self, ordinal: Ordinal, pod: &Pod) -> bool {
        // A pod that cannot run gets the current files before it starts.
        if !pod.is_running && pod.obstacle.is_some() {
            return true;
        }
        let status = self.replies.statuses.get(&ordinal).cloned().unwrap_or_default();
        let ports = self.objects.ports(ordinal);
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

    /// Returns the cluster with the ports of the next pod, and with its image judged by the level.
    pub(super) async fn settle(
        &mut self,
        cluster: &Cluster,
        observed: &Observed,
    ) -> kube::Result<Cluster> {
        let (client, spec, level) = (&self.context.client, &cluster.spec, self.status.level);
        self.unmoved =
            dialers::unmoved(client, cluster, self.switches, &self.members, observed).await?;
        let mut limits = self.objects.limits(&cluster.uid);
        limits.version = limits.version.map(|ran| settings::data_version(spec, ran, level));
        let mut settled = validate(self.object, limits);
        // A tag that all members ran is no downgrade, whatever its number.
        let desired = spec.pods.image.tag.as_deref().and_then(version);
        let mut ran = observed.claims.values().filter_map(|claim| claim.tag.as_deref()).peekable();
        let has_run = ran.peek().is_some() && ran.all(|tag| version(tag) == desired);
        let schemes = |it: Switch| if self.objects.has_data() { it.highest } else { it.target };
        let refusal =
            settings::refuse_old_image(spec, level, self.switches.any(|it| schemes(it).has_tls()));
        if let Some(refusal) = refusal.filter(|_| !has_run && !has_own_image(self.context, cluster))
        {
            settled.mistakes.insert(0, refusal);
            settled.wanted.is_refused = true;
        }
        let ports = self.switches.next(self.progress(cluster, observed).gates());
        Ok(settled.with_ports(ports, self.switches.peer.dials_tls()))
    }

    /// Returns whether the client Service may be created. Applications then never meet a cluster that awaits auth.
    pub(super) fn admits_clients(&self) -> bool {
        !self.object.spec.auth.enabled
            || self.switches.client.lowest != Schemes::Tls
            || self.has_auth()
    }

    /// Returns the metadata of the Secrets that the operator owns.
    pub(super) fn own_secrets(&self) -> &[ObjectMeta] {
        &self.secrets.own
    }

    fn has_auth(&self) -> bool {
        self.status.auth.as_ref().is_some_and(|auth| auth.enabled)
    }

    pub(super) fn progress<'b>(
        &'b self,
        cluster: &'b Cluster,
        observed: &'b Observed,
    ) -> Progress<'b> {
        Progress {
            cluster,
            observed,
            replies: &self.replies,
            switches: self.switches,
            auth: self.status.auth.as_ref(),
            has_files: self.secrets.renewal.needed(&self.secrets.files).iter().all(Option::is_some),
            problem: self.secrets.problems.first().map(String::as_str),
            unmoved: self.unmoved.as_deref(),
        }
    }

    /// Updates users, roles and auth. This follows the step, which must not act on an old observation.
    pub(super) async fn sync_users(
        &mut self,
        cluster: &Cluster,
        observed: &Observed,
    ) -> kube::Result<()> {
        let is_reachable = observed.has_quorum
            && observed.copied_from.is_none()
            && self.switches.client.lowest.has_tls();
        let auth =
            leading(&self.members, observed).filter(|_| is_reachable).map(MemberClient::auth);
        let is_synced = match auth.clone() {
            Some(auth) => self.sync_auth(cluster, Session(auth)).await?,
            None => false,
        };
        let mut logins = self.sync_logins(cluster, auth.map(Session)).await;
        let mut reports = Vec::new();
        for user in &self.users {
            let has_secret =
                self.secrets.files.users.get(&user.username()).is_some_and(|it| !it.is_empty());
            let login = logins.remove(&user.username());
            let may_have_secret = has_secret || self.secrets.unread.contains(&user.username());
            let is_applied = is_synced && has_secret;
            let state = if !self.switches.client.target.has_tls() {
                State::Unusable("NoTls", format!("the cluster {} needs tls.mode", cluster.name))
            } else if let Some(problem) = self.secrets.user_problems.get(&user.username()) {
                State::Unusable("SecretProblem", problem.clone())
            } else if let Some(LoginOutcome::Fails(reason, message)) = login {
                State::Unusable(reason, message)
            } else if let Some(LoginOutcome::Works(version)) = login.filter(|_| is_applied) {
                State::LogsIn(version)
            } else if is_applied && user.added.spec.login.is_none() {
                if self.has_auth() { State::Enforced } else { State::Unlimited }
            } else if may_have_secret && users::is_ready(user) {
                continue;
            } else {
                let message = format!(
                    "the user is not applied yet; see the status of the cluster {}",
                    cluster.name
                );
                State::Unusable("WaitingForCluster", message)
            };
            reports.push(users::report(&self.context.client, user, state));
        }
        let count = reports.len();
        self.must_sync_again |= briefly(reports).await != vec![true; count];
        Ok(())
    }

    /// Reads the password of `root` if [`Self::sync_users`] has not, so that a cached pass polls that Secret.
    pub(super) async fn read_root_password(&mut self, cluster: &Cluster) -> kube::Result<()> {
        if let Some(secret) = &cluster.spec.auth.root_secret_ref
            && !self.secrets.versions.contains_key(&secret.name)
        {
            self.secrets.get(&secret.name).await?;
        }
        Ok(())
    }

    /// Updates the users with a password. Returns the known outcomes by the name of each object in the cluster.
    async fn sync_logins(
        &mut self,
        cluster: &Cluster,
        session: Option<Session>,
    ) -> BTreeMap<String, LoginOutcome> {
        let mut desired = Vec::new();
        let mut unread = Vec::new();
        let mut outcomes = BTreeMap::new();
        for user in &self.users {
            let Some(login) = &user.added.spec.login else { continue };
            let name = &login.password_secret_ref.name;
            match self.secrets.copies.by_name[name].clone() {
                Known::Present(secret) => {
                    let mut login = DesiredLogin::new(user, login, Some(*secret));
                    login.is_fresh = self.secrets.copies.fresh.contains(name);
                    desired.push(login);
                }
                Known::Missing => desired.push(DesiredLogin::new(user, login, None)),
                Known::Unread => unread.push(&login.username),
                Known::Unreadable(error) => {
                    unread.push(&login.username);
                    let problem = format!("Secret {name}: {error}");
                    outcomes
                        .insert(user.username(), LoginOutcome::Fails("PasswordProblem", problem));
                }
            }
        }

        // Without auth, a member accepts no password, so the operator could prove nothing about a user.
        if let Some(mut session) = session.filter(|_| self.has_auth()) {
            let work = session.sync_logins(&desired, &unread, &mut outcomes);
            let result = tokio::time::timeout(SYNC_TIMEOUT, work).await;
            let result =
                result.unwrap_or_else(|_| Err(tonic::Status::deadline_exceeded("timeout")));
            if let Err(error) = result {
                tracing::warn!(error = error.message(), "logins were not updated");
                self.must_sync_again = true;
            }
        }

        // A problem that the user has to mend comes before any other outcome.
        let lacks_auth = !cluster.spec.auth.enabled && !self.has_auth();
        for DesiredLogin { role, password, .. } in desired {
            if let Err(problem) = password {
                outcomes.insert(role, LoginOutcome::Fails("PasswordProblem", problem));
            } else if lacks_auth {
                let message = format!("a login needs auth.enabled in the cluster {}", cluster.name);
                outcomes.insert(role, LoginOutcome::Fails("AuthDisabled", message));
            }
        }
        outcomes
    }

    /// Returns whether all users match their objects now.
    async fn sync_auth(&mut self, cluster: &Cluster, mut session: Session) -> kube::Result<bool> {
        let password = match &cluster.spec.auth.root_secret_ref {
            Some(secret) => Password::of(self.secrets.get(&secret.name).await?, "password")
                .map_err(|problem| format!("Secret {}: {problem}", secret.name)),
            None => Ok(Password::none()),
        };
        let is_enabled = cluster.spec.auth.enabled;
        let may_switch = !cluster.wanted.is_refused && self.switches.may_switch_auth(is_enabled);
        let users =
            self.users.iter().map(|user| (user.username(), access::grants(&user.spec.permissions)));
        let desired = Desired {
            is_enabled: may_switch.then_some(is_enabled),
            users: users.collect(),
            password,
        };
        let mut status = self.status.auth.clone().unwrap_or_default();
        let result = tokio::time::timeout(
            SYNC_TIMEOUT,
            session.sync(desired, &mut status, &mut self.auth_revision),
        )
        .await;
        let result = result.unwrap_or_else(|_| Err(tonic::Status::deadline_exceeded("timeout")));
        if let Err(error) = &result {
            tracing::warn!(error = error.message(), "users and roles were not updated");
            self.must_sync_again = true;
            // After a failed first RPC, `status.enabled` would be a guess.
            if self.status.auth.is_none() && !status.enabled && !is_enabled {
                return Ok(false);
            }
            if !auth::is_transient(error) {
                status.message =
                    Some(format!("cannot update users and roles: {}", error.message()));
            }
        }
        if self.status.auth.as_ref() != Some(&status) {
            let api: Api<AnyTime<QuorateCluster>> =
                Api::namespaced(self.context.client.clone(), &cluster.namespace);
            let patch =
                json!({"metadata": {"uid": cluster.uid}, "status": {"security": {"auth": status}}});
            api.patch_status(&cluster.name, &PatchParams::default(), &Patch::Merge(patch)).await?;
            self.status.auth = Some(status);
            self.must_sync_again = true;
        }
        Ok(result.is_ok())
    }

    /// Returns the state to monitor, unless a rotation or a failed write needs further reconciles.
    pub(super) fn into_idle(self, slow_disks: SlowDisks) -> Option<Idle> {
        let is_done = !self.is_busy
            && !self.must_sync_again
            && self.status.rotation.is_none()
            && self.secrets.user_problems.is_empty();
        let Secrets { versions, own, renewal, .. } = self.secrets;
        let is_own = |name: &String| own.iter().any(|it| it.name.as_ref() == Some(name));
        let (own_secrets, supplied_secrets) = versions.into_iter().partition(|it| is_own(&it.0));
        is_done.then_some(Idle {
            clients: self.members,
            statuses: self.replies.statuses,
            members: self.replies.members,
            slow_disks: slow_disks.ratings,
            auth_revision: self.auth_revision,
            namespace: self.object.namespace().unwrap_or_default(),
            certificate: (self.object.spec.tls.mode == TlsMode::CertManager)
                .then(|| renewal.names.issued()),
            own_secrets,
            supplied_secrets,
        })
    }
}
