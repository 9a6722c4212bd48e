//! Brings the users, roles and auth of a cluster in line with its spec and its `QuorateUser` objects.

use std::collections::BTreeMap;
use std::time::Duration;

use kube::api::{Patch, PatchParams};
use kube::{Api, Client};
use serde_json::json;

use super::auth::{self, Desired, Password, Session};
use super::exports::{Export, Exporter};
use super::passwords::{DesiredLogin, LoginOutcome};
use super::secrets::{Delivery, Secrets};
use super::users::{self, State};
use super::{Security, access, issuance};
use crate::api::v1alpha1::{QuorateCluster, QuorateUser};
use crate::cluster::desired::Cluster;
use crate::cluster::observed::Observed;
use crate::member_client::{MemberClient, Members, leading};
use crate::metrics;
use crate::objects::briefly;
use crate::user_secrets::Known;

/// Longest update of users and roles. The next reconcile continues it.
const SYNC_TIMEOUT: Duration = Duration::from_secs(15);

/// The results of one reconcile for one user.
struct Outcomes {
    /// Whether all users and roles match their objects.
    is_synced: bool,
    login: Option<LoginOutcome>,
    export: Option<Export>,
}

impl Security {
    /// Updates users, roles, auth and exported Secrets. This runs after the step, because it can be slow, and the step must not act on an
    /// old observation.
    pub(crate) async fn sync_users(
        &mut self,
        client: &Client,
        cluster: &Cluster,
        members: &Members,
        observed: &Observed,
    ) -> kube::Result<()> {
        let is_reachable = observed.has_quorum
            && observed.copied_from.is_none()
            && self.switches.client.lowest.has_tls();
        let auth = leading(members, observed).filter(|_| is_reachable).map(MemberClient::auth);
        let is_synced = match auth.clone() {
            Some(auth) => self.sync_auth(client, cluster, Session(auth)).await?,
            None => false,
        };
        let mut logins = self.sync_logins(cluster, auth.map(Session)).await;
        let mut exports = self.sync_exports(client).await;
        let mut reports = Vec::new();
        for user in &self.users {
            let name = user.username();
            let outcomes =
                Outcomes { is_synced, login: logins.remove(&name), export: exports.remove(&name) };
            let Some(mut state) = self.state(cluster, user, outcomes) else { continue };
            // Another problem of the user must not hide its full access.
            if let State::Unusable(_, message) = &mut state
                && !cluster.spec.auth.enabled
                && self.is_unenforced(cluster, user)
            {
                *message = format!("{message}; {}", issuance::warning(&cluster.name));
            }
            reports.push(users::report(client, user, state, self.has_secret(user)));
        }
        let count = reports.len();
        self.must_sync_again |= briefly(reports).await != vec![true; count];
        let unenforced = self.users.iter().map(|user| i64::from(self.is_unenforced(cluster, user)));
        let labels = [&cluster.namespace, &cluster.name];
        metrics::UNENFORCED_USERS.with_label_values(&labels).set(unenforced.sum());
        Ok(())
    }

    fn has_secret(&self, user: &QuorateUser) -> bool {
        self.secrets.files.users.get(&user.username()).is_some_and(|data| !data.is_empty())
    }

    /// Returns the state of a user, or `None` if this reconcile has no evidence against its status `Ready`.
    fn state(&self, cluster: &Cluster, user: &QuorateUser, outcomes: Outcomes) -> Option<State> {
        let Outcomes { is_synced, login, export } = outcomes;
        let name = user.username();
        let may_have_secret = self.has_secret(user) || self.secrets.is(&name, Delivery::Unread);
        let is_applied = is_synced && self.has_secret(user) && export != Some(Export::Pending);
        Some(if !self.switches.client.target.has_tls() {
            State::Unusable("NoTls", format!("the cluster {} needs tls.mode", cluster.name))
        } else if self.secrets.is(&name, Delivery::Withheld) && !cluster.spec.auth.enabled {
            State::Unusable("AuthDisabled", issuance::refusal(&cluster.name))
        } else if let Some(problem) = self.secrets.user_problems.get(&name) {
            State::Unusable("SecretProblem", problem.clone())
        } else if let Some(LoginOutcome::Fails(reason, message)) = login {
            State::Unusable(reason, message)
        } else if let Some(Export::Failed(problem)) = export {
            State::Unusable("ExportProblem", problem)
        } else if let Some(LoginOutcome::Works(version)) = login.filter(|_| is_applied) {
            State::LogsIn(version)
        } else if is_applied && user.spec.login.is_none() {
            if self.has_auth() { State::Enforced } else { State::Unlimited }
        } else if may_have_secret && users::is_ready(user) {
            return None;
        } else {
            let message = format!(
                "the user is not applied yet; see the status of the cluster {}",
                cluster.name
            );
            State::Unusable("WaitingForCluster", message)
        })
    }

    /// Returns whether the certificate of a user gives more access than its permissions.
    fn is_unenforced(&self, cluster: &Cluster, user: &QuorateUser) -> bool {
        // A cluster that is new or being restored has not reported its auth yet.
        let is_unknown = cluster.spec.auth.enabled && self.status.auth.is_none();
        let lacks_auth = self.switches.client.target.has_tls() && !self.has_auth() && !is_unknown;
        let is_certified = self.has_secret(user) || issuance::has_certificate(user, None);
        lacks_auth && user.is_limited() && is_certified
    }

    /// Updates the Secrets in other namespaces. Returns the outcomes by the name of each object in the cluster.
    async fn sync_exports(&mut self, client: &Client) -> BTreeMap<String, Export> {
        let Secrets { user_secrets, copies, files, renewal, .. } = &self.secrets;
        let files = files.users.iter().filter(|(name, _)| self.secrets.is(name, Delivery::Current));
        let exporter = Exporter {
            client,
            poller: user_secrets,
            found: &copies.exported,
            sources: files.map(|(name, data)| (name.as_str(), data)).collect(),
            endpoint: renewal.names.endpoint(),
        };
        let exports = exporter.sync(&self.users).await;
        self.must_sync_again |= exports.is_unfinished;
        exports.by_user
    }

    /// Reads the password of `root` if [`Self::sync_users`] has not, so that a cached reconcile polls that Secret too.
    pub(crate) async fn read_root_password(&mut self, cluster: &Cluster) -> kube::Result<()> {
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
            let Some(login) = &user.spec.login else { continue };
            let name = &login.password_secret_ref.name;
            match self.secrets.copies.by_name[name].clone() {
                Known::Present(secret) => {
                    let mut login = DesiredLogin::new(user, login, Some(*secret));
                    login.is_fresh = self.secrets.copies.fresh.contains(name);
                    desired.push(login);
                }
                Known::Missing => desired.push(DesiredLogin::new(user, login, None)),
                Known::Unread => unread.push(&login.username),
                Known::Unreadable(error) | Known::Forbidden(error) => {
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

        // A problem that the user has to fix takes precedence over any other outcome.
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
    async fn sync_auth(
        &mut self,
        client: &Client,
        cluster: &Cluster,
        mut session: Session,
    ) -> kube::Result<bool> {
        let password = match &cluster.spec.auth.root_secret_ref {
            Some(secret) => Password::of(self.secrets.get(&secret.name).await?, "password")
                .map_err(|problem| format!("Secret {}: {problem}", secret.name)),
            None => Ok(Password::none()),
        };
        let is_enabled = cluster.spec.auth.enabled;
        let may_switch = !cluster.desired.is_refused && self.switches.may_switch_auth(is_enabled);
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
            let api: Api<QuorateCluster> = Api::namespaced(client.clone(), &cluster.namespace);
            let patch =
                json!({"metadata": {"uid": cluster.uid}, "status": {"security": {"auth": status}}});
            api.patch_status(&cluster.name, &PatchParams::default(), &Patch::Merge(patch)).await?;
            self.status.auth = Some(status);
            self.must_sync_again = true;
        }
        Ok(result.is_ok())
    }
}
