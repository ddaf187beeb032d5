//! How long elections and round trips may take, as set with `--heartbeat-interval` and `--election-timeout`.
//!
//! Both are settings of the process, made once before it starts. What waits for a new leader, or for a server that may be far away, has a
//! time limit that is right for the defaults, and extends it here: [`plus_elections`], [`plus_round_trips`]. No answer
//! depends on these settings (rule O8).

use std::sync::OnceLock;
use std::time::Duration;

/// The default of `--heartbeat-interval`, in etcd as well. Shorter ones are not used.
pub const HEARTBEAT: Duration = Duration::from_millis(100);
/// The default of `--election-timeout`, in etcd as well. Shorter ones are not used, because support between hosts lasts for most of this time.
pub const TIMEOUT: Duration = Duration::from_secs(1);

static OF_PROCESS: OnceLock<ElectionTiming> = OnceLock::new();

/// The two settings. Never below their defaults, and the timeout is at least five times the heartbeat interval.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ElectionTiming {
    heartbeat: Duration,
    timeout: Duration,
}

impl Default for ElectionTiming {
    fn default() -> Self {
        Self { heartbeat: HEARTBEAT, timeout: TIMEOUT }
    }
}

impl ElectionTiming {
    /// These settings, or the shortest ones that are possible if they are shorter.
    pub fn new(heartbeat: Duration, timeout: Duration) -> Self {
        let heartbeat = heartbeat.max(HEARTBEAT);
        Self { heartbeat, timeout: timeout.max(heartbeat * 5).max(TIMEOUT) }
    }

    /// Time between a leader's heartbeats: about as long as a round trip between servers.
    pub fn heartbeat(self) -> Duration {
        self.heartbeat
    }

    /// Time without a leader before others campaign.
    pub fn timeout(self) -> Duration {
        self.timeout
    }

    /// See [`plus_elections`]. An election may take two timeouts.
    pub fn plus_elections(self, usual: Duration) -> Duration {
        usual + 2 * (self.timeout - TIMEOUT)
    }

    /// See [`plus_round_trips`]. An answer may take three round trips, because a connection with TLS has to be made first.
    pub fn plus_round_trips(self, usual: Duration) -> Duration {
        usual + 3 * (self.heartbeat - HEARTBEAT)
    }
}

/// Makes the settings of this process. Only the first call counts.
pub fn set(elections: ElectionTiming) {
    OF_PROCESS.get_or_init(|| elections);
}

/// The settings of this process.
pub fn current() -> ElectionTiming {
    OF_PROCESS.get().copied().unwrap_or_default()
}

/// A time limit for something that has to outlast an election. `usual` is the limit with the default settings.
pub fn plus_elections(usual: Duration) -> Duration {
    current().plus_elections(usual)
}

/// A time limit for connecting to another server, or for its answer. `usual` is the limit with the default settings.
pub fn plus_round_trips(usual: Duration) -> Duration {
    current().plus_round_trips(usual)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn short_settings_are_the_defaults_and_change_no_limit() {
        for (heartbeat, timeout) in [(100, 1_000), (10, 50), (1, 999), (0, 0)] {
            let elections = ElectionTiming::new(MS * heartbeat, MS * timeout);
            assert_eq!(elections, ElectionTiming::default());
            assert_eq!((elections.plus_elections(MS * 7), elections.plus_round_trips(MS * 3)), (MS * 7, MS * 3));
        }
    }

    #[test]
    fn limits_grow_with_elections_and_distances() {
        let far = ElectionTiming::new(MS * 300, MS * 3_000);
        // A request to etcd may take 5 seconds and two election timeouts.
        assert_eq!(far.plus_elections(MS * 7_000), MS * 11_000);
        assert_eq!(far.plus_round_trips(MS * 1_000), MS * 1_600);
        assert_eq!(ElectionTiming::new(MS * 300, MS * 1_000).timeout(), MS * 1_500);
    }
}
