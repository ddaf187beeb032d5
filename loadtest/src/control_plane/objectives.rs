//! Kubernetes' objectives for the latency of its API, applied to its store.

use std::time::Duration;

use serde::Serialize;

use super::stats::ApiStats;

/// For a call with a single object, at p99.
const CALL: Duration = Duration::from_secs(1);
/// For a list, at p99.
const LIST: Duration = Duration::from_secs(30);
/// For every event, from the end of a failover.
const EVENT: Duration = Duration::from_secs(1);

/// One objective.
#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
pub struct Objective {
    /// What was measured.
    pub seconds: f64,
    /// What it has to stay below.
    pub limit_seconds: f64,
    /// Whether it did.
    pub met: bool,
}

impl Objective {
    fn new(measured: Duration, limit: Duration) -> Self {
        Self { seconds: measured.as_secs_f64(), limit_seconds: limit.as_secs_f64(), met: measured < limit }
    }
}

/// All objectives. One is absent if nothing happened that it is about.
#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
pub struct Objectives {
    /// p99 of the slowest kind of call for a single object.
    pub call: Option<Objective>,
    /// p99 of whole lists.
    pub list: Option<Objective>,
    /// By how much the latest event took longer than the longest write. For clients, a failover lasts as long as that write.
    pub event: Option<Objective>,
}

impl Objectives {
    /// For the parts of a run together. Events are compared with the writes of their own part.
    pub fn of(parts: &[&ApiStats]) -> Self {
        let mut all = ApiStats::default();
        parts.iter().for_each(|part| all.merge(part));
        let call = all.calls().filter(|kind| kind.count() > 0).map(|kind| kind.quantile(0.99)).max();
        let list = (all.lists().count() > 0).then(|| all.lists().quantile(0.99));
        let with_events = parts.iter().filter(|part| part.events.count() > 0);
        let event = with_events.map(|part| part.events.quantile(1.0).saturating_sub(part.longest_write)).max();
        Self {
            call: call.map(|time| Objective::new(time, CALL)),
            list: list.map(|time| Objective::new(time, LIST)),
            event: event.map(|time| Objective::new(time, EVENT)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::stats::{ApiRequestKind, ApiStatsRecorder};
    use super::*;

    fn tally(write_millis: u64, event_millis: u64) -> ApiStats {
        let (records, write) = (ApiStatsRecorder::default(), Duration::from_millis(write_millis));
        records.add_write(ApiRequestKind::LeaseRenewal, write, write);
        records.add(ApiRequestKind::Compaction, Duration::from_secs(9));
        records.add_event(Duration::from_millis(event_millis));
        records.take()
    }

    #[test]
    fn a_failover_excuses_only_the_events_of_its_own_time() {
        let met = |parts: &[&ApiStats]| {
            let Objectives { call, list, event } = Objectives::of(parts);
            [call, list, event].map(|objective| objective.map(|objective| objective.met))
        };
        let (calm, failover, late) = (tally(5, 20), tally(2_000, 2_500), tally(5, 1_500));
        assert_eq!(met(&[&calm]), [Some(true), None, Some(true)]);
        assert_eq!(met(&[&calm, &failover]), [Some(false), None, Some(true)]);
        assert_eq!(met(&[&failover, &late]), [Some(false), None, Some(false)]);
    }
}
