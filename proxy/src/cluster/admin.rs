//! braid's Admin service on the client port: forwards calls to placement's leader.

use std::sync::Arc;
use std::time::Duration;

use braid_control::admin::messages;
use braid_control::pb::admin_server::Admin;
use braid_control::pb::{QuotaListRequest, QuotaListResponse};
use braid_placement_client::{ClientError, PlacementClient};
use braid_proto::error;
use tokio::sync::Mutex;
use tokio::time::Instant;
use tonic::{Request, Response, Status};

use crate::audit;
use crate::auth::{Caller, RightsAge, UserCredentials};
use crate::context::ProxyContext;
use crate::control_calls::ControlCalls as _;
use redact::Redact as _;

mod redact;

/// How long tenants share one list of quotas. Any user may ask for it, and it costs placement's leader milliseconds.
const SHARED_QUOTAS_AGE_MAX: Duration = Duration::from_secs(1);

pub struct AdminForwarder {
    context: Arc<ProxyContext>,
    placement: Arc<PlacementClient>,
    /// The last list of all quotas that was fetched for a tenant, and when it arrived.
    shared_quotas: Mutex<Option<(QuotaListResponse, Instant)>>,
}

impl AdminForwarder {
    pub fn new(context: Arc<ProxyContext>, placement: Arc<PlacementClient>) -> Self {
        Self { context, placement, shared_quotas: Mutex::default() }
    }

    /// All quotas and limits for an administrator or a monitor. Any other user gets its own.
    async fn list_quotas(&self, request: Request<QuotaListRequest>) -> Result<QuotaListResponse, Status> {
        let timeouts = self.context.timeouts(request.metadata());
        let caller = self.context.caller(&request, RightsAge::Newest, timeouts).await;
        let (caller, deadline) = (caller.map_err(|status| self.explain(status))?, timeouts.deadline);
        if caller.is_monitor() || caller.is_admin() {
            return self.placement.quota_list(QuotaListRequest {}, deadline).await.map_err(admin_error);
        }
        let mut shared = self.shared_quotas.lock().await;
        let fresh = match shared.take() {
            Some((all, at)) if at.elapsed() < SHARED_QUOTAS_AGE_MAX => (all, at),
            _ => (self.placement.quota_list(QuotaListRequest {}, deadline).await.map_err(admin_error)?, Instant::now()),
        };
        Ok(redact::own_quotas(&shared.insert(fresh).0, &caller))
    }

    /// Names the members in `status` if the caller's rights could not be checked for lack of a leader, and no login is required.
    fn explain(&self, status: Status) -> Status {
        let has_no_leader = [error::TIMEOUT.message, error::NO_LEADER.message].contains(&status.message());
        if !(has_no_leader && self.context.auth.is_off()) {
            return status;
        }
        let (endpoints, last) = (self.placement.endpoints().join(", "), status.message().to_owned());
        admin_error(ClientError::Unreachable { endpoints, last })
    }
}

/// Fails unless `caller` may make a call whose answer is [redacted](redact). A call that is not listed here is only for administrators.
fn authorize(caller: &Caller, method: &str) -> Result<(), Status> {
    match method {
        "health" | "load" if caller.is_monitor() => Ok(()),
        _ => caller.require_admin(),
    }
}

/// Hands on a call, if its caller may make it.
macro_rules! hand_on {
    (question: $self:ident, $request:ident, quota_list) => {
        $self.list_quotas($request).await.map(Response::new)
    };
    // Rights are placement's to say, and so nobody would be told why it has no leader. Then those count that are known here, and
    // before any are, anybody is told who of placement's members is missing.
    (diagnosis: $self:ident, $request:ident, $method:ident) => {{
        let context = &$self.context;
        let timeouts = context.timeouts($request.metadata());
        let credentials = UserCredentials::of(&$request);
        let mut caller = context.caller(&$request, RightsAge::Any, timeouts).await?;
        authorize(&caller, stringify!($method))?;
        let mut answer =
            $self.placement.$method($request.into_inner(), timeouts.deadline).await.map_err(admin_error)?;
        let is_led = answer.header.as_ref().is_some_and(|header| header.leader != 0);
        if (is_led || answer.members.iter().any(|member| member.leads)) && context.auth.try_catch_up(timeouts).await {
            caller = context.auth.caller(&credentials, RightsAge::Any, timeouts).await?;
            authorize(&caller, stringify!($method))?;
        }
        answer.redact(&caller);
        Ok(Response::new(answer))
    }};
    (recent: $self:ident, $request:ident, $method:ident) => {{
        let timeouts = $self.context.timeouts($request.metadata());
        let caller = $self.context.caller(&$request, RightsAge::Newest, timeouts).await;
        let caller = caller.map_err(|status| $self.explain(status))?;
        authorize(&caller, stringify!($method))?;
        let mut answer =
            $self.placement.$method($request.into_inner(), timeouts.deadline).await.map_err(admin_error)?;
        answer.redact(&caller);
        Ok(Response::new(answer))
    }};
    (order: $self:ident, $request:ident, $method:ident) => {{
        let timeouts = $self.context.require_admin(&$request).await.map_err(|status| $self.explain(status))?;
        let answer = $self.placement.$method($request.into_inner(), timeouts.deadline).await.map_err(admin_error)?;
        audit::with(|record| record.end_order(&answer.failed));
        Ok(Response::new(answer))
    }};
    (secret: $self:ident, $request:ident, $method:ident) => {{
        let timeouts = $self.context.timeouts($request.metadata());
        $self.context.caller(&$request, RightsAge::Newest, timeouts).await?.require_root()?;
        let answer = $self.placement.$method($request.into_inner(), timeouts.deadline).await;
        answer.map(Response::new).map_err(admin_error)
    }};
    ($kind:ident: $self:ident, $request:ident, $method:ident) => {{
        let timeouts = $self.context.require_admin(&$request).await.map_err(|status| $self.explain(status))?;
        let answer = $self.placement.$method($request.into_inner(), timeouts.deadline).await;
        answer.map(Response::new).map_err(admin_error)
    }};
}

macro_rules! forward {
    ($($(#[$doc:meta])* $method:ident($request:ident) -> $response:ident: $kind:ident, $repeat:ident;)*) => {
        #[tonic::async_trait]
        impl Admin for AdminForwarder {
            $(async fn $method(&self, request: Request<messages::$request>) -> Result<Response<messages::$response>, Status> {
                hand_on!($kind: self, request, $method)
            })*
        }
    };
}

braid_control::admin_calls!(forward);

/// The error for an administrator if placement has rejected the request or not responded.
pub fn admin_error(error: ClientError) -> Status {
    match error {
        ClientError::Refused(status) => status,
        unreachable @ ClientError::Unreachable { .. } => Status::unavailable(format!("braid: {unreachable}")),
    }
}
