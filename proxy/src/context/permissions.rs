//! Runs a request on the permissions that this proxy knows, and again if they turn out to be outdated (rule A1).
//!
//! 1. The request is authorised without asking anybody. It carries the version of the permissions, in its [`Timeouts`].
//! 2. Every write needs a number from the sequencer, and every linearizable read a bound. If the sequencer has a newer version, the
//!    request fails with [`OUTDATED_AUTH`], and has had no effect.
//! 3. The proxy then catches up with placement, and begins again. The client sees none of this.
//!
//! A request that is denied never reaches the sequencer, and may lack a permission that was just granted. So the proxy catches up in that
//! case too, before the denial is final.

use braid_proto::error;
use braid_store_client::deadline::Timeouts;
use braid_store_client::read_revision::{OUTDATED_AUTH, is_outdated_auth};
use braid_store_client::retry;
use braid_world::sabotage;
use tonic::Status;

use super::ProxyContext;
use crate::audit;
use crate::auth::RightsAge;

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
        attempt: impl Fn(Timeouts) -> Attempt,
    ) -> Result<T, Status> {
        let mut repeats = 0;
        loop {
            // Read first, so that the attempt is authorised by this version or a newer one.
            let version = self.auth.version();
            let checked = Timeouts { auth_version: Some(version), ..timeouts };
            sabotage!(A1, let checked = timeouts);
            let failure = match attempt(checked).await {
                Err(status) if is_outdated_auth(&status) || (rights != RightsAge::Known && is_denial(&status)) => {
                    status
                }
                result => return result,
            };
            // Boxed, because hardly any request needs it.
            Box::pin(self.prepare_repeat(failure, version, repeats, timeouts.renewed())).await?;
            repeats += 1;
        }
    }

    /// Returns when a request that `version` has authorised may be repeated after this `failure`.
    async fn prepare_repeat(
        &self,
        failure: Status,
        version: u64,
        repeats: u32,
        timeouts: Timeouts,
    ) -> Result<(), Status> {
        if self.auth.version() == version {
            self.auth.catch_up(timeouts).await?;
        }
        if self.auth.version() == version {
            if is_denial(&failure) {
                return Err(failure);
            }
            // A process remembers a version that a recovery of placement has lost. It forgets that with its next bound.
            self.sequencer.refresh_auth_version();
            tokio::time::sleep(retry::pause(repeats + 2)).await;
        }
        if timeouts.is_over() {
            return Err(error::TIMEOUT.into());
        }
        audit::restart();
        metrics::counter!("braid_proxy_retries_total", "reason" => "permissions").increment(1);
        Ok(())
    }

    /// Fails if this process has heard of newer permissions than those that authorised a read. That covers the bounds that the read has
    /// shared with others, or that a replica in this process has taken for it.
    ///
    /// # Errors
    /// [`OUTDATED_AUTH`].
    pub(crate) fn check_auth_version(&self, timeouts: Timeouts) -> Result<(), Status> {
        if timeouts.is_auth_outdated(self.sequencer.auth_version()) { Err(OUTDATED_AUTH.into()) } else { Ok(()) }
    }
}

/// Whether other users or roles might have allowed the request that has failed with `status`.
pub(crate) fn is_denial(status: &Status) -> bool {
    let denials = [error::PERMISSION_DENIED, error::USER_EMPTY, error::INVALID_AUTH_TOKEN, error::AUTH_OLD_REVISION];
    denials.iter().any(|denial| status.code() == denial.code && status.message() == denial.message)
}
