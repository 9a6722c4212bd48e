//! The Auth service of a cluster on which authentication was never set up.
//!
//! There are no users and no roles. Requests for one get the error of an etcd without users. Requests to add
//! one are refused as not available.

use quorate_proto::etcdserverpb::{
    AuthDisableRequest, AuthDisableResponse, AuthEnableRequest, AuthEnableResponse,
    AuthRoleAddRequest, AuthRoleAddResponse, AuthRoleDeleteRequest, AuthRoleDeleteResponse,
    AuthRoleGetRequest, AuthRoleGetResponse, AuthRoleGrantPermissionRequest,
    AuthRoleGrantPermissionResponse, AuthRoleListRequest, AuthRoleListResponse,
    AuthRoleRevokePermissionRequest, AuthRoleRevokePermissionResponse, AuthStatusRequest,
    AuthStatusResponse, AuthUserAddRequest, AuthUserAddResponse, AuthUserChangePasswordRequest,
    AuthUserChangePasswordResponse, AuthUserDeleteRequest, AuthUserDeleteResponse,
    AuthUserGetRequest, AuthUserGetResponse, AuthUserGrantRoleRequest, AuthUserGrantRoleResponse,
    AuthUserListRequest, AuthUserListResponse, AuthUserRevokeRoleRequest,
    AuthUserRevokeRoleResponse, AuthenticateRequest, AuthenticateResponse, ResponseHeader,
};
use tonic::Status;

use super::caller::Caller;
use super::context::Context;
use super::errors::Refusal;
use super::unavailable;

/// The revision of users and roles before the first change of any.
const AUTH_REVISION: u64 = 1;
/// The longest password that bcrypt accepts, in bytes.
const PASSWORD_LEN_MAX: usize = 72;

pub(crate) struct AuthService {
    pub(super) context: Context,
}

impl AuthService {
    pub(crate) fn new(context: Context) -> Self {
        Self { context }
    }

    /// Returns the header of a reply, after the cluster has confirmed that this member is up to date.
    async fn header(&self) -> Result<Option<ResponseHeader>, Status> {
        self.context.linearize().await?;
        Ok(Some(self.context.current_header()))
    }

    /// Returns an error that depends on the state of the cluster, as [`AuthService::header`] does.
    async fn refuse<T>(&self, refusal: Refusal) -> Result<T, Status> {
        self.header().await?;
        Err(refusal.into())
    }
}

fn not_available<T>(what: &str) -> Result<T, Status> {
    Err(unavailable(&format!("adding {what}, and with it authentication,")))
}

fn check_password(password: &str) -> Result<(), Refusal> {
    if password.len() > PASSWORD_LEN_MAX { Err(Refusal::PASSWORD_TOO_LONG) } else { Ok(()) }
}

/// Returns whether a permission has a valid range. The end `\0` stands for all keys from `key`.
fn is_range(key: &[u8], range_end: &[u8]) -> bool {
    !key.is_empty() && (range_end.is_empty() || key < range_end || range_end == b"\0")
}

/// The methods, which `methods` calls once it has admitted the caller.
impl AuthService {
    pub(super) async fn auth_enable(
        &self,
        _: &Caller,
        _: AuthEnableRequest,
    ) -> Result<AuthEnableResponse, Status> {
        self.refuse(Refusal::ROOT_USER_NOT_FOUND).await
    }

    pub(super) async fn auth_disable(
        &self,
        _: &Caller,
        _: AuthDisableRequest,
    ) -> Result<AuthDisableResponse, Status> {
        Ok(AuthDisableResponse { header: self.header().await? })
    }

    pub(super) async fn auth_status(
        &self,
        _: &Caller,
        _: AuthStatusRequest,
    ) -> Result<AuthStatusResponse, Status> {
        let header = self.header().await?;
        let auth_revision = AUTH_REVISION;
        Ok(AuthStatusResponse { header, enabled: false, auth_revision })
    }

    pub(super) async fn authenticate(
        &self,
        _: &Caller,
        _: AuthenticateRequest,
    ) -> Result<AuthenticateResponse, Status> {
        self.refuse(Refusal::AUTH_NOT_ENABLED).await
    }

    pub(super) async fn user_add(
        &self,
        _: &Caller,
        request: AuthUserAddRequest,
    ) -> Result<AuthUserAddResponse, Status> {
        if !request.options.is_some_and(|options| options.no_password) {
            check_password(&request.password)?;
        }
        if request.name.is_empty() {
            return self.refuse(Refusal::USER_EMPTY).await;
        }
        not_available("a user")
    }

    pub(super) async fn user_get(
        &self,
        _: &Caller,
        _: AuthUserGetRequest,
    ) -> Result<AuthUserGetResponse, Status> {
        self.refuse(Refusal::USER_NOT_FOUND).await
    }

    pub(super) async fn user_list(
        &self,
        _: &Caller,
        _: AuthUserListRequest,
    ) -> Result<AuthUserListResponse, Status> {
        let header = self.header().await?;
        Ok(AuthUserListResponse { header, users: Vec::new() })
    }

    pub(super) async fn user_delete(
        &self,
        _: &Caller,
        _: AuthUserDeleteRequest,
    ) -> Result<AuthUserDeleteResponse, Status> {
        self.refuse(Refusal::USER_NOT_FOUND).await
    }

    pub(super) async fn user_change_password(
        &self,
        _: &Caller,
        request: AuthUserChangePasswordRequest,
    ) -> Result<AuthUserChangePasswordResponse, Status> {
        check_password(&request.password)?;
        self.refuse(Refusal::USER_NOT_FOUND).await
    }

    pub(super) async fn user_grant_role(
        &self,
        _: &Caller,
        _: AuthUserGrantRoleRequest,
    ) -> Result<AuthUserGrantRoleResponse, Status> {
        self.refuse(Refusal::USER_NOT_FOUND).await
    }

    pub(super) async fn user_revoke_role(
        &self,
        _: &Caller,
        _: AuthUserRevokeRoleRequest,
    ) -> Result<AuthUserRevokeRoleResponse, Status> {
        self.refuse(Refusal::USER_NOT_FOUND).await
    }

    pub(super) async fn role_add(
        &self,
        _: &Caller,
        request: AuthRoleAddRequest,
    ) -> Result<AuthRoleAddResponse, Status> {
        if request.name.is_empty() {
            return self.refuse(Refusal::ROLE_EMPTY).await;
        }
        not_available("a role")
    }

    pub(super) async fn role_get(
        &self,
        _: &Caller,
        _: AuthRoleGetRequest,
    ) -> Result<AuthRoleGetResponse, Status> {
        self.refuse(Refusal::ROLE_NOT_FOUND).await
    }

    pub(super) async fn role_list(
        &self,
        _: &Caller,
        _: AuthRoleListRequest,
    ) -> Result<AuthRoleListResponse, Status> {
        let header = self.header().await?;
        Ok(AuthRoleListResponse { header, roles: Vec::new() })
    }

    pub(super) async fn role_delete(
        &self,
        _: &Caller,
        _: AuthRoleDeleteRequest,
    ) -> Result<AuthRoleDeleteResponse, Status> {
        self.refuse(Refusal::ROLE_NOT_FOUND).await
    }

    pub(super) async fn role_grant_permission(
        &self,
        _: &Caller,
        request: AuthRoleGrantPermissionRequest,
    ) -> Result<AuthRoleGrantPermissionResponse, Status> {
        let refusal = match request.perm {
            None => Refusal::PERMISSION_NOT_GIVEN,
            Some(perm) if !is_range(&perm.key, &perm.range_end) => Refusal::INVALID_AUTH_MANAGEMENT,
            Some(_) => Refusal::ROLE_NOT_FOUND,
        };
        self.refuse(refusal).await
    }

    pub(super) async fn role_revoke_permission(
        &self,
        _: &Caller,
        _: AuthRoleRevokePermissionRequest,
    ) -> Result<AuthRoleRevokePermissionResponse, Status> {
        self.refuse(Refusal::ROLE_NOT_FOUND).await
    }
}
