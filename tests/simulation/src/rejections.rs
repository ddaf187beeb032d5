//! Checks in every run that no call gets "too many requests" unless a resource was exhausted.
//!
//! What is exhausted comes from the simulation, not from the servers' measurements: a store of finite [speed](crate::store_capacity) that
//! has a backlog, or a CPU that the setup saturates.

use std::cell::Cell;
use std::time::Duration;

use braid_judges::Violation;
use metrics::Key;

use crate::computers;

/// For how long a server may act on a measurement: a store's report holds for a second, and a lane stays closed for another.
const GRACE: Duration = Duration::from_secs(2);
/// The limits whose error is "too many requests".
const BOUNDS: [&str; 4] = ["time", "time_at_store", "requests", "resting"];

thread_local! {
    static EXCUSED_UNTIL: Cell<Duration> = const { Cell::new(Duration::ZERO) };
    static FIRST_UNEXCUSED: Cell<Option<(Duration, &'static str)>> = const { Cell::new(None) };
}

/// A resource is exhausted from now on, for this `length` of time.
pub fn note_exhausted(length: Duration) {
    EXCUSED_UNTIL.set(EXCUSED_UNTIL.get().max(computers::elapsed() + length + GRACE));
}

/// A server increments the counter `key`.
pub fn on_counted(key: &Key) {
    if key.name() == "braid_clients_turned_away_total"
        && let Some(bound) = BOUNDS.into_iter().find(|bound| key.labels().any(|label| label.value() == *bound))
        && computers::elapsed() >= EXCUSED_UNTIL.get()
    {
        FIRST_UNEXCUSED.set(FIRST_UNEXCUSED.get().or(Some((computers::elapsed(), bound))));
    }
}

pub fn violation() -> Option<Violation> {
    FIRST_UNEXCUSED.take().map(|(at, bound)| Violation {
        property: "needless rejection",
        text: format!("at {at:?}, the limit `{bound}` rejected a call although no resource was exhausted"),
    })
}

#[cfg(test)]
mod tests {
    use braid_proto::limits_reached::too_many;
    use braid_proto::pb::ClientBound;

    use super::*;
    use crate::counters::CounterRecorder;

    #[test]
    fn rejection_is_a_violation_unless_a_resource_is_exhausted() {
        let is_violation = |bound| {
            metrics::with_local_recorder(&CounterRecorder::default(), || too_many(bound));
            violation().is_some()
        };
        let bounds = [ClientBound::Time, ClientBound::TimeAtStore, ClientBound::Requests, ClientBound::Resting];
        assert_eq!(bounds.map(is_violation), [true; 4]);
        note_exhausted(Duration::ZERO);
        assert_eq!(bounds.map(is_violation), [false; 4]);
    }
}
