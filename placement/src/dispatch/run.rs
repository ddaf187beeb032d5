//! What runs while a member leads: the schedulers every second, the orders of their operators, and the removal of stores that are no longer
//! needed.

use std::time::Duration;

use braid_proto::id::{StoreId, Term};
use braid_proto::pb::RemoveStore;
use braid_proto::pb::placement_command::Op;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use tokio::time::{Instant, Interval, MissedTickBehavior};

use super::meters::Meters;
use super::send::send;
use super::{notes, spare_ids};
use crate::leader::Shared;
use crate::presence::DISCONNECTED;
use crate::state::State;

/// How many orders are sent at once: each is one call that waits for a store.
const ORDERS_MAX: usize = 64;

/// Runs the schedulers for as long as it is polled.
pub async fn run(shared: &Shared, term: Term) {
    tokio::join!(run_checks(shared, term), give(shared, term));
}

async fn run_checks(shared: &Shared, term: Term) {
    let meters = Meters::new();
    let mut ticks = tokio::time::interval(shared.setup.tick);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        // Nothing moves before the cluster has its regions.
        if shared.replica.read(State::regions_started)
            && let Err(error) = spare_ids::refill(shared, term).await
        {
            tracing::debug!(%error, "failed to allocate peer and region ids");
        }
        let began = Instant::now();
        let dispensable = schedule(shared, term, &meters);
        leave_time(&mut ticks, began.elapsed());
        if let Some(dispensable) = dispensable {
            remove(shared, term, dispensable).await;
        }
        if let Err(error) = notes::save(shared, term).await {
            tracing::debug!(%error, "failed to persist scheduler state for the next leader");
        }
        super::hand_over::check(shared, term);
        shared.work.notify_one();
        // An operator may have ended just because of the time. Wakes the tasks that are waiting for that.
        shared.news.notify_waiters();
    }
}

/// Leaves three quarters of the thread's time to heartbeats. Otherwise long runs would follow each other at once, all stores would seem
/// silent, and that makes the runs longer.
fn leave_time(ticks: &mut Interval, took: Duration) {
    if took * 4 > ticks.period() {
        ticks.reset_after(DISCONNECTED.min(took * 3));
    }
}

/// Runs the schedulers once. Returns a store that can be removed.
fn schedule(shared: &Shared, term: Term, meters: &Meters) -> Option<RemoveStore> {
    let mut guard = shared.memory(term);
    let memory = &mut *guard;
    shared.replica.read(|state| memory.dispatch.sync(state, &memory.presence, &shared.setup.defaults));
    let neighbour = super::hand_over::neighbour(shared, memory.dispatch.planner.map());
    memory.dispatch.planner.map_mut().set_colocated_with_leader(neighbour);
    memory.dispatch.tick();
    memory.heat.maybe_sample(memory.dispatch.planner().map(), memory.dispatch.now_ms());
    let now = Instant::now();
    meters.set(&mut memory.dispatch, &memory.presence.backups, now);
    memory.dispatch.dispensable(&memory.presence, now)
}

async fn remove(shared: &Shared, term: Term, dispensable: RemoveStore) {
    let (id, why) = (StoreId(dispensable.store_id), dispensable.why.clone());
    match shared.commit(term, Op::RemoveStore(dispensable)).await {
        Ok(_) => tracing::info!(store = %id, why, "store removed"),
        Err(error) => tracing::debug!(store = %id, %error, "failed to remove an obsolete store"),
    }
}

async fn give(shared: &Shared, term: Term) {
    let mut under_way = FuturesUnordered::new();
    loop {
        while under_way.len() < ORDERS_MAX {
            let Some(order) = shared.memory(term).dispatch.next_order() else { break };
            under_way.push(send(shared, term, order));
        }
        tokio::select! {
            // Continues with orders in progress before it sends new ones. Each iteration looks for new orders anyway.
            biased;
            Some(()) = under_way.next() => {}
            () = shared.work.notified() => {}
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
