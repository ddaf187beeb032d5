//! The closed state: what a cluster rejects while a restore, a standby or a migration fills it. Clients retry these errors.
//!
//! | | Writes | Changes of users, backups | Reads, watches, lease queries |
//! |---|---|---|---|
//! | Restore, standby | rejected ([`super::alarms`]) | rejected | rejected |
//! | Migration | rejected, by its `CORRUPT` alarm | rejected | served, because the command compares both sides |
//!
//! Health checks, `braid admin` and the Restoration service are not affected. `admin usage` marks its ranges, which return no values.

use std::time::Duration;

use braid_proto::error::EtcdStatus;
use braid_proto::pb::ClosedBy;
use braid_store_client::deadline::Timeouts;
use tonic::{Code, Status};

use super::ProxyContext;
use super::alarms::RESTORING;

/// For how long after this proxy's start serializable reads and watches wait for placement's first response. They need no quorum (rule Q4).
const FIRST_STATUS_WAIT: Duration = Duration::from_secs(2);

pub const MIGRATING: EtcdStatus = EtcdStatus {
    code: Code::Unavailable,
    message: "braid: this cluster is being filled by braid migrate, and the cut-over has not happened yet",
};

/// The error of a closed cluster; `None` if it is open.
pub fn reason(closed_by: ClosedBy) -> Option<EtcdStatus> {
    closed_by.migration.then_some(MIGRATING).or(closed_by.restore.then_some(RESTORING))
}

impl ProxyContext {
    /// Fails while the cluster is closed, by placement's current state.
    ///
    /// # Errors
    /// See [`reason`].
    pub async fn must_be_open(&self) -> Result<(), Status> {
        reason(self.heartbeater.fresh_or_last_status().await.closed_by).map_or(Ok(()), |error| Err(error.into()))
    }

    /// Fails while a restore is unfinished. `linearizable` has the timeouts of a request that needs placement in any case.
    ///
    /// # Errors
    /// [`RESTORING`].
    pub async fn may_read(&self, linearizable: Option<Timeouts>) -> Result<(), Status> {
        if self.heartbeater.serves_reads() { Ok(()) } else { Box::pin(self.ask_if_restoring(linearizable)).await }
    }

    async fn ask_if_restoring(&self, linearizable: Option<Timeouts>) -> Result<(), Status> {
        let mut status = self.heartbeater.status();
        if status.has_response() {
            // Another server may have completed the restore since this one's last heartbeat, and has told its client so.
            status = self.heartbeater.fresh_or_last_status().await;
        } else {
            let until = linearizable.map_or(status.begun() + FIRST_STATUS_WAIT, |timeouts| timeouts.leader_deadline());
            // Without a response, a linearizable read fails by itself.
            if until > tokio::time::Instant::now() {
                status = self.heartbeater.wait_for_status(until).await.unwrap_or(status);
            }
        }
        if status.closed_by.restore { Err(RESTORING.into()) } else { Ok(()) }
    }
}
