//! Decides what to do about a refusal. Pure: a table from the refusal and the number of attempts to the next step.
//!
//! | refusal            | executed? | write                            | read                     |
//! |--------------------|-----------|----------------------------------|--------------------------|
//! | not leader, hint   | no        | ask the store in the hint        | the same                 |
//! | not leader         | no        | ask the next peer                | the same                 |
//! | epoch mismatch     | no        | learn the regions, ask again     | the same                 |
//! | region not found   | no        | ask placement, and the next peer | the same                 |
//! | busy, timed out    | no        | ask the same store again         | the same                 |
//! | disk full          | no        | etcd's no-space error            | ask the next peer        |
//! | too large          | no        | use another method, if any       | the same                 |
//! | unknown            | perhaps   | etcd's timeout error, no retry   | ask the next peer        |
//!
//! A request that any replica can answer goes to the next replica instead of the same one.
//!
//! The first two retries have no pause, because routes are usually outdated by a single step. After that, the pause doubles each time. A
//! waiting request continues early if its route changes. Every fourth attempt also asks placement, in case all stores that answer are
//! outdated. The request's deadline limits the whole.

use std::time::Duration;

use braid_proto::error::{self, EtcdStatus};
use braid_proto::id::{RegionId, StoreId};
use braid_proto::pb::{Refusal, RefusalCause, Region, refusal::Reason};
use braid_world::backoff::Backoff;
use tonic::Status;

/// The milliseconds until a hash or a backup hears again that a large delete is running, with its pause. With less time left it would end
/// without the reason.
pub(crate) const DELETE_RANGE_REPORT_MS: u32 = 1_500;

/// How many retries have no pause.
const IMMEDIATE: u32 = 2;
/// The later pauses. An election takes one or two seconds, and its end may be noticed late by the longest one.
const BACKOFF: Backoff = Backoff::from_millis(10, 320);
/// While stores keep refusing, placement is asked again after this many attempts.
const REFRESH_EVERY: u32 = 4;

/// Whether a request may be repeated if its outcome is unknown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RetryClass {
    /// It may: executing it twice has the same effect as once.
    Read,
    /// It may not.
    Write,
}

/// What a refusal says about the route.
#[derive(Clone, Debug, PartialEq)]
pub enum RouteUpdate {
    /// Nothing. The same store may accept the next attempt.
    Nothing,
    /// This store leads.
    Leader(StoreId),
    /// The store that rejected does not lead or cannot be reached.
    NotThisStore,
    /// These regions hold the keys.
    Regions(Vec<Region>),
}

impl RouteUpdate {
    /// Whether the request has not reached a leader.
    pub(crate) fn is_about_leader(&self) -> bool {
        matches!(self, Self::Leader(_) | Self::NotThisStore)
    }
}

#[derive(Clone, Debug, PartialEq)]
pub enum RetryDecision {
    Again {
        /// Update the route with this first.
        update: RouteUpdate,
        /// Ask placement for the route.
        refresh: bool,
        /// Then wait this long, or until the route changes.
        pause: Duration,
        /// Label of the metric.
        reason: &'static str,
    },
    /// It changes or reads more than a region can do at once.
    TooLarge,
    /// Return this error to the client.
    Fail(EtcdStatus),
}

/// The next step after `refusal`, the answer to attempt number `attempt`, counted from 0.
pub fn decide(kind: RetryClass, refusal: Refusal, attempt: u32) -> RetryDecision {
    let again = |reason, update| RetryDecision::Again {
        update,
        refresh: attempt % REFRESH_EVERY == REFRESH_EVERY - 1,
        pause: pause(attempt),
        reason,
    };
    let refreshed = |reason, update| RetryDecision::Again { update, refresh: true, pause: pause(attempt), reason };
    match (refusal.reason, kind) {
        (Some(Reason::NotLeader(not_leader)), _) => match not_leader.leader {
            Some(leader) => again("not_leader", RouteUpdate::Leader(StoreId(leader.store_id))),
            None => again("no_leader", RouteUpdate::NotThisStore),
        },
        (Some(Reason::EpochMismatch(mismatch)), _) if mismatch.current.is_empty() => {
            refreshed("epoch", RouteUpdate::Nothing)
        }
        (Some(Reason::EpochMismatch(mismatch)), _) => again("epoch", RouteUpdate::Regions(mismatch.current)),
        (Some(Reason::RegionNotFound(_)), _) => refreshed("region_not_found", RouteUpdate::NotThisStore),
        (Some(Reason::Busy(busy)), _) => RetryDecision::Again {
            update: RouteUpdate::Nothing,
            refresh: false,
            pause: pause(attempt).max(Duration::from_millis(busy.retry_after_ms.into()).min(BACKOFF.longest())),
            reason: "busy",
        },
        (Some(Reason::TimedOut(_)), _) => again("timed_out", RouteUpdate::Nothing),
        (Some(Reason::DiskFull(_)), RetryClass::Write) => RetryDecision::Fail(error::NO_SPACE),
        (Some(Reason::Unknown(unknown)), RetryClass::Write) if unknown.cause() == RefusalCause::ConnectionLost => {
            RetryDecision::Fail(error::TIMEOUT_CONNECTION_LOST)
        }
        (Some(Reason::TooLarge(_)), _) => RetryDecision::TooLarge,
        // A reason that this version does not know may mean that the write was executed.
        (Some(Reason::Unknown(_)) | None, RetryClass::Write) => RetryDecision::Fail(error::TIMEOUT_LEADER_FAIL),
        (Some(Reason::DiskFull(_) | Reason::Unknown(_)) | None, RetryClass::Read) => {
            again("unanswered", RouteUpdate::NotThisStore)
        }
    }
}

/// The error of a read that cannot wait for the end of a large delete. With the code UNAVAILABLE, etcd's clients would repeat the request,
/// and report only their own timeout.
pub(crate) fn delete_range_pending(region: RegionId) -> Status {
    Status::failed_precondition(format!(
        "braid: region {region} is still applying a large delete; allow more time, or retry when `braid admin region show \
         {region}` no longer lists it"
    ))
}

pub fn pause(attempt: u32) -> Duration {
    attempt.checked_sub(IMMEDIATE).map_or(Duration::ZERO, |doublings| BACKOFF.after(doublings))
}

#[cfg(test)]
mod tests;
