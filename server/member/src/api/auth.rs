//! The Auth service: logins, users and roles. Changes go through the Raft log, and carry only hashes of passwords.

use std::mem::take;
use std::sync::Arc;

use quorate_logic::auth::{AuthStore, Change, ROOT, Rights};
use quorate_logic::state_machine::encode;
use quorate_proto::authpb::{Permission, permission};
use quorate_proto::etcdserverpb::*;
use tonic::Status;

use super::access::Check;
use super::caller::Caller;
use super::context::Context;
use super::errors::Refusal;
use super::request::Command;
use crate::fair::{Client, user_id};

const TOKEN_KEY_BYTES: usize = 32;
/// How often one login verifies its password, while other requests keep setting that user's password.
const VERIFICATIONS_MAX: usize = 3;

pub(crate) struct AuthService {
    pub(super) context: Context,
}

impl AuthService {
    pub(crate) fn new(context: Context) -> Self {
        Self { context }
    }

    fn header(&self) -> Option<ResponseHeader> {
        Some(self.context.current_header())
    }

    /// Returns the users as a linearizable read.
    async fn current(&self) -> Result<Arc<AuthStore>, Refusal> {
        self.context.check_ready()?;
        self.context.confirm().await?;
        Ok(self.context.handle().auth())
    }

    async fn read(&self, caller: &Caller, check: impl Check) -> Result<Arc<AuthStore>, Refusal> {
        let store = self.current().await?;
        self.context.judge(caller, check).map(|_| store)
    }

    /// Proposes the change that `set` puts into a command, and returns the header of the reply.
    async fn change(
        &self,
        caller: &Caller,
        set: impl FnOnce(&mut InternalRaftRequest),
    ) -> Result<Option<ResponseHeader>, Status> {
        let mut command = Box::<InternalRaftRequest>::default();
        set(&mut command);
        let store = self.read(caller, |rights| rights.root()).await?;
        if store.is_pristine() {
            // A request that fails or changes nothing stays out of the log, so that a rollback remains possible.
            let change = Change::of((*command).clone()).expect("`set` has put a change");
            if store.after(&change).map_err(Refusal::from)?.is_pristine() {
                return Ok(self.header());
            }
        }
        self.context.raise_level().await?;
        self.context
            .propose(caller, Command::Auth(encode(&command)))
            .await?
            .result
            .map_err(Refusal::from)?;
        Ok(self.header())
    }

    /// Replicates a key for simple tokens. If several members do so at once, the first key stays.
    async fn create_token_key(&self) -> Result<(), Status> {
        let mut key = vec![0; TOKEN_KEY_BYTES];
        getrandom::fill(&mut key).map_err(|error| Status::internal(error.to_string()))?;
        let key = [&self.context.verifiers().tokens.cluster_id.to_be_bytes()[..], &key].concat();
        let command = encode(&InternalRaftRequest { token_key: key.into(), ..Default::default() });
        let committed = self.context.handle().propose(command).await.map_err(Refusal::from)?;
        Ok(committed.result.map(drop).map_err(Refusal::from)?)
    }
}

/// Defines the methods whose request is the command.
macro_rules! changes {
    ($($function:ident($request:ty) -> $reply:ident, $field:ident;)*) => {
        $(pub(super) async fn $function(&self, caller: &Caller, request: $request) -> Result<$reply, Status> {
            let header = self.change(caller, |command| command.$field = Some(request)).await?;
            Ok($reply { header })
        })*
    };
}

/// The methods, which `methods` calls once it has admitted the caller.
impl AuthService {
    changes! {
        auth_enable(AuthEnableRequest) -> AuthEnableResponse, auth_enable;
        auth_disable(AuthDisableRequest) -> AuthDisableResponse, auth_disable;
        user_delete(AuthUserDeleteRequest) -> AuthUserDeleteResponse, auth_user_delete;
        user_grant_role(AuthUserGrantRoleRequest) -> AuthUserGrantRoleResponse, auth_user_grant_role;
        user_revoke_role(AuthUserRevokeRoleRequest) -> AuthUserRevokeRoleResponse, auth_user_revoke_role;
        role_add(AuthRoleAddRequest) -> AuthRoleAddResponse, auth_role_add;
        role_delete(AuthRoleDeleteRequest) -> AuthRoleDeleteResponse, auth_role_delete;
        role_grant_permission(AuthRoleGrantPermissionRequest) -> AuthRoleGrantPermissionResponse,
            auth_role_grant_permission;
        role_revoke_permission(AuthRoleRevokePermissionRequest) -> AuthRoleRevokePermissionResponse,
            auth_role_revoke_permission;
    }

    pub(super) async fn auth_status(
        &self,
        caller: &Caller,
        _: AuthStatusRequest,
    ) -> Result<AuthStatusResponse, Status> {
        let store = self.current().await?;
        // As in etcd, the request needs no token, but an invalid token is refused.
        self.context.identify(caller, &store).map_err(Refusal::from)?;
        Ok(AuthStatusResponse {
            header: self.header(),
            enabled: store.is_enabled(),
            auth_revision: store.revision(),
        })
    }

    pub(super) async fn authenticate(
        &self,
        caller: &Caller,
        request: AuthenticateRequest,
    ) -> Result<AuthenticateResponse, Status> {
        let _permit = caller.account.login_permit().await;
        for _ in 0..VERIFICATIONS_MAX {
            if let Some(token) = self.log_in(caller, &request).await? {
                return Ok(AuthenticateResponse { header: self.header(), token });
            }
        }
        Err(Refusal::LOGIN_ENDED.into())
    }

    /// Returns a token, or `None` if the password was set during its verification, perhaps to the same text.
    async fn log_in(
        &self,
        caller: &Caller,
        request: &AuthenticateRequest,
    ) -> Result<Option<String>, Status> {
        let (checked, verifiers) = (self.current().await?, self.context.verifiers());
        if !checked.is_enabled() {
            return Err(Refusal::AUTH_NOT_ENABLED.into());
        }
        let user = checked.user(&request.name);
        let hash =
            user.map(|user| user.password.clone().ok_or(Refusal::NO_PASSWORD_USER)).transpose()?;
        // The name is not verified. It only keeps a flood of logins from delaying the logins of other users.
        let client = Client { user: user_id(&request.name), ..caller.account.client() };
        if !verifiers.passwords.verify(client, &request.password, hash).await? {
            return Err(Refusal::AUTH_FAILED.into());
        }
        if verifiers.tokens.are_simple()
            && self.context.handle().auth().token_key(verifiers.tokens.cluster_id).is_none()
        {
            self.create_token_key().await?;
        }
        // The token must belong to the verified password, which may have changed during the hash.
        let store = self.context.handle().auth();
        if store.user(&request.name).map(|user| user.since) != user.map(|user| user.since) {
            return Ok(None);
        }
        let keyless = if verifiers.tokens.are_simple() {
            Refusal::AUTH_NOT_ENABLED
        } else {
            Refusal::VERIFY_ONLY
        };
        Ok(Some(verifiers.tokens.issue(&request.name, &store).ok_or(keyless)?))
    }

    pub(super) async fn user_add(
        &self,
        caller: &Caller,
        mut request: AuthUserAddRequest,
    ) -> Result<AuthUserAddResponse, Status> {
        let password = take(&mut request.password);
        let has_hash = password.is_empty() && !request.hashed_password.is_empty();
        if !has_hash && !request.options.is_some_and(|options| options.no_password) {
            request.hashed_password = self.context.verifiers().passwords.hash(password).await?;
        }
        let header = self.change(caller, |command| command.auth_user_add = Some(request)).await?;
        Ok(AuthUserAddResponse { header })
    }

    pub(super) async fn user_change_password(
        &self,
        caller: &Caller,
        mut request: AuthUserChangePasswordRequest,
    ) -> Result<AuthUserChangePasswordResponse, Status> {
        let password = take(&mut request.password);
        if !password.is_empty() {
            request.hashed_password = self.context.verifiers().passwords.hash(password).await?;
        }
        let header = self
            .change(caller, |command| command.auth_user_change_password = Some(request))
            .await?;
        Ok(AuthUserChangePasswordResponse { header })
    }

    pub(super) async fn user_get(
        &self,
        caller: &Caller,
        request: AuthUserGetRequest,
    ) -> Result<AuthUserGetResponse, Status> {
        let is_own = |rights: Rights<'_>| match rights {
            Rights::Of { name, .. } if name == request.name => Ok(()),
            _ => rights.root(),
        };
        let store = self.read(caller, is_own).await?;
        let roles = store.user(&request.name).ok_or(Refusal::USER_NOT_FOUND)?.roles.clone();
        Ok(AuthUserGetResponse { header: self.header(), roles })
    }

    pub(super) async fn role_get(
        &self,
        caller: &Caller,
        request: AuthRoleGetRequest,
    ) -> Result<AuthRoleGetResponse, Status> {
        let is_own = |rights: Rights<'_>| match rights {
            Rights::Of { user, .. } if user.has_role(&request.role) => Ok(()),
            _ => rights.root(),
        };
        let store = self.read(caller, is_own).await?;
        let mut perm = store.role(&request.role).ok_or(Refusal::ROLE_NOT_FOUND)?.to_vec();
        if request.role == ROOT {
            let perm_type = permission::Type::Readwrite.into();
            perm = vec![Permission { perm_type, key: "".into(), range_end: "\0".into() }];
        }
        Ok(AuthRoleGetResponse { header: self.header(), perm })
    }

    pub(super) async fn user_list(
        &self,
        caller: &Caller,
        _: AuthUserListRequest,
    ) -> Result<AuthUserListResponse, Status> {
        let users = self.read(caller, |rights| rights.root()).await?.user_names();
        Ok(AuthUserListResponse { header: self.header(), users })
    }

    pub(super) async fn role_list(
        &self,
        caller: &Caller,
        _: AuthRoleListRequest,
    ) -> Result<AuthRoleListResponse, Status> {
        let roles = self.read(caller, |rights| rights.root()).await?.role_names();
        Ok(AuthRoleListResponse { header: self.header(), roles })
    }
}
