//! What schedulers learn about stores: which are up, what they should hold, and which ones replace others.
//!
//! If an unresponsive store responds again, it keeps the replicas that regions still have there: operators that were started because of its
//! silence are cancelled. Operators that would bring a replica to an unresponsive store are cancelled if another store has its name.

use braid_planner::failure_domains::Labels;
use braid_planner::replaced_stores::{NamedStore, ReplacedStores};
use braid_planner::{Operator, PlanOrigin, SchedulerKind, StoreRemovalState, StoreView};
use braid_proto::id::{RegionId, StoreId};
use tokio::time::Instant;

use super::{OperatorDispatcher, machines};
use crate::context::member_list;
use crate::state::{PlacementState, StoreRecord};
use crate::stores::liveness::LivenessTracker;

impl OperatorDispatcher {
    /// Updates stores from the replicated state, and which ones are up.
    pub(super) fn sync_stores(&mut self, state: &PlacementState, liveness: &LivenessTracker) {
        let now = Instant::now();
        self.sync_names(state, liveness, now);
        let emptied = member_list::stores_to_empty(state);
        let (machines, awaited) = machines::current(state, liveness, &self.settings.location_labels);
        self.machines = machines;
        state.stores().for_each(|record| {
            let shall_hold_nothing = emptied.contains(&StoreId(record.store.id));
            let labels = self.location_of(record);
            self.sync_store(record, labels, liveness, shall_hold_nothing, now);
            self.planner.map_mut().store_mut(StoreId(record.store.id)).awaits_upgrade_of = awaited;
        });
        self.planner.map_mut().weigh();
        self.planner.map_mut().set_thin_load(|id| liveness.stats(id));
    }

    /// A store's labels, with those that follow from its machine.
    pub fn location_of(&self, record: &StoreRecord) -> Labels {
        self.machines.locate(&record.store.peer_addr, record.labels())
    }

    fn sync_names(&mut self, state: &PlacementState, liveness: &LivenessTracker, now: Instant) {
        let there = state.stores().filter(|record| record.removed.is_none());
        let named = there.map(|record| {
            let id = StoreId(record.store.id);
            let (speaks, silent) = (liveness.is_heartbeating(id, now), !liveness.is_up(id, now));
            NamedStore {
                id,
                name: &record.name,
                is_heartbeating: speaks,
                unresponsive: silent,
                lived_ms: liveness.known_across_terms(id, now).as_millis() as u64,
            }
        });
        let found = ReplacedStores::among(named, self.settings.config.store_proven_ms_min);
        let known = &self.planner.config().replaced_stores;
        if found == *known {
            return;
        }
        let replaced: Vec<(StoreId, StoreId)> =
            found.replaced.iter().filter(|(old, _)| !known.replaced.contains_key(old)).map(|(a, b)| (*a, *b)).collect();
        self.configure(found);
        for (old, new) in replaced {
            tracing::info!(store = %old, by = %new, "replacing an unresponsive store immediately, because another store has the same name");
            let brings = |operator: &Operator| operator.remaining_steps().iter().any(|step| step.brings(old));
            self.end(&format!("{old} is unresponsive, and {new} has the same name"), brings);
        }
    }

    fn sync_store(
        &mut self,
        record: &StoreRecord,
        labels: Labels,
        liveness: &LivenessTracker,
        emptied: bool,
        now: Instant,
    ) {
        let (id, now_ms) = (StoreId(record.store.id), self.now_ms());
        let known = self.planner.map().store(id);
        let same = known.is_some_and(|known| known.labels == labels && known.weight == record.weight);
        let was_up = known.is_some_and(StoreView::is_up);
        let map = self.planner.map_mut();
        if !same {
            map.put_store(id, labels, record.weight);
        }
        let (store, speaks, removed) = (map.store_mut(id), liveness.is_heartbeating(id, now), record.removed.is_some());
        store.name.clone_from(&record.name);
        store.state = liveness.planner_state(id, removed, now, now_ms);
        store.unresponsive_ms = liveness.unresponsive_for(id, now).as_millis() as u64;
        store.pace = liveness.pace(id);
        store.is_warming_up = liveness.is_warming_up(id, now);
        store.is_unreachable = speaks && self.unreachable.contains_key(&id);
        store.evicts_leaders = record.evicts_leaders;
        // A removed store that comes back serves as long as regions depend on it, and is drained meanwhile.
        store.draining = if removed { speaks } else { emptied || record.drain.is_some() };
        store.removal = match (removed, emptied) {
            (true, _) => StoreRemovalState::Done,
            (false, true) => StoreRemovalState::Pending,
            (false, false) => StoreRemovalState::None,
        };
        if let Some(stats) = liveness.stats(id) {
            map.set_space(id, stats.capacity_bytes, stats.available_bytes);
            map.set_full(id, &stats);
        }
        if speaks && !was_up && !removed && !emptied && record.drain.is_none() {
            let repairs = |operator: &Operator| operator.plan.by == PlanOrigin::Scheduler(SchedulerKind::Repair);
            let demotes = |operator: &Operator| operator.remaining_steps().iter().any(|step| step.demotes(id));
            self.end(&format!("{id} is reachable again"), |operator| repairs(operator) && demotes(operator));
        }
    }

    /// Cancels the `unwanted` operators.
    pub(super) fn end(&mut self, why: &str, unwanted: impl Fn(&Operator) -> bool) {
        let ended = self.planner.operators().active().filter(|operator| unwanted(operator));
        let regions: Vec<RegionId> = ended.map(|operator| operator.plan.region).collect();
        for region in regions {
            self.cancel(region, why);
        }
    }
}
