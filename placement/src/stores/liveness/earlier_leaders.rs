//! What earlier leaders knew about stores, as reported by the stores that they told. Pure.
//!
//! A leader starts without memory, and may lead for less time than an unresponsive store is waited for. So each leader tells every store
//! how long the unresponsive ones have been silent, and the stores report that to the next leader:
//!
//! 1. A new leader receives such reports for [`LISTENS`]. The newest one counts: an older one comes from a store that was cut off, and does
//!    not say which stores have responded since.
//! 2. During this time it sends no such information itself, and the stores keep what they have.
//! 3. What it has observed itself overrides any such report.

use std::collections::BTreeMap;
use std::time::Duration;

use braid_proto::id::StoreId;
use braid_proto::pb::{StoreTime, StoreTimes};
use tokio::time::Instant;

/// In this time a new leader hears from every store that is up, several times.
const LISTENS: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub struct EarlierLeaders {
    /// When the report arrived, and how old the information in it was.
    word: Option<(Instant, Duration)>,
    stores: BTreeMap<StoreId, InheritedLiveness>,
}

#[derive(Clone, Copy, Debug)]
struct InheritedLiveness {
    unresponsive: Duration,
    lived: Duration,
}

impl EarlierLeaders {
    /// Whether a leader that started at `since` still receives such reports.
    pub fn accepts_reports(since: Instant, now: Instant) -> bool {
        now.saturating_duration_since(since) <= LISTENS
    }

    /// Takes a report that a store has forwarded, if its information is newer than what is known.
    pub fn on_report(&mut self, word: &StoreTimes, now: Instant) {
        let age = Duration::from_millis(word.said_ms);
        if self.word.is_some_and(|(came, known)| known + now.saturating_duration_since(came) <= age) {
            return;
        }
        // The unresponsive store may have come back since the leader's word, so that time does not count.
        let history = |store: &StoreTime| {
            let StoreTime { store_id, silent_ms, lived_ms } = *store;
            let [silent, lived] = [silent_ms.saturating_sub(word.said_ms), lived_ms].map(Duration::from_millis);
            (StoreId(store_id), InheritedLiveness { unresponsive: silent, lived })
        };
        (self.word, self.stores) = (Some((now, age)), word.stores.iter().map(history).collect());
    }

    /// How long a store has been unresponsive, if it was unresponsive when an earlier leader last observed it.
    pub fn unresponsive_for(&self, store: StoreId, now: Instant) -> Option<Duration> {
        self.until(now, self.stores.get(&store)?.unresponsive)
    }

    /// How long ago the first contact with a store was, if an earlier leader has reported it.
    pub fn known_for(&self, store: StoreId, now: Instant) -> Option<Duration> {
        self.until(now, self.stores.get(&store)?.lived)
    }

    /// The value `reported`, plus the time since the report arrived.
    fn until(&self, now: Instant, reported: Duration) -> Option<Duration> {
        let (came, _) = self.word?;
        (!reported.is_zero()).then(|| reported + now.saturating_duration_since(came))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_silence_counts_up_to_the_last_leaders_word_and_from_this_ones_beginning() {
        let (now, silent) = (Instant::now(), StoreId(7));
        // There was no leader for an hour. Stores add that time.
        let mut before = EarlierLeaders::default();
        let time = StoreTime { store_id: silent.0, silent_ms: 3_620_000, lived_ms: 0 };
        before.on_report(&StoreTimes { said_ms: 3_600_000, stores: vec![time] }, now);
        assert_eq!(before.unresponsive_for(silent, now), Some(Duration::from_secs(20)));
        assert_eq!(before.unresponsive_for(silent, now + Duration::from_secs(5)), Some(Duration::from_secs(25)));
        assert_eq!(before.known_for(silent, now), None);
    }
}
