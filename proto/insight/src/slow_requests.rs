//! The phases of a request, and the slowest requests of a step.

use std::cmp::Reverse;

use braid_proto::pb::{Phases, SlowRequest};

/// How many slow requests a proxy keeps of one step.
const KEPT_MAX: usize = 16;
/// How many of them may have the same host, user and method. Otherwise the lists of one client would hide the requests that they delay.
const ALIKE_MAX: usize = 4;

/// What a request spends time on. The fields of [`Phases`] have the details.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RequestPhase {
    /// The sequencer.
    Number,
    /// Locks, and earlier writes.
    Lock,
    /// The leader's log.
    LogSync,
    /// A majority of the replicas.
    Replicas,
    /// Reading keys.
    Read,
    /// Admission, or flow control.
    Throttle,
    /// Another server, and the way there.
    Network,
    /// Finding a leader, and pauses between attempts.
    Retry,
    /// Anything else in the store.
    Store,
    /// Anything else in the proxy.
    Proxy,
}

impl RequestPhase {
    pub const ALL: [Self; 10] = [
        Self::Number,
        Self::Lock,
        Self::LogSync,
        Self::Replicas,
        Self::Read,
        Self::Throttle,
        Self::Network,
        Self::Retry,
        Self::Store,
        Self::Proxy,
    ];

    /// Its name for people.
    pub fn label(self) -> &'static str {
        match self {
            Self::Number => "number",
            Self::Lock => "lock",
            Self::LogSync => "log sync",
            Self::Replicas => "replicas",
            Self::Read => "read",
            Self::Throttle => "throttle",
            Self::Network => "network",
            Self::Retry => "retry",
            Self::Store => "store",
            Self::Proxy => "proxy",
        }
    }

    /// Its microseconds in `phases`.
    pub fn field(self, phases: &mut Phases) -> &mut u64 {
        match self {
            Self::Number => &mut phases.number_us,
            Self::Lock => &mut phases.lock_us,
            Self::LogSync => &mut phases.log_sync_us,
            Self::Replicas => &mut phases.replicas_us,
            Self::Read => &mut phases.read_us,
            Self::Throttle => &mut phases.throttle_us,
            Self::Network => &mut phases.network_us,
            Self::Retry => &mut phases.retry_us,
            Self::Store => &mut phases.store_us,
            Self::Proxy => &mut phases.proxy_us,
        }
    }
}

/// Each phase with its microseconds.
pub fn phases(phases: &Phases) -> [(RequestPhase, u64); 10] {
    let mut phases = *phases;
    RequestPhase::ALL.map(|phase| (phase, *phase.field(&mut phases)))
}

pub fn longest(of: &Phases) -> RequestPhase {
    phases(of).into_iter().max_by_key(|(_, micros)| *micros).map_or(RequestPhase::Proxy, |(phase, _)| phase)
}

/// Makes `measured` add up to `total_us`. Phases that overlapped shrink in proportion, and time that none covers goes to `rest`.
pub fn fit(measured: &Phases, total_us: u64, rest: RequestPhase) -> Phases {
    let measured = phases(measured);
    let sum: u128 = measured.iter().map(|(_, micros)| u128::from(*micros)).sum();
    let (mut fitted, mut left, total) = (Phases::default(), total_us, u128::from(total_us));
    for (phase, micros) in measured.into_iter().filter(|(_, micros)| *micros > 0) {
        let share = if sum > total { (u128::from(micros) * total / sum) as u64 } else { micros };
        *phase.field(&mut fitted) = share;
        left -= share;
    }
    *rest.field(&mut fitted) += left;
    fitted
}

#[derive(Debug, Default)]
pub struct SlowestRequests(Vec<SlowRequest>);

impl SlowestRequests {
    /// Adds a request if it is among the slowest. Only then is `details` called, for its other fields.
    pub fn offer(
        &mut self,
        client: &str,
        user: &str,
        method: &str,
        took_us: u64,
        details: impl FnOnce() -> SlowRequest,
    ) {
        let is_alike = |kept: &SlowRequest| kept.client == client && kept.user == user && kept.method == method;
        let has_enough_alike = self.0.iter().filter(|kept| is_alike(kept)).count() >= ALIKE_MAX;
        let request =
            || SlowRequest { client: client.into(), user: user.into(), method: method.into(), took_us, ..details() };
        if !has_enough_alike && self.0.len() < KEPT_MAX {
            return self.0.push(request());
        }
        let rivals = self.0.iter_mut().filter(|kept| !has_enough_alike || is_alike(kept));
        if let Some(quickest) = rivals.min_by_key(|kept| kept.took_us).filter(|kept| kept.took_us < took_us) {
            *quickest = request();
        }
    }

    /// The requests, the slowest first.
    pub fn into_requests(mut self) -> Vec<SlowRequest> {
        self.0.sort_by_key(|request| Reverse(request.took_us));
        self.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn phases_are_fitted_to_the_duration() {
        let measured = Phases { number_us: 10, lock_us: 30, ..Phases::default() };
        assert_eq!(fit(&measured, 100, RequestPhase::Store), Phases { store_us: 60, ..measured });
        assert_eq!(fit(&measured, 20, RequestPhase::Store), Phases { number_us: 5, lock_us: 15, ..measured });
        assert_eq!(longest(&measured), RequestPhase::Lock);
        let absurd = Phases { number_us: u64::MAX, lock_us: u64::MAX, ..measured };
        assert_eq!(fit(&absurd, 3, RequestPhase::Store), Phases { number_us: 1, lock_us: 1, store_us: 1, ..measured });
    }

    #[test]
    fn one_client_does_not_crowd_out_the_others() {
        let mut slowest = SlowestRequests::default();
        for took in 0..100 {
            slowest.offer("lister", "", "Range", 1_000 + took, SlowRequest::default);
            slowest.offer(&format!("writer {took}"), "", "Put", took, SlowRequest::default);
        }
        let kept: Vec<u64> = slowest.into_requests().iter().map(|request| request.took_us).collect();
        assert_eq!(kept, (88..100).chain(1_096..1_100).rev().collect::<Vec<u64>>());
    }
}
