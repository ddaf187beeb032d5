//! Takes the leaders off stores that should have none, the busiest regions first. No data moves for that.
//!
//! | Scheduler | Stores |
//! |---|---|
//! | `evict-slow-store` | Those that are much slower than the others (`slow`) |
//! | `evict-full-store` | Those that are full. A full leader rejects puts, while a region can do without one full follower |
//! | `place-leaders` | Those on which an administrator wants no leaders (`schedulers::leader_zones`) |
//!
//! A store reports that it is full shortly before it rejects puts, and for a while after it has space again; `schedulers::low_space` moves
//! its replicas. If no other voter is in a better place, the leader stays. A drain begins in the same way.

use std::cmp::Reverse;

use braid_proto::text::counted;

use crate::map::{RegionView, StoreView};
use crate::plan::OperatorPlan;
use crate::scheduler::{PlanCollector, SchedulerKind, SchedulerPass, SchedulerProposal};
use crate::select_store;

/// Stores checked in one pass.
const SOURCES_MAX: usize = 16;

pub(crate) fn propose(pass: &SchedulerPass) -> SchedulerProposal {
    let (why, idle): (fn(&StoreView) -> Option<String>, _) = match pass.kind {
        SchedulerKind::Slow => {
            (|store| Some(format!("is slow: {}", store.slow?.figure())), "no store is much slower than the others")
        }
        SchedulerKind::Full => (|store| store.full.then(|| "is full".to_owned()), "no store is full"),
        _ => (
            |store| {
                Some(store.leader_exclusion.filter(|_| store.is_up() && !store.leaders.is_empty())?.text().to_owned())
            },
            "no leader has to move for leader-zones or `braid admin store evict-leaders`",
        ),
    };
    let stores: Vec<(&StoreView, String)> = pass.map.stores().filter_map(|store| Some((store, why(store)?))).collect();
    if stores.is_empty() {
        return SchedulerProposal::nothing(idle);
    }
    let mut found = PlanCollector::default();
    let (later, first) = stores.split_at(pass.seed() as usize % stores.len());
    for (store, why) in first.iter().chain(later).filter(|(store, _)| !store.leaders.is_empty()).take(SOURCES_MAX) {
        // One at a time, so that the next choice takes this transfer into account.
        if leaders(pass, store, &format!("{} {why}", store.title()), 1, &mut found) {
            break;
        }
    }
    let proposal = found.proposal("region", || {
        let texts = stores.iter().map(|(store, why)| match store.leaders.len() {
            0 => format!("{} {why}", store.title()),
            led => {
                let led = counted(led, "region", "regions");
                format!(
                    "{} {why}, but still leads {led} that cannot be transferred to a better store now",
                    store.title()
                )
            }
        });
        select_store::shortened(texts.collect())
    });
    SchedulerProposal { stays: pass.kind == SchedulerKind::Zones && !proposal.has_work(), ..proposal }
}

/// Plans transfers of the leaders on `store` to other voters that may lead. Returns whether that makes `enough` plans.
pub(crate) fn leaders(
    pass: &SchedulerPass,
    store: &StoreView,
    why: &str,
    enough: usize,
    found: &mut PlanCollector,
) -> bool {
    // An administrator's preference is worth no transfer to an equally bad place. It is waited for, while a fault may last.
    let is_preference = pass.kind == SchedulerKind::Zones;
    let led = pass.sample(&store.leaders).filter(|region| is_preference || pass.is_free(region));
    let mut led: Vec<&RegionView> = led.collect();
    led.sort_by_key(|region| Reverse(region.reported.load.ops));
    led.into_iter().any(|region| {
        let next = select_store::next_leader(pass.map, region, store.id).and_then(|id| pass.map.store(id));
        let Some(to) = next.filter(|to| !is_preference || to.leader_exclusion < store.leader_exclusion) else {
            return false;
        };
        let plan = || pass.ready(OperatorPlan::transfer(region, to.id), why.to_owned());
        found.push(pass.blocked_reason(region).map_or_else(plan, Err), enough)
    })
}
