//! etcd's Auth service. Changes go to placement's leader, which answers once they are in effect everywhere. Queries are answered from this
//! proxy's own copy, once it has caught up with placement.
//!
//! Passwords go no further than this proxy: it only passes on their hashes.

use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use braid_auth::{AuthStore, ROOT};
use braid_control::admin::DIAGNOSIS_LOGIN;
use braid_control::pb::user_change::Change;
use braid_control::pb::{ChangeUsersRequest, UserChange};
use braid_placement_client::ClientError;
use braid_proto::etcd::authpb::Permission;
use braid_proto::etcd::etcdserverpb::auth_server::Auth as EtcdAuth;
use braid_proto::etcd::etcdserverpb::*;
use braid_proto::frozen_text::ONLY_ROOT;
use braid_proto::length_limits::{NAME_BYTES_MAX, check_length};
use braid_proto::{error, validate};
use braid_store_client::deadline::Timeouts;
use braid_store_client::read_revision;
use futures::future::BoxFuture;
use tonic::{Code, Request, Response, Status};

use crate::auth::{Caller, LOG_TARGET, RightsAge};
use crate::context::ProxyContext;
use crate::control_calls::ControlCalls as _;

/// The most bytes in the keys and range ends of one role's permissions.
const ROLE_BYTES_MAX: usize = 1 << 20;

pub struct AuthService {
    context: Arc<ProxyContext>,
}

impl AuthService {
    pub fn new(context: Arc<ProxyContext>) -> Self {
        Self { context }
    }

    async fn header(&self) -> Option<ResponseHeader> {
        self.context.header(self.context.revision().await)
    }

    /// Has the placement group make a change.
    async fn change(&self, change: Change, timeouts: Timeouts) -> Result<Option<ResponseHeader>, Status> {
        self.context.must_be_open().await?;
        let lengths = self.context.auth.read(|auth_store| check_lengths(&change, auth_store));
        let request = ChangeUsersRequest { change: Some(UserChange { change: Some(change) }) };
        validate::size(&request, self.context.config.max_request_bytes)?;
        lengths.map_err(|why| Status::invalid_argument(format!("braid: {why}")))?;
        let answer = self.context.placement.change_users(request, timeouts.deadline).await;
        let answer = answer.map_err(|error| match error {
            ClientError::Refused(status) if status.code() == Code::FailedPrecondition => status,
            error => {
                tracing::debug!(target: LOG_TARGET, %error, "cannot change users and roles");
                read_revision::unconfirmed(&error, timeouts).into()
            }
        })?;
        match answer.error {
            Some(error) => Err(error.into()),
            None => Ok(self.header().await),
        }
    }

    /// Reads from the book after this proxy has caught up.
    async fn read_auth_store<T>(&self, timeouts: Timeouts, reader: impl FnOnce(&AuthStore) -> T) -> Result<T, Status> {
        self.context.auth.catch_up(timeouts).await?;
        Ok(self.context.auth.read(reader))
    }

    async fn hashed(&self, password: String) -> Result<String, Status> {
        let hash = self.context.auth.passwords().hash(password).await?;
        Ok(STANDARD.encode(hash))
    }

    /// Only root and the user itself may query a user or its roles.
    async fn require_root_or_self(
        &self,
        request: &Request<impl Sync>,
        is_own: impl FnOnce(&AuthStore, &str) -> bool,
    ) -> Result<Timeouts, Status> {
        let timeouts = self.context.timeouts(request.metadata());
        let caller: Caller = self.context.caller(request, RightsAge::Newest, timeouts).await?;
        if !caller.name().is_some_and(|name| self.context.auth.read(|auth_store| is_own(auth_store, name))) {
            caller.require_root()?;
        }
        Ok(timeouts)
    }
}

/// Fails if `change` would store more than the limits allow. What is stored already can still be used and removed.
fn check_lengths(change: &Change, auth_store: &AuthStore) -> Result<(), String> {
    match change {
        Change::AddUser(add) => check_length("the name of the user", add.name.len(), NAME_BYTES_MAX),
        Change::AddRole(add) => check_length("the name of the role", add.name.len(), NAME_BYTES_MAX),
        Change::ChangePassword(new) => check_length("the password's hash", new.hashed_password.len(), NAME_BYTES_MAX),
        Change::GrantPermission(AuthRoleGrantPermissionRequest { name, perm: Some(new) }) => {
            let granted = auth_store.permissions(name).unwrap_or_default();
            if granted.iter().any(|old| (&old.key, &old.range_end) == (&new.key, &new.range_end)) {
                return Ok(());
            }
            let bytes =
                granted.iter().chain([new]).map(|Permission { key, range_end, .. }| key.len() + range_end.len());
            check_length("with this permission, the role's list of keys", bytes.sum(), ROLE_BYTES_MAX)
        }
        _ => Ok(()),
    }
}

macro_rules! changes {
    ($($method:ident($request:ty) -> $response:ident as $change:ident;)*) => {
        $(fn $method<'a, 'f>(&'a self, request: Request<$request>) -> BoxFuture<'f, Result<Response<$response>, Status>>
        where
            'a: 'f,
            Self: 'f,
        {
            Box::pin(async move {
                let timeouts = self.context.require_root(&request).await?;
                let header = self.change(Change::$change(request.into_inner()), timeouts).await?;
                Ok(Response::new($response { header }))
            })
        })*
    };
}

#[tonic::async_trait]
impl EtcdAuth for AuthService {
    changes! {
        auth_enable(AuthEnableRequest) -> AuthEnableResponse as Enable;
        auth_disable(AuthDisableRequest) -> AuthDisableResponse as Disable;
        user_delete(AuthUserDeleteRequest) -> AuthUserDeleteResponse as DeleteUser;
        user_grant_role(AuthUserGrantRoleRequest) -> AuthUserGrantRoleResponse as GrantRole;
        user_revoke_role(AuthUserRevokeRoleRequest) -> AuthUserRevokeRoleResponse as RevokeRole;
        role_add(AuthRoleAddRequest) -> AuthRoleAddResponse as AddRole;
        role_delete(AuthRoleDeleteRequest) -> AuthRoleDeleteResponse as DeleteRole;
        role_grant_permission(AuthRoleGrantPermissionRequest) -> AuthRoleGrantPermissionResponse as GrantPermission;
        role_revoke_permission(AuthRoleRevokePermissionRequest) -> AuthRoleRevokePermissionResponse as RevokePermission;
    }

    async fn auth_status(&self, request: Request<AuthStatusRequest>) -> Result<Response<AuthStatusResponse>, Status> {
        let timeouts = self.context.timeouts(request.metadata());
        let reader = |auth_store: &AuthStore| (auth_store.is_enabled(), auth_store.revision());
        let (enabled, auth_revision) = self.read_auth_store(timeouts, reader).await?;
        Ok(Response::new(AuthStatusResponse { header: self.header().await, enabled, auth_revision }))
    }

    async fn authenticate(
        &self,
        request: Request<AuthenticateRequest>,
    ) -> Result<Response<AuthenticateResponse>, Status> {
        let timeouts = self.context.timeouts(request.metadata());
        let auth = &self.context.auth;
        // etcd's clients never ask for a limited token. They would take it for a full one.
        let is_limited = match request.metadata().contains_key(DIAGNOSIS_LOGIN) {
            true => {
                auth.wait_until_loaded().await?;
                !auth.try_catch_up(timeouts).await
            }
            false => auth.heard(RightsAge::Newest, timeouts).await.map(|()| false)?,
        };
        if auth.is_off() {
            return Err(error::AUTH_NOT_ENABLED.into());
        }
        let AuthenticateRequest { name, password } = request.into_inner();
        // Clients retry this error, but would give up after one for their password.
        let is_missing = name != ROOT && auth.read(|auth_store| auth_store.user(&name).is_none());
        if is_missing && self.context.heartbeater.status().closure.is_some_and(|closure| closure.is_filling()) {
            return Err(Status::unavailable(ONLY_ROOT));
        }
        let revision = auth.check_password(&name, password).await?;
        // If the password has changed in the meantime, the token belongs to the old password and is void.
        let token = if is_limited { auth.issue_limited(&name, revision)? } else { auth.issue(&name, revision)? };
        Ok(Response::new(AuthenticateResponse { header: self.header().await, token }))
    }

    async fn user_add(&self, request: Request<AuthUserAddRequest>) -> Result<Response<AuthUserAddResponse>, Status> {
        let timeouts = self.context.require_root(&request).await?;
        let mut add = request.into_inner();
        let password = std::mem::take(&mut add.password);
        if !add.options.is_some_and(|options| options.no_password) && !add.name.is_empty() {
            add.hashed_password = self.hashed(password).await?;
        }
        let header = self.change(Change::AddUser(add), timeouts).await?;
        Ok(Response::new(AuthUserAddResponse { header }))
    }

    /// A hash can be given instead of a password. Without either, no password is accepted any more.
    async fn user_change_password(
        &self,
        request: Request<AuthUserChangePasswordRequest>,
    ) -> Result<Response<AuthUserChangePasswordResponse>, Status> {
        let timeouts = self.context.require_root(&request).await?;
        let mut change = request.into_inner();
        let password = std::mem::take(&mut change.password);
        if !password.is_empty() {
            change.hashed_password = self.hashed(password).await?;
        }
        let header = self.change(Change::ChangePassword(change), timeouts).await?;
        Ok(Response::new(AuthUserChangePasswordResponse { header }))
    }

    async fn user_get(&self, request: Request<AuthUserGetRequest>) -> Result<Response<AuthUserGetResponse>, Status> {
        let user = request.get_ref().name.clone();
        let timeouts = self.require_root_or_self(&request, |_, name| name == user).await?;
        self.context.may_read(Some(timeouts)).await?;
        let roles = self.read_auth_store(timeouts, |auth_store| auth_store.roles_of(&user)).await??;
        Ok(Response::new(AuthUserGetResponse { header: self.header().await, roles }))
    }

    async fn user_list(&self, request: Request<AuthUserListRequest>) -> Result<Response<AuthUserListResponse>, Status> {
        let timeouts = self.context.require_root(&request).await?;
        self.context.may_read(Some(timeouts)).await?;
        let users = self.read_auth_store(timeouts, AuthStore::user_names).await?;
        Ok(Response::new(AuthUserListResponse { header: self.header().await, users }))
    }

    async fn role_get(&self, request: Request<AuthRoleGetRequest>) -> Result<Response<AuthRoleGetResponse>, Status> {
        let role = request.get_ref().role.clone();
        let has =
            |auth_store: &AuthStore, name: &str| auth_store.user(name).is_some_and(|user| user.roles.contains(&role));
        let timeouts = self.require_root_or_self(&request, has).await?;
        self.context.may_read(Some(timeouts)).await?;
        let perm = self.read_auth_store(timeouts, |auth_store| auth_store.permissions(&role)).await??;
        Ok(Response::new(AuthRoleGetResponse { header: self.header().await, perm }))
    }

    async fn role_list(&self, request: Request<AuthRoleListRequest>) -> Result<Response<AuthRoleListResponse>, Status> {
        let timeouts = self.context.require_root(&request).await?;
        self.context.may_read(Some(timeouts)).await?;
        let roles = self.read_auth_store(timeouts, AuthStore::role_names).await?;
        Ok(Response::new(AuthRoleListResponse { header: self.header().await, roles }))
    }
}
