//! `braid admin store evict-leaders`: sets or removes the label with which a store gives its leaders away, and can follow them.

use anyhow::{Context as _, Result, ensure};
use braid_planner::SchedulerKind;
use braid_planner::schedulers::leader_zones::EVICT_LABEL;
use braid_proto::pb::{SchedulerListRequest, SchedulerState, StoreSetRequest};

use super::list;
use super::view::StoreStateView;
use crate::args::WaitArgs;
use crate::args::types::OutputFormat;
use crate::connection::AdminSession;
use crate::follow::{TaskState, follow};
use crate::table::count;

/// Starts the eviction. With `wait`, returns once the store leads no region.
pub async fn begin(
    connection: &mut AdminSession,
    output: OutputFormat,
    store: &StoreStateView,
    wait: WaitArgs,
) -> Result<()> {
    let SchedulerState { name, paused, .. } = scheduler(connection).await?;
    ensure!(!paused, "no leader would move, because {name} is paused: run `braid admin scheduler resume {name}`");
    label(connection, store, EVICT_LABEL.1, "evict").await?;
    if !wait.wait {
        return Ok(());
    }
    let what = format!("the eviction of the leaders of {}", store.title());
    let ended = follow(connection, output, wait.timeout, &what, async |connection: &mut AdminSession| {
        let now = list::run(connection).await?.by_id(store.id)?.clone();
        let left = now.leading.max(if now.is_up() { now.leaders } else { 0 });
        if left == 0 && now.unknown.is_empty() {
            return Ok(TaskState::Ended(()));
        }
        let said = format!("{} left; {}", count(left.into(), "leader"), scheduler(connection).await?.said);
        Ok(TaskState::Running { share: 1.0 - f64::from(left) / f64::from(store.leading.max(1)), said })
    });
    ended.await
}

/// Lets the store lead again.
pub async fn stop(connection: &mut AdminSession, store: &StoreStateView) -> Result<()> {
    label(connection, store, "", "stop evicting").await
}

async fn label(connection: &mut AdminSession, store: &StoreStateView, value: &str, verb: &str) -> Result<()> {
    let labels = [(EVICT_LABEL.0.to_owned(), value.to_owned())].into();
    let request = StoreSetRequest { store_id: store.id, labels, ..Default::default() };
    connection.execute(request, format!("{verb} the leaders of {}", store.title())).await?;
    Ok(())
}

async fn scheduler(connection: &mut AdminSession) -> Result<SchedulerState> {
    let schedulers = connection.query(SchedulerListRequest {}).await?.schedulers;
    let found = schedulers.into_iter().find(|scheduler| scheduler.name == SchedulerKind::Zones.name());
    found.context("the placement leader runs a version that cannot evict leaders; upgrade it first")
}
