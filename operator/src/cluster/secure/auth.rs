//! Makes the users and roles of a cluster match its objects, and switches auth. The operator is `root` by certificate.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::Secret;
use kube::ResourceExt as _;
use quorate_proto::authpb::permission::Type;
use quorate_proto::authpb::{Permission, UserAddOptions};
use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::auth_client::AuthClient;
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::access::{Accounts, Change, Grants, ROOT, changes};
use super::logins::Mark;
use crate::api::v1alpha1::{Access, AuthStatus};
use crate::telemetry::traced;

/// bcrypt ignores any further bytes.
const PASSWORD_BYTES_MAX: usize = 72;

/// The desired password of a user. The type has no `Debug`, so that no log can contain the password.
pub(crate) struct Password {
    /// `None` leaves only the certificate.
    pub(crate) text: Option<String>,
    /// Changes whenever the password may have changed.
    pub(crate) version: String,
}

impl Password {
    pub(crate) fn none() -> Self {
        Self { text: None, version: "none".to_owned() }
    }

    pub(crate) fn of(secret: Option<Secret>, key: &str) -> Result<Self, String> {
        let secret =
            secret.ok_or_else(|| format!("it does not exist; create it with the key {key}"))?;
        let bytes = secret.data.as_ref().and_then(|data| data.get(key));
        let bytes = bytes.ok_or_else(|| format!("it lacks the key {key}"))?;
        let text = String::from_utf8(bytes.0.clone()).ok();
        let text = text.filter(|text| (1..=PASSWORD_BYTES_MAX).contains(&text.len()));
        let text = text.ok_or("the password must have 1 to 72 bytes of UTF-8")?;
        // Some clients would send the line break and others would not.
        if text.ends_with(['\r', '\n']) {
            return Err(
                "the password ends with a line break; write it with `printf` or --from-literal"
                    .to_owned(),
            );
        }
        let version =
            [secret.uid(), secret.resource_version()].map(Option::unwrap_or_default).join("/");
        Ok(Self { text: Some(text), version })
    }
}

/// Returns a password that is stored nowhere. A user that was added without a password can never get one.
pub(crate) fn unknown_password() -> Result<String, Status> {
    let mut bytes = [0; 32];
    getrandom::fill(&mut bytes).map_err(|error| Status::internal(error.to_string()))?;
    Ok(hex::encode(bytes))
}

/// Returns whether an RPC may succeed when it is repeated, as after an election.
pub(crate) fn is_transient(error: &Status) -> bool {
    matches!(
        error.code(),
        Code::Unavailable | Code::Cancelled | Code::DeadlineExceeded | Code::Unknown
    )
}

/// The state that the objects ask for.
pub(crate) struct Desired {
    /// `None` leaves auth as it is.
    pub(crate) is_enabled: Option<bool>,
    pub(crate) users: BTreeMap<String, Grants>,
    pub(crate) password: Result<Password, String>,
}

pub(crate) struct Session(pub(crate) AuthClient<Channel>);

impl Session {
    /// Makes all changes, and records them in `status`. `revision` becomes the auth revision before the changes.
    ///
    /// # Errors
    /// An RPC failed, so users may differ from their objects.
    pub(crate) async fn sync(
        &mut self,
        desired: Desired,
        status: &mut AuthStatus,
        revision: &mut Option<u64>,
    ) -> Result<(), Status> {
        let found = self.0.auth_status(pb::AuthStatusRequest {}).await?.into_inner();
        (status.enabled, *revision) = (found.enabled, Some(found.auth_revision));
        status.message = None;
        if desired.is_enabled == Some(false) && status.requested {
            self.0.auth_disable(traced(pb::AuthDisableRequest {})).await?;
            *status = AuthStatus::default();
        }
        let is_desired = desired.is_enabled == Some(true);
        // Adding the first user raises the data's level for good, so a cluster without auth gets none.
        if !is_desired && !status.enabled {
            return Ok(());
        }
        let mut result = Ok(());
        for (name, change) in changes(&desired.users, &self.accounts(&desired).await?) {
            if name == ROOT {
                status.root_secret_version = None;
            }
            // A refused change must not keep a later revocation from being made.
            let made = self.change(name.clone(), change.clone()).await;
            tracing::info!(
                user = name,
                ?change,
                is_made = made.is_ok(),
                "user or role change sent"
            );
            result = result.and(made);
        }
        result?;
        // Record the request in the status before enabling auth. Otherwise, after a crash, the operator would not know
        // that it has enabled auth, and would never disable it.
        if !is_desired || !std::mem::replace(&mut status.requested, true) {
            return Ok(());
        }
        if !status.enabled {
            self.0.auth_enable(traced(pb::AuthEnableRequest {})).await?;
            status.enabled = true;
        }
        match desired.password {
            Ok(password) => self.set_password(password, status).await?,
            Err(problem) => status.message = Some(problem),
        }
        Ok(())
    }

    async fn set_password(
        &mut self,
        desired: Password,
        status: &mut AuthStatus,
    ) -> Result<(), Status> {
        // Setting the password revokes the tokens of `root`, so do not set it again for the same Secret version.
        if status.root_secret_version.as_ref() == Some(&desired.version) {
            return Ok(());
        }
        // The Secret's version also changes with a label, so first check whether the password already works.
        if let Some(password) = &desired.text
            && self.accepts(ROOT, password).await?
        {
            status.root_secret_version = Some(desired.version);
            return Ok(());
        }
        let (name, password) =
            (ROOT.to_owned(), desired.text.clone().map_or_else(unknown_password, Ok)?);
        let request = pb::AuthUserChangePasswordRequest {
            name: name.clone(),
            password,
            ..Default::default()
        };
        self.0.user_change_password(traced(request)).await?;
        if let Some(password) = desired.text
            && let Err(error) =
                self.0.authenticate(pb::AuthenticateRequest { name, password }).await
        {
            status.message = Some(format!(
                "root cannot log in with its password ({}); if it was added with --no-password, remove \
                 auth.rootSecretRef",
                error.message()
            ));
            return Ok(());
        }
        status.root_secret_version = Some(desired.version);
        Ok(())
    }

    /// Lists all users and roles, except the marks of logins. Only those that the operator keeps have their contents.
    async fn accounts(&mut self, desired: &Desired) -> Result<Accounts, Status> {
        let mut found = Accounts::default();
        for name in self.0.user_list(pb::AuthUserListRequest {}).await?.into_inner().users {
            let roles = found.users.entry(name.clone()).or_default();
            if name == ROOT || desired.users.contains_key(&name) {
                roles.extend(
                    self.0.user_get(pb::AuthUserGetRequest { name }).await?.into_inner().roles,
                );
            }
        }
        for role in self.0.role_list(pb::AuthRoleListRequest {}).await?.into_inner().roles {
            // A mark must outlast its login.
            if Mark::parse(&role).is_some() {
                continue;
            }
            let grants = found.roles.entry(role.clone()).or_default();
            if !desired.users.contains_key(&role) {
                continue;
            }
            for granted in self.0.role_get(pb::AuthRoleGetRequest { role }).await?.into_inner().perm
            {
                let access = match granted.perm_type() {
                    Type::Read => Access::Read,
                    Type::Write => Access::Write,
                    Type::Readwrite => Access::ReadWrite,
                };
                grants.insert((granted.key.into(), granted.range_end.into()), access);
            }
        }
        Ok(found)
    }

    async fn change(&mut self, name: String, change: Change) -> Result<(), Status> {
        let (auth, role) = (&mut self.0, name.clone());
        match change {
            Change::AddUser => {
                let password = if name == ROOT { unknown_password()? } else { String::new() };
                let options = Some(UserAddOptions { no_password: password.is_empty() });
                auth.user_add(traced(pb::AuthUserAddRequest {
                    name,
                    password,
                    options,
                    ..Default::default()
                }))
                .await
                .map(drop)
            }
            Change::DeleteUser => {
                auth.user_delete(traced(pb::AuthUserDeleteRequest { name })).await.map(drop)
            }
            Change::AddRole => {
                auth.role_add(traced(pb::AuthRoleAddRequest { name })).await.map(drop)
            }
            Change::DeleteRole => {
                auth.role_delete(traced(pb::AuthRoleDeleteRequest { role })).await.map(drop)
            }
            Change::GrantRole => auth
                .user_grant_role(traced(pb::AuthUserGrantRoleRequest { user: name, role }))
                .await
                .map(drop),
            Change::RevokeRole(role) => auth
                .user_revoke_role(traced(pb::AuthUserRevokeRoleRequest { name, role }))
                .await
                .map(drop),
            Change::Grant((key, end), access) => {
                let type_ = match access {
                    Access::Read => Type::Read,
                    Access::Write => Type::Write,
                    Access::ReadWrite => Type::Readwrite,
                };
                let perm = Some(Permission {
                    perm_type: type_.into(),
                    key: key.into(),
                    range_end: end.into(),
                });
                auth.role_grant_permission(traced(pb::AuthRoleGrantPermissionRequest {
                    name,
                    perm,
                }))
                .await
                .map(drop)
            }
            Change::Revoke((key, end)) => {
                let request = pb::AuthRoleRevokePermissionRequest {
                    role,
                    key: key.into(),
                    range_end: end.into(),
                };
                auth.role_revoke_permission(traced(request)).await.map(drop)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::sync::{Arc, Mutex};

    use quorate_proto::Codec;
    use tonic::body::Body;
    use tonic::server::Grpc;
    use tonic::transport::server::TcpIncoming;
    use tonic::transport::{Endpoint, Server};
    use tonic::{Request, Response};
    use tower::service_fn;

    use super::*;

    /// The passwords that `root` has had, the present password last.
    type Passwords = Arc<Mutex<Vec<String>>>;

    /// Serves logins and password changes, whose requests have the same fields.
    async fn answer(passwords: Passwords, request: http::Request<Body>) -> http::Response<Body> {
        let is_login = request.uri().path().ends_with("/Authenticate");
        let method = service_fn(move |request: Request<pb::AuthenticateRequest>| {
            let password = request.into_inner().password;
            let mut passwords = passwords.lock().unwrap();
            if !is_login {
                passwords.push(password.clone());
            }
            std::future::ready(match passwords.last() == Some(&password) {
                true => Ok(Response::new(())),
                false => Err(Status::invalid_argument("authentication failed")),
            })
        });
        Grpc::new(Codec::default()).unary(method, request).await
    }

    #[tokio::test]
    async fn root_password_is_set_only_when_it_differs() {
        let passwords = Passwords::default();
        let incoming = TcpIncoming::bind(([127, 0, 0, 1], 0).into()).unwrap();
        let url = format!("http://{}", incoming.local_addr().unwrap());
        let stored = Arc::clone(&passwords);
        let member = service_fn(move |request| {
            let response = answer(Arc::clone(&stored), request);
            async { Ok::<_, Infallible>(response.await) }
        });
        tokio::spawn(Server::builder().serve_with_incoming(member, incoming));
        let mut session = Session(AuthClient::new(Endpoint::new(url).unwrap().connect_lazy()));

        let mut status = AuthStatus::default();
        for (version, text) in [("1", "one"), ("2", "one"), ("3", "two"), ("4", "two")] {
            let password = Password { text: Some(text.to_owned()), version: version.to_owned() };
            session.set_password(password, &mut status).await.unwrap();
            assert_eq!(status.root_secret_version.as_deref(), Some(version));
        }
        assert_eq!(*passwords.lock().unwrap(), ["one", "two"]);
    }
}
