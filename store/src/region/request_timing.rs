//! Where the time of a request in the pipeline went.
//!
//! Nothing follows a request through its batch and entry. The region sums up how long it waits for numbers and for entries, and its raft
//! worker how long it waits for the log. A request notes these sums when it arrives. If it turns out slow, their growth gives its phases.
//! That includes the batches before its own, for which it had to wait as well.

use std::task::Waker;

use braid_insight::slow_requests::{RequestPhase, fit};
use braid_proto::pb::Phases;
use braid_store_client::trace::REPORTED_US_MIN;
use braid_store_core::pipeline::{Effect, WaitTimes};

use super::{Effects, ResponseSender};

/// The sender of a request in the pipeline.
#[derive(Debug)]
pub struct Requester {
    pub(super) reply: ResponseSender,
    /// The version of users and roles that has authorised the request, if that is checked.
    pub(super) auth_version: Option<u64>,
    on_lock_wait: Option<Waker>,
    arrived_ms: u64,
    /// How long it was parked behind locks.
    parked_ms: u64,
    was_parked: bool,
    /// The region's sums when it arrived, or was last unparked.
    before: WaitTimes,
    /// The worker's sum when it arrived.
    log_before_us: u64,
}

impl Requester {
    /// A request that is submitted when the region's sums are `before`.
    pub(super) fn new(
        reply: ResponseSender,
        on_lock_wait: Option<Waker>,
        arrived_ms: u64,
        before: WaitTimes,
        log_before_us: u64,
    ) -> Self {
        Self {
            reply,
            auth_version: None,
            on_lock_wait,
            arrived_ms,
            parked_ms: 0,
            was_parked: false,
            before,
            log_before_us,
        }
    }

    pub(super) fn authorized_by(self, auth_version: Option<u64>) -> Self {
        Self { auth_version, ..self }
    }

    pub(super) fn is_cancelled(&self) -> bool {
        self.reply.is_closed()
    }

    pub(super) fn on_parked(&mut self) {
        if !std::mem::replace(&mut self.was_parked, true) {
            metrics::counter!("braid_store_lock_waits_total").increment(1);
        }
        self.on_lock_wait.take().into_iter().for_each(Waker::wake);
    }

    /// Its request has waited for a lock until `now`.
    pub(super) fn on_unparked(&mut self, now: WaitTimes) {
        self.parked_ms += now.now_ms - self.before.now_ms;
        self.before = now;
    }

    /// `None` if the request was quick.
    fn phases(&self, now: WaitTimes, log_us: u64) -> Option<Phases> {
        let took_us = 1_000 * now.now_ms.saturating_sub(self.arrived_ms);
        if took_us < REPORTED_US_MIN {
            return None;
        }
        let (lock_us, entries_us) = (1_000 * self.parked_ms, 1_000 * (now.entries_ms - self.before.entries_ms));
        let log_sync_us = log_us.saturating_sub(self.log_before_us).min(entries_us);
        let number_us = 1_000 * (now.sequencer_ms - self.before.sequencer_ms);
        let unparked = Phases { number_us, log_sync_us, replicas_us: entries_us - log_sync_us, ..Phases::default() };
        Some(Phases { lock_us, ..fit(&unparked, took_us.saturating_sub(lock_us), RequestPhase::Store) })
    }
}

/// Adds their phases to the responses of slow requests.
pub fn add_phases(effects: &mut Effects, now: WaitTimes, log_us: u64) {
    for effect in effects {
        if let Effect::Reply { to, answer: response } | Effect::ConfirmLeader { to, answer: response, .. } = effect {
            response.phases = to.phases(now, log_us).map(Box::new);
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;

    use super::*;

    #[test]
    fn a_slow_write_gets_the_waits_of_its_region_since_it_was_unparked() {
        let at = |now_ms, numbers_ms, entries_ms| WaitTimes { now_ms, sequencer_ms: numbers_ms, entries_ms };
        let mut requester = Requester::new(oneshot::channel().0, None, 1_000, at(1_001, 50, 70), 9_000);
        assert_eq!(requester.phases(at(1_009, 51, 75), 9_000), None);
        requester.on_unparked(at(1_201, 100, 200));
        let expected = Phases {
            lock_us: 200_000,
            number_us: 5_000,
            log_sync_us: 60_000,
            replicas_us: 30_000,
            store_us: 5_000,
            ..Phases::default()
        };
        assert_eq!(requester.phases(at(1_300, 105, 290), 69_000), Some(expected));
    }
}
