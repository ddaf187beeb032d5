//! The time of a lease, as clients see it.
//!
//! A lease may not end too early. Its time starts when its grant, or its last keep-alive, was *sent*, and lasts for the granted TTL. The
//! server's clock for it starts later, and clients hear of the end later still.

use crate::HistoryTime;

/// What clients know about a lease's time.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LeaseLifetime {
    /// The lease was alive by then.
    pub since: HistoryTime,
    /// The lease may not end earlier, unless it is revoked.
    pub due: HistoryTime,
    /// Its time is over by then, whenever the server's clock for it started.
    pub over: HistoryTime,
    /// When a client first asked to revoke it.
    pub revoked: Option<HistoryTime>,
}
