//! How long other stores have been unresponsive, according to placement's leader. This is kept for the next leader, which starts without
//! that knowledge.

use braid_proto::pb::{StoreTime, StoreTimes};
use tokio::time::Instant;

/// What the leader has said last, and when it came.
#[derive(Default)]
pub struct StoreDowntimes(Option<(Instant, StoreTimes)>);

impl StoreDowntimes {
    /// Takes what a leader says. If a new leader says nothing yet, the previous leader's word is kept.
    pub fn update(&mut self, word: Option<StoreTimes>, now: Instant) {
        self.0 = word.map(|word| (now, word)).or(self.0.take());
    }

    /// The same, with its age, which is also added to all times: placement of every version takes it off the silences again.
    pub fn report(&self, now: Instant) -> Option<StoreTimes> {
        let (came, word) = self.0.as_ref()?;
        let passed = now.saturating_duration_since(*came).as_millis() as u64;
        // 0 has a meaning of its own, and stays 0.
        let later = |ms: u64| if ms == 0 { 0 } else { ms + passed };
        let store = |store: &StoreTime| StoreTime {
            store_id: store.store_id,
            silent_ms: later(store.silent_ms),
            lived_ms: later(store.lived_ms),
        };
        let stores = word.stores.iter().map(store).collect();
        Some(StoreTimes { said_ms: word.said_ms + passed, stores })
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_word_grows_older_until_there_is_a_newer_one() {
        let (begun, mut times) = (Instant::now(), StoreDowntimes::default());
        let at = |seconds| begun + Duration::from_secs(seconds);
        let word = |said_ms, silent_ms, lived_ms| {
            let stores = vec![StoreTime { store_id: 3, silent_ms, lived_ms }];
            Some(StoreTimes { said_ms, stores })
        };
        assert_eq!(times.report(at(1)), None);
        times.update(word(0, 5_000, 0), at(1));
        times.update(None, at(2));
        assert_eq!(times.report(at(11)), word(10_000, 15_000, 0));
        times.update(word(0, 0, 700), at(12));
        assert_eq!(times.report(at(13)), word(1_000, 0, 1_700));
    }
}
