//! Reads the passwords of `QuorateUser` objects, and sends the requests that [`logins`](super::logins) finds.
//!
//! Setting a password revokes the user's tokens, so the operator first checks whether the password already works. That
//! check costs a bcrypt hash. To avoid repeating it, the status records a version of everything on which the last
//! success depended.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::Secret;
use kube::ResourceExt as _;
use quorate_proto::etcdserverpb as pb;
use serde_json::json;
use tonic::{Code, Status};

use super::access::ROOT;
use super::auth::{Password, Session, is_transient, unknown_password};
use super::logins::{Applicant, LoginRequest, Mark, StoredLogin};
use crate::api::keys::PASSWORD_FOR;
use crate::api::v1alpha1::{Login, QuorateUser};
use crate::values::hash;

/// The login that an object asks for. The type has no `Debug`, so that no log can contain the password.
pub(crate) struct DesiredLogin {
    /// The role with the object's permissions.
    pub(crate) role: String,
    username: String,
    /// The entry of the Secret.
    key: String,
    /// The password, or the problem of its Secret.
    pub(crate) password: Result<Password, String>,
    /// Whether this reconcile has read the Secret from the API server, instead of using a copy.
    pub(crate) is_fresh: bool,
    /// The `status.loginVersion` of the object.
    verified: Option<String>,
}

/// The result for one object.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum LoginOutcome {
    /// With the next `status.loginVersion`.
    Works(String),
    /// With reason and message.
    Fails(&'static str, String),
}

impl DesiredLogin {
    pub(crate) fn new(user: &QuorateUser, login: &Login, secret: Option<Secret>) -> Self {
        let (name, namespace) = (user.name_any(), user.namespace().unwrap_or_default());
        let source = &login.password_secret_ref;
        let allowed = secret.as_ref().and_then(|secret| secret.annotations().get(PASSWORD_FOR));
        // The author of the object may be unable to read Secrets, and must learn nothing about this one.
        let password = match allowed.is_some_and(|it| it.split(',').any(|it| it.trim() == name)) {
            true => Password::of(secret, &source.key),
            false => Err(format!(
                "it does not exist, or does not name this user; if it is missing, create it; in both cases, run \
                 `kubectl -n {namespace} annotate secret {} {PASSWORD_FOR}={name}`",
                source.name
            )),
        };
        Self {
            role: user.username(),
            username: login.username.clone(),
            key: source.key.clone(),
            password: password.map_err(|problem| format!("Secret {}: {problem}", source.name)),
            is_fresh: false,
            verified: user.status.as_ref().and_then(|status| status.login_version.clone()),
        }
    }

    fn applicant(&self) -> Applicant<'_> {
        Applicant { role: &self.role, has_password: self.password.is_ok() }
    }

    /// Any change of users, a restore and a change of the Secret give another version. The password is no part of it.
    fn version(&self, store: &pb::AuthStatusResponse) -> String {
        let cluster = store.header.map(|header| header.cluster_id);
        let secret = self.password.as_ref().ok().map(|password| &password.version);
        hash(&json!([cluster, store.auth_revision, self.role, self.username, secret, self.key]))
    }
}

/// Repeats the rules of the CRD. A name with a colon could be that of a certificate, or break a mark.
fn is_reserved(username: &str) -> bool {
    username == ROOT || username.contains(':')
}

impl Session {
    /// Creates, corrects and deletes logins. `desired` begins with the oldest object. Needs auth to be on.
    ///
    /// `outcomes` gets the result of each finished object, by its role. The `unread` names stay as they are, because
    /// the password of one of their objects is unknown.
    ///
    /// # Errors
    /// An RPC failed, so logins may differ from their objects.
    pub(crate) async fn sync_logins(
        &mut self,
        desired: &[DesiredLogin],
        unread: &[&String],
        outcomes: &mut BTreeMap<String, LoginOutcome>,
    ) -> Result<(), Status> {
        let store = self.0.auth_status(pb::AuthStatusRequest {}).await?.into_inner();
        let roles = self.0.role_list(pb::AuthRoleListRequest {}).await?.into_inner().roles;
        let marks: Vec<Mark> = roles.iter().filter_map(|role| Mark::parse(role)).collect();
        let mut names: BTreeSet<&String> = marks.iter().map(|mark| &mark.username).collect();
        names.extend(desired.iter().map(|login| &login.username));
        names.retain(|name| !unread.contains(name));
        if names.is_empty() {
            return Ok(());
        }
        let users = self.0.user_list(pb::AuthUserListRequest {}).await?.into_inner().users;

        // Revocations come first, and a failure at one name does not hold up the next name.
        let mut names = Vec::from_iter(names);
        names.sort_by_key(|name| desired.iter().any(|login| login.username == **name));
        let mut result = Ok(());
        for name in names {
            let asking: Vec<_> = desired.iter().filter(|login| login.username == *name).collect();
            let stored = StoredLogin {
                username: name.clone(),
                roles: users.contains(name).then(BTreeSet::new),
                marks: marks.iter().filter(|mark| mark.username == *name).cloned().collect(),
                has_nonce: false,
            };
            let synced = match is_reserved(name) {
                true => Ok(None),
                false => self.sync_login(stored, &asking, &store).await,
            };
            for login in &asking {
                let outcome = match &synced {
                    Ok(Some(owner)) if owner.role == login.role => {
                        LoginOutcome::Works(login.version(&store))
                    }
                    Ok(owner) => LoginOutcome::Fails("NameTaken", name_taken(name, *owner)),
                    Err(error) if is_transient(error) => continue,
                    Err(error) => LoginOutcome::Fails(
                        "LoginFailed",
                        format!("cannot update the user {name}: {}", error.message()),
                    ),
                };
                outcomes.insert(login.role.clone(), outcome);
            }
            result = result.and(synced.map(drop));
        }
        result
    }

    /// Completes `stored` with the roles and the proofs. Returns the object that has the name afterwards.
    async fn sync_login<'a>(
        &mut self,
        mut stored: StoredLogin,
        asking: &[&'a DesiredLogin],
        store: &pb::AuthStatusResponse,
    ) -> Result<Option<&'a DesiredLogin>, Status> {
        // Observe the user, and try the passwords that prove something.
        let name = stored.username.clone();
        if let Some(roles) = &mut stored.roles {
            let request = pb::AuthUserGetRequest { name: name.clone() };
            roles.extend(self.0.user_get(request).await?.into_inner().roles);
        }
        if stored.is_unmarked() {
            for mark in &stored.marks {
                stored.has_nonce |= self.accepts(&name, &mark.nonce).await?;
            }
        }
        let applicants: Vec<_> = asking.iter().map(|login| login.applicant()).collect();
        let chosen = stored.choose(&applicants).map(|at| asking[at]);
        let password = chosen.and_then(|login| login.password.as_ref().ok()?.text.as_ref());
        let is_password_set = match chosen.zip(password) {
            Some((login, password)) if stored.may_try(login.applicant()) => {
                // A status is no proof for a user without a mark.
                let is_known =
                    !stored.is_unmarked() && login.verified == Some(login.version(store));
                is_known || self.accepts(&name, password).await?
            }
            _ => false,
        };

        // An administrator may have replaced a leaked password since the copy was made.
        if password.is_some() && !is_password_set && chosen.is_some_and(|login| !login.is_fresh) {
            return Err(Status::unavailable("the Secret of a password was not read in time"));
        }

        // Decide, and stop at the first failure.
        let applicant = chosen.map(DesiredLogin::applicant);
        let (requests, has_name) =
            stored.requests(applicant, is_password_set, &unknown_password()?);
        let has_changes = !requests.is_empty();
        for request in requests {
            self.send(name.clone(), request, password).await?;
        }
        if has_changes {
            tracing::info!(user = name, owner = applicant.map(|it| it.role), "login updated");
        }
        Ok(chosen.filter(|_| has_name))
    }

    pub(crate) async fn accepts(&mut self, name: &str, password: &str) -> Result<bool, Status> {
        let request =
            pb::AuthenticateRequest { name: name.to_owned(), password: password.to_owned() };
        match self.0.authenticate(request).await {
            Ok(_) => Ok(true),
            Err(error) if error.code() == Code::InvalidArgument => Ok(false),
            // As in etcd, this refusal has no code of its own.
            Err(error) if error.message().ends_with("no password user") => Ok(false),
            Err(error) => Err(error),
        }
    }

    async fn send(
        &mut self,
        name: String,
        request: LoginRequest,
        password: Option<&String>,
    ) -> Result<(), Status> {
        let auth = &mut self.0;
        match request {
            LoginRequest::AddUser(password) => {
                let request = pb::AuthUserAddRequest { name, password, ..Default::default() };
                auth.user_add(request).await.map(drop)
            }
            LoginRequest::DeleteUser => {
                auth.user_delete(pb::AuthUserDeleteRequest { name }).await.map(drop)
            }
            LoginRequest::SetPassword => {
                let password = password.expect("only an applicant with a password sets it").clone();
                let request =
                    pb::AuthUserChangePasswordRequest { name, password, ..Default::default() };
                auth.user_change_password(request).await.map(drop)
            }
            LoginRequest::AddRole(name) => {
                auth.role_add(pb::AuthRoleAddRequest { name }).await.map(drop)
            }
            LoginRequest::DeleteRole(role) => {
                auth.role_delete(pb::AuthRoleDeleteRequest { role }).await.map(drop)
            }
            LoginRequest::GrantRole(role) => {
                let request = pb::AuthUserGrantRoleRequest { user: name, role };
                auth.user_grant_role(request).await.map(drop)
            }
            LoginRequest::RevokeRole(role) => {
                auth.user_revoke_role(pb::AuthUserRevokeRoleRequest { name, role }).await.map(drop)
            }
        }
    }
}

fn name_taken(name: &str, owner: Option<&DesiredLogin>) -> String {
    match owner {
        _ if is_reserved(name) => {
            format!("the name {name} is reserved; choose another login.username")
        }
        Some(owner) => format!(
            "the name {name} belongs to the QuorateUser with the role {}; choose another login.username",
            owner.role
        ),
        None => format!(
            "the cluster has a user {name} that the operator does not manage; choose another login.username, or run \
             `etcdctl user delete {name}` in a member's pod if nothing needs that user"
        ),
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::ByteString;

    use super::*;

    #[test]
    fn secret_must_name_the_user() {
        let login = json!({"username": "app", "passwordSecretRef": {"name": "password"}});
        let spec = json!({"clusterRef": {"name": "demo"}, "secretName": "files", "login": login});
        let user: QuorateUser =
            serde_json::from_value(json!({"metadata": {"name": "shop"}, "spec": spec})).unwrap();
        let read = |secret| {
            let login = DesiredLogin::new(&user, user.spec.login.as_ref().unwrap(), secret);
            login.password.map(|password| password.text.unwrap())
        };
        let secret = |annotations, password: &str| {
            let data = json!({"password": ByteString(password.into())});
            let secret = json!({"metadata": {"annotations": annotations}, "data": data});
            Some(serde_json::from_value(secret).unwrap())
        };
        for allowed in ["shop", "bank, shop"] {
            assert_eq!(read(secret(json!({PASSWORD_FOR: allowed}), "s3cret")).unwrap(), "s3cret");
        }
        for annotations in [json!({}), json!({PASSWORD_FOR: "shops"}), json!({PASSWORD_FOR: "*"})] {
            assert_eq!(read(secret(annotations, "s3cret")), read(None));
        }
        assert!(read(None).unwrap_err().ends_with("quorate.io/password-for=shop`"));
        let problem = read(secret(json!({PASSWORD_FOR: "shop"}), "s3cret\n")).unwrap_err();
        assert!(problem.contains("line break") && !problem.contains("s3cret"), "{problem}");
    }
}
