//! The closed state: a cluster that is being filled, or that a migration has left, gives its clients no data and renews no lease.
//!
//! | | Filled by a restore, a standby or a migration | Left by `braid migrate undo` |
//! |---|---|---|
//! | Writes ([`super::alarms`]), reads, watches, leases, locks, users | rejected | rejected |
//! | Backups and snapshots | rejected | served, so that its last writes can be saved |
//!
//! Until placement has responded, a proxy cannot know whether its cluster is closed, so it serves none of these. Health checks, hashes,
//! the member list, alarms, logins and `braid admin` are not affected. The command that fills the cluster uses the Restoration service.

use braid_store_client::deadline::Timeouts;
use braid_store_client::read_revision;
use tonic::Status;

use super::ProxyContext;
use crate::heartbeat::closure::Closure;

impl ProxyContext {
    /// Fails while the cluster is closed, by placement's current state.
    ///
    /// # Errors
    /// It is closed, or placement has not responded since this proxy started.
    pub async fn must_be_open(&self) -> Result<(), Status> {
        reject(self.fresh_closure(None).await?)
    }

    /// The same while the cluster is being filled.
    ///
    /// # Errors
    /// See [`Self::must_be_open`].
    pub async fn must_be_filled(&self) -> Result<(), Status> {
        reject(self.fresh_closure(None).await?.filter(|closure| closure.is_filling()))
    }

    /// Like [`Self::must_be_open`], but asks placement only if the cluster is not known to be open. `timeouts` are those of the request, if
    /// it has any.
    ///
    /// # Errors
    /// See [`Self::must_be_open`].
    pub async fn may_read(&self, timeouts: Option<Timeouts>) -> Result<(), Status> {
        if self.heartbeater.is_open() { Ok(()) } else { reject(Box::pin(self.fresh_closure(timeouts)).await?) }
    }

    /// Fails if the cluster was closed after [`Self::may_read`], so that a slow read may have seen what was loaded since.
    ///
    /// # Errors
    /// It is closed.
    pub fn must_still_be_open(&self) -> Result<(), Status> {
        if self.heartbeater.is_open() { Ok(()) } else { reject(self.heartbeater.status().closure) }
    }

    async fn fresh_closure(&self, timeouts: Option<Timeouts>) -> Result<Option<Closure>, Status> {
        if self.heartbeater.status().has_response() {
            // Another server may have opened the cluster since this one's last heartbeat, and has told its client so.
            return Ok(self.heartbeater.fresh_or_last_status().await.closure);
        }
        let timeouts = timeouts.unwrap_or_else(|| self.own_timeouts());
        match self.heartbeater.wait_for_status(timeouts.leader_deadline()).await {
            Ok(status) => Ok(status.closure),
            Err(_) => Err(read_revision::no_leader(timeouts).into()),
        }
    }
}

fn reject(closure: Option<Closure>) -> Result<(), Status> {
    closure.map_or(Ok(()), |closure| Err(closure.error().into()))
}
