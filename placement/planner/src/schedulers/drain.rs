//! Drain: moves everything off a store. Leaders go first, so that clients notice one short interruption per region, then replicas.
//!
//! A replica does not move closer to the others while a better place may come back: a store that is unresponsive but not given up, or one
//! without space. The replica is safe where it is, so the drain waits.

use braid_proto::id::StoreId;
use braid_proto::text::counted;

use crate::map::StoreView;
use crate::plan::OperatorPlan;
use crate::scheduler::{PlanCollector, SchedulerPass, SchedulerProposal};
use crate::schedulers::balance_replicas::crowds;
use crate::schedulers::evict_leaders;
use crate::select_store;

pub(crate) fn propose(pass: &SchedulerPass) -> SchedulerProposal {
    let draining: Vec<&StoreView> = pass.map.stores().filter(|store| pass.config.is_drained(store)).collect();
    if draining.is_empty() {
        return SchedulerProposal::nothing("no store is being drained");
    }
    let mut found = PlanCollector::default();
    for store in &draining {
        // If no other voter can lead, the leader leaves together with the replica.
        let (why, enough) = (format!("{} is being drained of leaders", store.title()), pass.config.plans_per_round);
        if evict_leaders::leaders(pass, store, &why, enough, &mut found) || move_replicas(pass, store, &mut found) {
            break;
        }
    }
    found.proposal("region", || {
        let states = draining.iter().map(|store| match store.replicas.len() {
            0 => format!("{} is empty and can be removed", store.title()),
            left => {
                let left = counted(left, "replica", "replicas");
                format!("{} still holds {left}, and operators are in progress", store.title())
            }
        });
        states.collect::<Vec<_>>().join("; ")
    })
}

fn move_replicas(pass: &SchedulerPass, store: &StoreView, found: &mut PlanCollector) -> bool {
    for region in pass.sample(&store.replicas).filter(|region| region.goal.is_none()) {
        let (id, voters) = (region.id(), region.voter_stores());
        let evictable =
            region.leader_store() == store.id && select_store::next_leader(pass.map, region, store.id).is_some();
        let held = pass.blocked_reason(region).or_else(|| {
            // One thing after the other: repair goes first, then the leader.
            let surplus = !voters.contains(&store.id) || voters.len() > pass.config.replicas;
            surplus.then(|| format!("{id} has surplus peers, which the repair scheduler removes first"))
        });
        if let Some(why) = held {
            found.push(Err(why), pass.config.plans_per_round);
            continue;
        }
        if evictable {
            continue;
        }
        let staying: Vec<StoreId> = voters.iter().filter(|other| **other != store.id).copied().collect();
        let plan = select_store::target(pass.map, pass.config, region, &staying).and_then(|to| {
            if crowds(pass, region, store.id, to) {
                // While a copy is missing, a place that is full is not worth waiting for.
                let may_return = |other: &StoreView| {
                    (store.is_up() || (!other.is_fresh() && other.may_come_back()))
                        && !pass.config.should_replace_store(other, pass.now_ms)
                };
                select_store::check_place(pass.map, pass.config, region, &staying, to, may_return)?;
            }
            let plan = OperatorPlan::replace(region, store.id, to, None)
                .ok_or_else(|| format!("{id} is already on {}", pass.map.title(to)))?;
            pass.ready(plan, format!("{} is being drained", store.title()))
        });
        if found.push(plan, pass.config.plans_per_round) {
            return true;
        }
    }
    false
}
