//! Runs a request on the permissions that this proxy knows, and again if they turn out to be outdated (rule A1).
//!
//! 1. The request is authorised without asking anybody. It carries the version of the permissions, in its [`RequestContext`].
//! 2. Every write needs a number from the sequencer, and every linearizable read a bound. If the sequencer has a newer version, the
//!    request fails with [`OUTDATED_AUTH`], and has had no effect.
//! 3. The proxy then catches up with placement, and begins again. The client sees none of this.
//! 4. A long request might never end while users keep changing. So its last attempt carries no version. The proxy has asked placement since
//!    the request arrived, so only changes that are concurrent with the request can be missing.
//!
//! A request that is denied never reaches the sequencer, and may lack a permission that was just granted. So the proxy catches up in that
//! case too, before the denial is final.

use braid_proto::error;
use braid_store_client::RequestContext;
use braid_store_client::deadline::Timeouts;
use braid_store_client::read_revision::{OUTDATED_AUTH, is_outdated_auth};
use braid_world::sabotage;
use tonic::Status;

use super::ProxyContext;
use crate::audit;
use crate::auth::RightsAge;

/// How many attempts of a request carry a version.
const CHECKED_ATTEMPTS: u32 = 2;

impl ProxyContext {
    /// Calls `attempt`, which authorises and executes a request with the timeouts that it gets. `rights` is [`RightsAge::Checked`], or
    /// [`RightsAge::Known`] for a serializable read.
    ///
    /// # Errors
    /// Those of `attempt`; or the permissions may have changed, and placement does not respond.
    pub(crate) async fn with_permissions<T, Attempt: Future<Output = Result<T, Status>>>(
        &self,
        rights: RightsAge,
        timeouts: Timeouts,
        attempt: impl Fn(RequestContext) -> Attempt,
    ) -> Result<T, Status> {
        let mut attempts = 0;
        loop {
            attempts += 1;
            // Read first, so that the attempt is authorised by this version or a newer one.
            let auth_version = (attempts <= CHECKED_ATTEMPTS).then(|| self.auth.version());
            sabotage!(A1, let auth_version = None);
            let result = attempt(RequestContext::authorized(timeouts, auth_version)).await;
            let may_pass =
                |status: &Status| is_outdated_auth(status) || (rights != RightsAge::Known && is_denial(status));
            let (failure, version) = match (result, auth_version) {
                (Err(failure), Some(version)) if may_pass(&failure) => (failure, version),
                (result, _) => return result,
            };
            // Boxed, because hardly any request needs it.
            Box::pin(self.prepare_repeat(failure, version, attempts == CHECKED_ATTEMPTS, timeouts.renewed())).await?;
        }
    }

    /// Returns when a request that `version` has authorised may be repeated after this `failure`.
    async fn prepare_repeat(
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

    /// Fails if this process has heard of newer permissions than those that authorised a read. Call it after a bound that the read has
    /// shared with others.
    ///
    /// # Errors
    /// [`OUTDATED_AUTH`].
    pub(crate) fn check_auth_version(&self, call: RequestContext) -> Result<(), Status> {
        if call.is_auth_outdated(self.sequencer.auth_version()) { Err(OUTDATED_AUTH.into()) } else { Ok(()) }
    }
}

/// Whether other users or roles might have allowed the request that has failed with `status`.
pub(crate) fn is_denial(status: &Status) -> bool {
    let denials = [error::PERMISSION_DENIED, error::USER_EMPTY, error::INVALID_AUTH_TOKEN, error::AUTH_OLD_REVISION];
    denials.iter().any(|denial| status.code() == denial.code && status.message() == denial.message)
}
