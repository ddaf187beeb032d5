//! What the handshakes of the client ports say about their callers: whose certificate expires first, and whether certificates are accepted.
//!
//! A handshake counts as failed only if one side has rejected the other's certificate. Port scanners and probes disconnect, send plaintext,
//! try old ciphers or show no certificate, so they count neither way.

use std::collections::{BTreeSet, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::time::Instant;

use crate::certificate::{Certificate, is_overdue};
use crate::reload::REFUSAL_REPORTED_FOR;

/// Handshakes are failing if [`FAILED_MIN`] of the last `RECENT_MAX` have failed.
const RECENT_MAX: usize = 20;
const FAILED_MIN: usize = 18;

/// The certificate of a caller. Those that expire first are the smallest.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct CallerCertificate {
    /// Seconds since 1970.
    pub ends: i64,
    begins: i64,
    pub common_name: String,
}

/// The state of the callers at one moment.
#[derive(Debug, Default)]
pub struct CallersReport {
    /// Of the certificates of open connections that are in the last quarter of their lifetime, the one that expires first.
    pub first_overdue: Option<Arc<CallerCertificate>>,
    /// Whether nearly all recent handshakes have failed.
    pub is_failing: bool,
    /// Handshakes since the start.
    pub accepted: u64,
    pub failed: u64,
}

/// Call [`Self::report`] regularly: it forgets the certificates of closed connections.
#[derive(Default)]
pub struct Callers(Mutex<CallersState>);

#[derive(Default)]
struct CallersState {
    /// Each certificate once. Every open connection holds another reference to its own.
    certificates: BTreeSet<Arc<CallerCertificate>>,
    /// For each of the last handshakes, when it failed; `None`: it was accepted.
    recent: VecDeque<Option<Instant>>,
    accepted: u64,
    failed: u64,
}

impl Callers {
    /// `now` is in seconds since 1970.
    pub fn report(&self, now: i64) -> CallersReport {
        let mut state = self.lock();
        state.certificates.retain(|certificate| Arc::strong_count(certificate) > 1);
        let failures = state.recent.iter().flatten().filter(|at| at.elapsed() < REFUSAL_REPORTED_FOR);
        CallersReport {
            first_overdue: state.certificates.iter().find(|it| is_overdue(&(it.begins..it.ends), now)).cloned(),
            is_failing: failures.count() >= FAILED_MIN,
            accepted: state.accepted,
            failed: state.failed,
        }
    }

    pub(crate) fn count(&self, has_failed: bool) {
        let mut state = self.lock();
        *(if has_failed { &mut state.failed } else { &mut state.accepted }) += 1;
        state.recent.truncate(RECENT_MAX - 1);
        state.recent.push_front(has_failed.then(Instant::now));
    }

    /// Includes a certificate in reports until the result is dropped.
    pub(crate) fn track(&self, Certificate { ends, begins, common_name, .. }: Certificate) -> Arc<CallerCertificate> {
        let new = Arc::new(CallerCertificate { ends, begins, common_name: common_name.unwrap_or_default() });
        let mut state = self.lock();
        let shared = state.certificates.get(&new).cloned().unwrap_or(new);
        state.certificates.insert(Arc::clone(&shared));
        shared
    }

    fn lock(&self) -> MutexGuard<'_, CallersState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_overdue_certificate_is_reported_while_a_connection_has_it() {
        let callers = Callers::default();
        let connect = |name: &str, begins, ends| {
            let common_name = Some(name.to_owned());
            callers.track(Certificate { common_name, hosts: Vec::new(), issuer: String::new(), begins, ends })
        };
        let first = |now| callers.report(now).first_overdue.map(|it| it.common_name.clone());
        let (shop, again) = (connect("shop", 0, 1_000), connect("shop", 0, 1_000));
        let others = [connect("mail", 0, 1_100), connect("short-lived", 899, 910)];
        assert_eq!(callers.lock().certificates.len(), 3);
        assert_eq!([first(749), first(900)], [None, Some("shop".to_owned())]);
        drop(shop);
        assert_eq!(first(900).as_deref(), Some("shop"));
        drop(again);
        assert_eq!(first(900).as_deref(), Some("mail"));
        drop(others);
        assert_eq!((first(900), callers.lock().certificates.len()), (None, 0));
    }

    #[tokio::test(start_paused = true)]
    async fn handshakes_are_failing_while_nearly_all_recent_ones_fail() {
        let callers = Callers::default();
        let is_failing_after = |count, has_failed| {
            (0..count).for_each(|_| callers.count(has_failed));
            callers.report(0).is_failing
        };
        assert_eq!([is_failing_after(17, true), is_failing_after(1, true)], [false, true]);
        assert_eq!([is_failing_after(2, false), is_failing_after(1, false)], [true, false]);
        assert!(is_failing_after(100, true));
        tokio::time::advance(REFUSAL_REPORTED_FOR).await;
        assert!(!is_failing_after(1, true));
        assert_eq!((callers.report(0).accepted, callers.report(0).failed), (3, 119));
    }
}
