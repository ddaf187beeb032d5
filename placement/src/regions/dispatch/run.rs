//! What runs while a member leads: the schedulers every second, the orders of their operators, and the removal of stores that are no longer
//! needed.

use std::time::Duration;

use braid_control::pb::RemoveStore;
use braid_control::pb::placement_command::Op;
use braid_proto::id::{StoreId, Term};
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use tokio::time::{Instant, Interval, MissedTickBehavior};

use super::metrics::SchedulingMetrics;
use super::send::send;
use super::{handover_notes, id_pool, reachability};
use crate::context::PlacementContext;
use crate::quotas::quota_monitor::QuotaMonitor;
use crate::state::PlacementState;
use crate::stores::liveness::DISCONNECTED;
use crate::stores::room;

/// How many orders are sent at once: each is one call that waits for a store.
const ORDERS_MAX: usize = 64;

/// Runs the schedulers for as long as it is polled.
pub async fn run(context: &PlacementContext, term: Term) {
    tokio::join!(run_checks(context, term), send_orders(context, term), reachability::run(context, term));
}

async fn run_checks(context: &PlacementContext, term: Term) {
    let mut metrics = SchedulingMetrics::new();
    let mut quotas = QuotaMonitor::default();
    let mut ticks = tokio::time::interval(context.setup.tick);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        // Nothing moves before the cluster has its regions.
        if context.replica.read(PlacementState::regions_started)
            && let Err(error) = id_pool::refill(context, term).await
        {
            tracing::debug!(%error, "failed to allocate peer and region ids");
        }
        let began = Instant::now();
        let dispensable = schedule(context, term, &mut metrics);
        quotas.tick(context, term);
        leave_time(&mut ticks, began.elapsed());
        if let Some(dispensable) = dispensable {
            remove(context, term, dispensable).await;
        }
        if let Err(error) = handover_notes::save(context, term).await {
            tracing::debug!(%error, "failed to persist scheduler state for the next leader");
        }
        super::leader_transfer::check(context, term);
        context.work.notify_one();
        // An operator may have ended just because of the time. Wakes the tasks that are waiting for that.
        context.report_arrived.notify_waiters();
    }
}

/// Leaves three quarters of the thread's time to heartbeats. Otherwise long runs would follow each other at once, all stores would seem
/// unresponsive, and that makes the runs longer.
fn leave_time(ticks: &mut Interval, took: Duration) {
    if took * 4 > ticks.period() {
        ticks.reset_after(DISCONNECTED.min(took * 3));
    }
}

/// Runs the schedulers once. Returns a store that can be removed.
fn schedule(context: &PlacementContext, term: Term, metrics: &mut SchedulingMetrics) -> Option<RemoveStore> {
    let mut guard = context.leader_cache(term);
    let leader_cache = &mut *guard;
    context.replica.read(|state| leader_cache.dispatch.sync(state, &leader_cache.liveness, &context.setup.defaults));
    let neighbour = super::leader_transfer::colocated_store(context, leader_cache.dispatch.planner.map());
    leader_cache.dispatch.planner.map_mut().set_colocated_with_leader(neighbour);
    leader_cache.dispatch.set_differences(&context.event_log.check().differences);
    leader_cache.dispatch.tick();
    leader_cache.heat.maybe_sample(leader_cache.dispatch.planner().map(), leader_cache.dispatch.now_ms());
    let now = Instant::now();
    metrics.set(&mut leader_cache.dispatch);
    context.replica.read(|state| metrics.set_backups(state));
    let room = leader_cache.room();
    leader_cache.data_size = room::as_size(&room);
    metrics.set_room(&room);
    leader_cache.dispatch.removable_store(&leader_cache.liveness, now)
}

async fn remove(context: &PlacementContext, term: Term, dispensable: RemoveStore) {
    let (id, why) = (StoreId(dispensable.store_id), dispensable.why.clone());
    match context.commit(term, Op::RemoveStore(dispensable)).await {
        Ok(_) => tracing::info!(store = %id, why, "store removed"),
        Err(error) => tracing::debug!(store = %id, %error, "failed to remove an obsolete store"),
    }
}

async fn send_orders(context: &PlacementContext, term: Term) {
    let mut under_way = FuturesUnordered::new();
    loop {
        while under_way.len() < ORDERS_MAX {
            let Some(order) = context.leader_cache(term).dispatch.next_order() else { break };
            under_way.push(send(context, term, order));
        }
        tokio::select! {
            // Continues with orders in progress before it sends new ones. Each iteration looks for new orders anyway.
            biased;
            Some(()) = under_way.next() => {}
            () = context.work.notified() => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_long_run_is_followed_by_time_for_heartbeats() {
        let (mut ticks, took) = (tokio::time::interval(Duration::from_millis(1)), Duration::from_millis(5));
        let ended = Instant::now();
        leave_time(&mut ticks, took);
        let due = ticks.tick().await;
        assert!(due >= ended + took * 3);
    }
}
