//! The loop that begins a request again after a refusal. An *attempt* authorises the request and executes it.
//!
//! | The attempt was refused for | Before the next attempt, the proxy |
//! |---|---|
//! | Memory | Releases the request's memory, and waits ([`MemoryRetry`]) |
//! | A large delete | Prolongs the request. A region reports the delete only every few seconds, which is the pause |
//! | Outdated permissions, or a denial | Catches up with placement |
//!
//! Each of these refusals proves that the attempt has had no effect. Every other error ends the request, including an unknown outcome. A
//! transaction that has committed never fails with one of these causes.
//!
//! A changed route does not begin the request again, because other regions may have done their part. `RegionClient::call` repeats the one
//! message that was refused, and the coordinator (`transact`) plans again only before its decision.
//!
//! Permissions (rule A1):
//!
//! 1. An attempt is authorised with the permissions that this proxy knows. The attempt's [`RequestContext`] carries their version.
//! 2. Every write needs a number from the sequencer, and every linearizable read a bound. If the sequencer has a newer version, the
//!    attempt is refused.
//! 3. A denied attempt never reaches the sequencer, and may lack a permission that was just granted. So a denial is final only after the
//!    proxy has caught up.
//! 4. A long request might never end while users keep changing. So its last attempt carries no version. The proxy has asked placement since
//!    the request arrived, so only changes that are concurrent with the request can be missing.

use braid_proto::error;
use braid_proto::pb::RefusalCause;
use braid_store_client::RequestContext;
use braid_store_client::deadline::Timeouts;
use braid_store_client::read_revision::outdated_auth;
use braid_world::sabotage;
use futures::future::BoxFuture;
use tonic::Status;

use super::ProxyContext;
use crate::audit;
use crate::auth::RightsAge;

/// After this many refusals in a row for its permissions, a request's attempt carries no version.
const CHECKED_ATTEMPTS: u32 = 2;

/// How a request with responses of type `T` waits for memory between two attempts.
pub(crate) trait MemoryRetry<T> {
    /// Whether a store's shortage ends the attempt. Otherwise only the step that the store has refused is repeated.
    const REPORTS_SHORTAGE: bool = true;

    /// Whether `response` can go to the client now. Otherwise the attempt counts as refused for memory, so only a read may return false.
    fn has_room_for(&mut self, _response: &T) -> bool {
        true
    }

    /// Waits after a `shortage`. Returns the time limits of the next attempt, or the error for the client.
    fn wait<'a>(
        &'a mut self,
        context: &'a ProxyContext,
        shortage: Status,
        timeouts: Timeouts,
    ) -> BoxFuture<'a, Result<Timeouts, Status>>;
}

/// The policy of a request that has no memory to release, and so is not begun again after a shortage.
pub(crate) struct NoMemoryRetry;

impl<T> MemoryRetry<T> for NoMemoryRetry {
    const REPORTS_SHORTAGE: bool = false;

    fn wait<'a>(
        &'a mut self,
        _: &'a ProxyContext,
        shortage: Status,
        _: Timeouts,
    ) -> BoxFuture<'a, Result<Timeouts, Status>> {
        Box::pin(std::future::ready(Err(shortage)))
    }
}

impl ProxyContext {
    /// Calls `attempt` until it ends with a response or a final error. `rights` is [`RightsAge::Checked`]; or [`RightsAge::Known`] for a
    /// serializable read; or [`RightsAge::Newest`] if the request was authorised before, with permissions that placement has confirmed.
    ///
    /// # Errors
    /// The error of the last attempt; or the permissions may have changed, and placement does not respond.
    pub(crate) async fn retry<T, Memory: MemoryRetry<T>, Attempt: Future<Output = Result<T, Status>>>(
        &self,
        rights: RightsAge,
        mut timeouts: Timeouts,
        memory: &mut Memory,
        attempt: impl Fn(RequestContext) -> Attempt,
    ) -> Result<T, Status> {
        let mut auth_refusals = 0;
        loop {
            // Read first, so that the attempt is authorised by this version or a newer one.
            let is_checked = rights != RightsAge::Newest && auth_refusals < CHECKED_ATTEMPTS;
            let auth_version = is_checked.then(|| self.auth.version());
            sabotage!(A1, let auth_version = None);
            let call = match auth_version {
                Some(version) => RequestContext::authorized(timeouts, version),
                None => RequestContext::confirmed(timeouts),
            };
            let call = if Memory::REPORTS_SHORTAGE { call.reporting_shortage() } else { call };
            let refusal: Status = match attempt(call).await {
                Ok(response) if memory.has_room_for(&response) => return Ok(response),
                Ok(_) => self.budget().shortage().into(),
                Err(status) => status,
            };
            match (RefusalCause::of(&refusal), auth_version) {
                (RefusalCause::MemoryInUse, _) => {
                    (timeouts, auth_refusals) = (memory.wait(self, refusal, timeouts).await?, 0);
                }
                (RefusalCause::LargeDelete, _) => timeouts = timeouts.prolonged(),
                (cause, Some(version))
                    if cause == RefusalCause::OutdatedAuth || (rights != RightsAge::Known && is_denial(&refusal)) =>
                {
                    auth_refusals += 1;
                    let is_last = auth_refusals == CHECKED_ATTEMPTS;
                    // Boxed, because hardly any request needs it.
                    Box::pin(self.update_permissions(refusal, version, is_last, timeouts.renewed())).await?;
                }
                _ => return Err(refusal),
            }
        }
    }

    /// Returns when a request that `version` has authorised may be repeated after this `failure`.
    async fn update_permissions(
        &self,
        failure: Status,
        version: u64,
        is_last: bool,
        timeouts: Timeouts,
    ) -> Result<(), Status> {
        if is_last || self.auth.version() == version {
            self.auth.catch_up(timeouts).await?;
        }
        if self.auth.version() == version && is_denial(&failure) {
            return Err(failure);
        }
        if timeouts.is_over() {
            return Err(error::TIMEOUT.into());
        }
        audit::restart();
        metrics::counter!("braid_proxy_retries_total", "reason" => "permissions").increment(1);
        Ok(())
    }

    /// Fails if this process has heard of newer permissions than those that authorised a read. Call this after a bound that the read has
    /// shared with others.
    ///
    /// # Errors
    /// The permissions are outdated.
    pub(crate) fn check_auth_version(&self, call: RequestContext) -> Result<(), Status> {
        if call.is_auth_outdated(self.sequencer.auth_version()) { Err(outdated_auth().into()) } else { Ok(()) }
    }
}

/// Whether other users or roles might have allowed the request that has failed with `status`. A denial is one of etcd's own
/// errors, which this process has made, and which etcd defines by code and text.
pub(crate) fn is_denial(status: &Status) -> bool {
    let denials = [error::PERMISSION_DENIED, error::USER_EMPTY, error::INVALID_AUTH_TOKEN, error::AUTH_OLD_REVISION];
    denials.iter().any(|denial| status.code() == denial.code && status.message() == denial.message)
}
