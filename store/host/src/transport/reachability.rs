//! Whether the hosts of this process reach hosts of other processes, and hear from them. Hosts that share a region ask each other for
//! support several times a second, so silence means trouble.
//!
//! 1. A host wants to reach, and to hear, every host that it sends frames to. If it has sent nothing to a host for a while, that link does
//!    not matter.
//! 2. A host is reached while a call to it is open. A call that has only just started proves nothing: another host may listen at the
//!    address, and reject it a moment later.
//!
//! Times are milliseconds of a clock of this process, which starts at 1; 0 means never.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use braid_proto::pb::{Domain, RaftFrame};
use braid_world::world;
use parking_lot::RwLock;
use tokio::time::Instant;

use super::connection::RaftConnectionKey;

/// If nothing was to be sent to a host for this long, the link is not wanted any more.
const WANTED_MS: u64 = 3_000;
/// A call that has been open for this long has reached the right host.
const ESTABLISHED_MS: u64 = 1_000;

/// Another host that a host of this process wants to be in touch with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HostContact {
    pub host: u64,
    /// For how long the host has not been reached; zero: it is reached.
    pub not_reached: Duration,
    /// For how long nothing has been heard from it.
    pub not_heard: Duration,
}

/// All links of a process. Bounded by the number of hosts that its own hosts have sent to.
#[derive(Clone, Debug, Default)]
pub(super) struct HostLinks(Arc<RwLock<HashMap<RaftConnectionKey, Arc<HostLink>>>>);

/// The link between a host of this process and another one.
#[derive(Debug, Default)]
pub(super) struct HostLink {
    /// When something was last to be sent, and since when that happens without a long pause.
    wanted: AtomicU64,
    since: AtomicU64,
    /// Since when a call is open; 0: there is none.
    open_since: AtomicU64,
    /// When the last call ended that had been open for long enough.
    reached: AtomicU64,
    heard: AtomicU64,
}

impl HostLinks {
    pub(super) fn of(&self, key: RaftConnectionKey) -> Arc<HostLink> {
        if let Some(link) = self.0.read().get(&key) {
            return Arc::clone(link);
        }
        Arc::clone(self.0.write().entry(key).or_default())
    }

    /// Called when a frame has arrived. If nothing is sent to its sender, this is not recorded.
    pub(super) fn record_received(&self, frame: &RaftFrame) {
        let Ok(domain) = Domain::try_from(frame.domain) else { return };
        let key = RaftConnectionKey { domain, from: frame.to_host, to: frame.from_host };
        if let Some(link) = self.0.read().get(&key) {
            link.heard.store(now(), Ordering::Relaxed);
        }
    }

    /// All hosts that `host` wants to be in touch with, ordered by id.
    pub(super) fn contacts(&self, domain: Domain, host: u64) -> Vec<HostContact> {
        let (links, now) = (self.0.read(), now());
        let own = links.iter().filter(|(key, _)| (key.domain, key.from) == (domain, host));
        let mut contacts: Vec<HostContact> = own.filter_map(|(key, link)| link.contact(key.to, now)).collect();
        contacts.sort_unstable_by_key(|contact| contact.host);
        contacts
    }
}

impl HostLink {
    /// Called when something is to be sent.
    pub(super) fn record_send_attempt(&self) {
        self.record_send_attempt_at(now());
    }

    /// How long ago something was last to be sent.
    pub(super) fn idle_for(&self) -> Duration {
        Duration::from_millis(now().saturating_sub(self.wanted.load(Ordering::Relaxed)))
    }

    pub(super) fn begin(&self) {
        self.open_since.store(now(), Ordering::Relaxed);
    }

    /// Called when there is no open call any more. Returns whether it had reached the host.
    pub(super) fn end(&self) -> bool {
        self.end_at(now())
    }

    fn record_send_attempt_at(&self, now: u64) {
        let last = self.wanted.swap(now, Ordering::Relaxed);
        if last == 0 || now.saturating_sub(last) > WANTED_MS {
            self.since.store(now, Ordering::Relaxed);
        }
    }

    fn end_at(&self, now: u64) -> bool {
        let open_since = self.open_since.swap(0, Ordering::Relaxed);
        let has_reached = open_since != 0 && now.saturating_sub(open_since) >= ESTABLISHED_MS;
        if has_reached {
            self.reached.store(now, Ordering::Relaxed);
        }
        has_reached
    }

    fn contact(&self, host: u64, now: u64) -> Option<HostContact> {
        let wanted = self.wanted.load(Ordering::Relaxed);
        if wanted == 0 || now.saturating_sub(wanted) > WANTED_MS {
            return None;
        }
        let (since, open_since) = (self.since.load(Ordering::Relaxed), self.open_since.load(Ordering::Relaxed));
        let ago = |last: &AtomicU64| Duration::from_millis(now.saturating_sub(last.load(Ordering::Relaxed).max(since)));
        let reaches = open_since != 0 && now.saturating_sub(open_since) >= ESTABLISHED_MS;
        let not_reached = if reaches { Duration::ZERO } else { ago(&self.reached) };
        Some(HostContact { host, not_reached, not_heard: ago(&self.heard) })
    }
}

fn now() -> u64 {
    static BEGUN: LazyLock<Instant> = LazyLock::new(Instant::now);
    let elapsed = || BEGUN.elapsed().as_millis() as u64;
    world::clock().map_or_else(elapsed, |nanos| nanos / 1_000_000) + 1
}

#[cfg(test)]
mod tests {
    use super::*;

    /// For how many milliseconds the other host has not been reached, and not been heard.
    fn silence(link: &HostLink, now: u64) -> Option<(u128, u128)> {
        link.contact(2, now).map(|contact| (contact.not_reached.as_millis(), contact.not_heard.as_millis()))
    }

    #[test]
    fn silence_counts_from_when_somebody_was_wanted() {
        let link = HostLink::default();
        assert_eq!(silence(&link, 5_000), None, "the link is not wanted");
        for at in [10_000, 12_000, 15_000] {
            link.record_send_attempt_at(at);
        }
        assert_eq!(silence(&link, 16_000), Some((6_000, 6_000)));
        link.heard.store(15_500, Ordering::Relaxed);
        assert_eq!(silence(&link, 16_000), Some((6_000, 500)));
        assert_eq!(silence(&link, 19_000), None, "no region is shared any more");
        link.record_send_attempt_at(60_000);
        assert_eq!(silence(&link, 60_100), Some((100, 100)), "old events do not count");
    }

    #[test]
    fn only_a_call_that_stands_reaches_somebody() {
        let link = HostLink::default();
        link.record_send_attempt_at(1_000);
        for refused in [1_000, 1_500, 2_000] {
            link.open_since.store(refused, Ordering::Relaxed);
            link.end_at(refused + 20);
        }
        assert_eq!(silence(&link, 2_500), Some((1_500, 1_500)), "another host listens there");
        link.open_since.store(3_000, Ordering::Relaxed);
        link.record_send_attempt_at(3_500);
        assert_eq!(silence(&link, 3_900).map(|(reached, _)| reached), Some(2_900));
        assert_eq!(silence(&link, 4_000).map(|(reached, _)| reached), Some(0));
        link.end_at(6_000);
        link.end_at(6_100);
        link.record_send_attempt_at(6_400);
        assert_eq!(silence(&link, 6_500).map(|(reached, _)| reached), Some(500));
    }
}
