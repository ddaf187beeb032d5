//! `braid admin store evict-leaders`: starts or stops the eviction of a store's leaders, and can follow them.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use braid_control::admin::EVICT_LABEL;
use braid_control::pb::{SchedulerListRequest, SchedulerState, StoreSetRequest};
use braid_planner::SchedulerKind;

use super::list;
use super::view::StoreStateView;
use crate::args::WaitArgs;
use crate::args::types::OutputFormat;
use crate::connection::AdminSession;
use crate::follow::{TaskState, follow};
use crate::table::count;

/// If no leader has moved for this long, the scheduler has run since the eviction began, and stores have reported its transfers.
const STALLED_AFTER: Duration = Duration::from_secs(3);

/// Starts the eviction. With `wait`, returns once the store leads no region.
pub async fn begin(
    connection: &mut AdminSession,
    output: OutputFormat,
    store: &StoreStateView,
    wait: WaitArgs,
) -> Result<()> {
    let SchedulerState { name, paused, .. } = scheduler(connection).await?;
    ensure!(!paused, "no leader would move, because {name} is paused: run `braid admin scheduler resume {name}`");
    set_eviction(connection, store, true).await?;
    if !wait.wait {
        return Ok(());
    }
    let what = format!("the eviction of the leaders of {}", store.title());
    let mut last_change = (0, Instant::now());
    let ended = follow(connection, output, wait.timeout, &what, async |connection: &mut AdminSession| {
        let now = list::run(connection).await?.by_id(store.id)?.clone();
        let left = now.leading.max(if now.is_up() { now.leaders } else { 0 });
        if left == 0 && now.unknown.is_empty() {
            return Ok(TaskState::Ended(()));
        }
        let mut said = format!("{} left", count(left.into(), "leader"));
        if is_stalled(&mut last_change, left, Instant::now()) {
            said = format!("{said}; {}", if left == 0 { now.unknown } else { scheduler(connection).await?.said });
        }
        Ok(TaskState::Running {
            share: 1.0 - f64::from(left) / f64::from(store.leading.max(1)),
            said,
            has_estimate: false,
        })
    });
    ended.await
}

/// Whether the scheduler's status explains why `left` leaders remain. Until then, it may say that there is nothing to do.
fn is_stalled(last_change: &mut (u32, Instant), left: u32, now: Instant) -> bool {
    if left != last_change.0 {
        *last_change = (left, now);
    }
    now.duration_since(last_change.1) >= STALLED_AFTER
}

/// Lets the store lead again.
pub async fn stop(connection: &mut AdminSession, store: &StoreStateView) -> Result<()> {
    set_eviction(connection, store, false).await
}

async fn set_eviction(connection: &mut AdminSession, store: &StoreStateView, evicts: bool) -> Result<()> {
    let (value, verb) = if evicts { (EVICT_LABEL.1, "evict") } else { ("", "stop evicting") };
    // `Gate::Since0_8`: a server of 0.7.0 knows only this label.
    let labels = [(EVICT_LABEL.0.to_owned(), value.to_owned())].into();
    let request = StoreSetRequest { store_id: store.id, evict_leaders: Some(evicts), labels, ..Default::default() };
    connection.execute(request, format!("{verb} the leaders of {}", store.title())).await?;
    Ok(())
}

async fn scheduler(connection: &mut AdminSession) -> Result<SchedulerState> {
    let schedulers = connection.query(SchedulerListRequest {}).await?.schedulers;
    let found = schedulers.into_iter().find(|scheduler| scheduler.name == SchedulerKind::Zones.name());
    found.context("the placement leader does not list the scheduler that evicts leaders")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_scheduler_is_quoted_only_while_no_leader_moves() {
        let begun = Instant::now();
        let mut last_change = (0, begun);
        let polls = [(0, 6), (2, 6), (3, 6), (4, 5)];
        let stalled =
            polls.map(|(seconds, left)| is_stalled(&mut last_change, left, begun + Duration::from_secs(seconds)));
        assert_eq!(stalled, [false, false, true, false]);
    }
}
