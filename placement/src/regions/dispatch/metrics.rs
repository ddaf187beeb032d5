//! Metrics of placement's leader about regions, stores, space, moves, backups and the standby. Gauges are set to 0 when it stops leading.

use braid_control::pb::Room;
use braid_planner::{OperatorStats, PlanOrigin, SchedulerKind, StoreAvailability, StoreView};
use braid_world::world;
use metrics::{counter, gauge};

use super::OperatorDispatcher;
use crate::state::PlacementState;
use crate::state::backup_state::standby::{self, StandbyCondition, StandbyStatus};
use crate::state::backup_state::{expected, unfinished};

/// `replaced`: the store is unresponsive, and another one has its name.
const STORE_STATES: [&str; 5] = ["up", "disconnected", "down", "replaced", "removed"];
const REGION_STATES: [&str; 4] = ["known", "leaderless", "unwell", "replicas-off"];

/// Backups that [`expected::late`] names.
const LATE: &str = "braid_placement_backups_late";
/// The newest moment that any backup has, in seconds since 1970; 0 if none is known.
const NEWEST: &str = "braid_placement_last_backup_timestamp_seconds";
const KEYS: &str = "braid_placement_keys";

pub struct SchedulingMetrics {
    /// What limits the room, as last published. The recorder cannot delete a series, so it is set to 0 when the limit changes.
    limited_by: String,
}

impl SchedulingMetrics {
    pub fn new() -> Self {
        Self { limited_by: String::new() }
    }

    /// Updates the metrics. Must be called about once a second.
    pub fn set(&self, dispatch: &mut OperatorDispatcher) {
        let (map, operators) = (dispatch.planner.map(), dispatch.planner.operators());
        gauge!(KEYS).set(map.index().keys as f64);
        for (by, name) in wanting() {
            let count = operators.active().filter(|operator| operator.plan.by == by).count();
            gauge!("braid_placement_operators", "by" => name).set(count as f64);
        }
        let replaced = &dispatch.planner.config().replaced_stores.replaced;
        let name = |store: &StoreView| match replaced.contains_key(&store.id) {
            true => "replaced",
            false => name(&store.state),
        };
        for state in STORE_STATES {
            let count = map.stores().filter(|store| name(store) == state).count();
            gauge!("braid_placement_stores", "state" => state).set(count as f64);
        }
        // They differ during a surge.
        let (right, most) = (dispatch.settings.config.replicas, dispatch.planner.config().replicas);
        let off = map.index().by_voters.iter().filter(|(voters, _)| !(right..=most).contains(*voters));
        let off = off.map(|(_, set)| set.len()).sum::<usize>().saturating_sub(operators.with_extra_voters(map, most));
        // Until the leader is ready, the regions without a report may be fine.
        let unheard = dispatch.ready().ok().and_then(|()| map.gaps(|id| map.region(id).is_none()));
        let leaderless = map.leaderless().count() + unheard.map_or(0, |gaps| gaps.count);
        let counts = [map.region_count(), leaderless, map.under_replicated(right, dispatch.now_ms()), off];
        for (state, count) in REGION_STATES.into_iter().zip(counts) {
            gauge!("braid_placement_regions", "state" => state).set(count as f64);
        }
        let tally = operators.stats().clone();
        count(&dispatch.counted, &tally);
        dispatch.counted = tally;
    }

    /// Updates the metrics of the room for new data. All are 0 while it is unknown.
    pub fn set_room(&mut self, room: &Room) {
        gauge!("braid_placement_room_available_bytes").set(room.available_bytes as f64);
        gauge!("braid_placement_room_used_bytes").set(room.used_bytes as f64);
        gauge!("braid_placement_room_growth_bytes_per_second").set(room.growth_bytes_per_hour as f64 / 3_600.0);
        if self.limited_by != room.limited_by {
            let before = std::mem::replace(&mut self.limited_by, room.limited_by.clone());
            for (by, value) in [(before, 0.0), (room.limited_by.clone(), 1.0)] {
                if !by.is_empty() {
                    gauge!("braid_placement_room_limited", "by" => by).set(value);
                }
            }
        }
    }

    /// Updates the metrics of backups and the standby.
    pub fn set_backups(&self, state: &PlacementState) {
        let now_ms = world::unix_ms();
        gauge!(LATE).set(expected::late(state.holds(), now_ms).count() as f64);
        gauge!(NEWEST).set((expected::newest_ms(state.holds()).unwrap_or(0) / 1_000) as f64);
        set_standby(unfinished(state).and_then(|checkpoint| standby::status(checkpoint, now_ms)).as_ref());
    }
}

/// All are 0 unless this cluster is a standby.
fn set_standby(status: Option<&StandbyStatus>) {
    let current = status.map(|status| match status.lag {
        _ if status.condition == StandbyCondition::Differs => "differs",
        None => "loading",
        Some(_) => "following",
    });
    for state in ["loading", "following", "differs"] {
        gauge!("braid_placement_standby", "state" => state).set(f64::from(current == Some(state)));
    }
    let is_late = status.is_some_and(|status| status.condition != StandbyCondition::Following);
    gauge!("braid_placement_standby_late").set(f64::from(is_late));
    let (lag, standby) =
        (status.and_then(|status| status.lag), status.map(|status| status.standby).unwrap_or_default());
    gauge!("braid_placement_standby_lag_seconds").set(lag.unwrap_or_default().as_secs_f64());
    gauge!("braid_placement_standby_revision").set(standby.revision as f64);
    gauge!("braid_placement_standby_backup_timestamp_seconds").set(standby.backup_time as f64);
}

impl Drop for SchedulingMetrics {
    fn drop(&mut self) {
        set_standby(None);
        self.set_room(&Room::default());
        [LATE, NEWEST, KEYS].into_iter().for_each(|name| gauge!(name).set(0.0));
        wanting().for_each(|(_, name)| gauge!("braid_placement_operators", "by" => name).set(0.0));
        STORE_STATES.into_iter().for_each(|state| gauge!("braid_placement_stores", "state" => state).set(0.0));
        REGION_STATES.into_iter().for_each(|state| gauge!("braid_placement_regions", "state" => state).set(0.0));
    }
}

fn wanting() -> impl Iterator<Item = (PlanOrigin, &'static str)> {
    SchedulerKind::ALL
        .into_iter()
        .map(|kind| (PlanOrigin::Scheduler(kind), kind.name()))
        .chain([(PlanOrigin::Admin, "admin")])
}

fn name(state: &StoreAvailability) -> &'static str {
    match state {
        StoreAvailability::Up => "up",
        StoreAvailability::Disconnected { .. } => "disconnected",
        StoreAvailability::Down { .. } => "down",
        StoreAvailability::Removed => "removed",
    }
}

type Count = fn(&OperatorStats) -> u64;

/// Adds what has changed since the last call.
fn count(before: &OperatorStats, now: &OperatorStats) {
    for (by, name) in wanting() {
        for how in ["done", "failed", "cancelled", "replaced"] {
            let of = |tally: &OperatorStats| tally.ended.get(&(by, how)).copied().unwrap_or(0);
            if of(now) > of(before) {
                counter!("braid_placement_operators_ended_total", "by" => name, "end" => how)
                    .increment(of(now) - of(before));
            }
        }
    }
    let moves: [(&'static str, Count); 4] = [
        ("replica", |tally| tally.copies),
        ("leader", |tally| tally.transfers),
        ("split", |tally| tally.splits),
        ("merge", |tally| tally.merges),
    ];
    for (what, of) in moves {
        counter!("braid_placement_moves_total", "what" => what).increment(of(now) - of(before));
    }
    counter!("braid_placement_moved_bytes_total").increment(now.copied_bytes - before.copied_bytes);
}
