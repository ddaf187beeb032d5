//! What every step of a request needs to know about the whole request: its time limits, the permissions that authorised it, and which
//! refusals its caller handles itself.
//!
//! Regions and the sequencer can only be called with a context. A context begins with [authorisation](RequestContext::authorized), or is
//! explicitly [internal](RequestContext::internal). Every other context is derived from one of those, and keeps its permissions. So a step
//! cannot switch off rule A1 by choosing another deadline.

use std::time::Duration;

use tokio::time::Instant;

use crate::deadline::{Timeouts, lost_after};

/// The version of a request whose permissions are not checked. No version is newer. An `Option` would enlarge every request's future.
const UNCHECKED: u64 = u64::MAX;

/// The context of one attempt at a client's call, or of internal work. Each step gets a copy.
#[derive(Clone, Copy, Debug)]
pub struct RequestContext {
    pub timeouts: Timeouts,
    /// See [`Self::auth_version`].
    auth_version: u64,
    /// See [`Self::giving_up_after`].
    pub(crate) lost_after: Option<Duration>,
    /// See [`Self::reporting_large_deletes`].
    pub(crate) reports_large_deletes: bool,
    /// See [`Self::reporting_shortage`].
    pub(crate) reports_shortage: bool,
    /// See [`Self::under_locks`].
    pub(crate) holds_locks: bool,
}

impl RequestContext {
    /// The context of a client's request that is authorised by this version of users and roles.
    pub fn authorized(timeouts: Timeouts, auth_version: u64) -> Self {
        Self {
            timeouts,
            auth_version,
            lost_after: None,
            reports_large_deletes: false,
            reports_shortage: false,
            holds_locks: false,
        }
    }

    /// The context of a client's request that needs no later check, because its proxy has asked placement for the permissions since the
    /// request arrived.
    pub fn confirmed(timeouts: Timeouts) -> Self {
        Self::authorized(timeouts, UNCHECKED)
    }

    /// The context of work that needs no client's permissions, and must end within `timeout`.
    pub fn internal(timeout: Duration) -> Self {
        Self::authorized(Timeouts::within(timeout), UNCHECKED)
    }

    /// The version of users and roles that has authorised the request. If that version is outdated, the next step fails (rule A1).
    pub fn auth_version(&self) -> Option<u64> {
        (self.auth_version != UNCHECKED).then_some(self.auth_version)
    }

    /// Whether an older version of users and roles than the `current` one has authorised the request.
    pub fn is_auth_outdated(&self, current: u64) -> bool {
        self.auth_version < current
    }

    /// Ends the checks of rule A1. Call this only after the sequencer has given the request a number or a bound, which confirms the version.
    pub fn after_auth_check(self) -> Self {
        Self { auth_version: UNCHECKED, ..self }
    }

    /// When the request must have been answered.
    pub fn deadline(&self) -> Instant {
        self.timeouts.deadline
    }

    pub fn with_timeouts(self, timeouts: Timeouts) -> Self {
        Self { timeouts, ..self }
    }

    pub fn with_deadline(self, deadline: Instant) -> Self {
        self.with_timeouts(Timeouts { deadline, ..self.timeouts })
    }

    /// The context with [renewed](Timeouts::renewed) time limits.
    pub fn renewed(self) -> Self {
        self.with_timeouts(self.timeouts.renewed())
    }

    /// The context with the time limits [of the next step](Timeouts::for_next_step).
    pub(crate) fn for_next_step(self) -> Self {
        self.with_timeouts(self.timeouts.for_next_step())
    }

    /// Makes a step fail, and name its region, if that region has not answered anyone for `outage`. Otherwise steps wait until the deadline.
    pub fn giving_up_after(self, outage: Duration) -> Self {
        Self { lost_after: Some(outage), ..self }
    }

    /// [Gives up](Self::giving_up_after) on regions that are [lost](lost_after). This is for requests that may need several regions. etcd
    /// has no error for that case, because etcd never loses only a part of the keys.
    pub fn reporting_lost_regions(self) -> Self {
        self.giving_up_after(lost_after())
    }

    /// Makes a step fail if it has to wait for a large delete. The caller can then [prolong](Timeouts::prolonged) all its steps, or stop if
    /// its client has left. Otherwise only the waiting step is prolonged.
    pub fn reporting_large_deletes(self) -> Self {
        Self { reports_large_deletes: true, ..self }
    }

    /// Makes a step fail with a [shortage](braid_common::budget::MemoryBudget::shortage) if its store has no memory. The caller can then
    /// release its own memory before it waits. Otherwise the step is repeated.
    pub fn reporting_shortage(self) -> Self {
        Self { reports_shortage: true, ..self }
    }

    /// Marks the steps of a request that holds locks. Connections have more [room](braid_proto::queue_limits) for those steps.
    pub fn under_locks(self) -> Self {
        Self { holds_locks: true, ..self }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[tokio::test(start_paused = true)]
    async fn a_context_with_another_deadline_keeps_its_permissions() {
        let (call, later) = (RequestContext::authorized(Timeouts::within(SECOND), 7), Instant::now() + 9 * SECOND);
        let moved = [call.with_deadline(later), call.with_timeouts(Timeouts::within(9 * SECOND))];
        assert_eq!(moved.map(|call| call.deadline()), [later; 2]);
        let others = [
            call.renewed(),
            call.for_next_step(),
            call.reporting_lost_regions(),
            call.reporting_large_deletes(),
            call.reporting_shortage(),
            call.under_locks(),
        ];
        for derived in moved.into_iter().chain(others) {
            assert_eq!(derived.auth_version(), Some(7));
            assert!(derived.is_auth_outdated(8) && !derived.is_auth_outdated(7));
        }
    }

    #[tokio::test]
    async fn only_internal_and_confirmed_requests_are_never_outdated() {
        let first_version = RequestContext::authorized(Timeouts::within(SECOND), 0);
        assert!(first_version.is_auth_outdated(1));
        for call in [RequestContext::internal(SECOND), first_version.after_auth_check()] {
            assert_eq!(call.auth_version(), None);
            assert!(!call.is_auth_outdated(u64::MAX));
        }
    }
}
