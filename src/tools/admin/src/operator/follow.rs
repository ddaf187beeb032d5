//! Follows an operator until it has ended.

use anyhow::{Result, anyhow};
use braid_control::pb::region_plan_request::Plan;
use braid_control::pb::{RegionListRequest, RegionState};
use braid_proto::id::{RegionId, StoreId};

use super::list;
use super::view::OperatorView;
use crate::args::types::OutputFormat;
use crate::connection::AdminSession;
use crate::follow::{TaskState, follow};

/// Consecutive responses in which a new placement leader may show neither the resumed operator nor its result.
const IDLE_POLLS_MAX: u32 = 60;

/// Waits for `operator`, which carries out `plan`, to end, and returns its final state.
pub async fn run(
    connection: &mut AdminSession,
    output: OutputFormat,
    operator: OperatorView,
    plan: &Plan,
    timeout: Option<u64>,
) -> Result<OperatorView> {
    let region = operator.region;
    let what = format!("{} on {}", operator.name(), RegionId(region));
    let mut idle_polls = 0;
    let ended = follow(connection, output, timeout, &what, async |connection: &mut AdminSession| {
        let list = list::run(connection, true, Some(region)).await?;
        let seen = list.operators.into_iter().find(|seen| seen.is_same_as(&operator));
        // Merges are not resumed.
        if seen.is_some() || matches!(plan, Plan::Merge(_)) {
            return Ok(task_state(seen));
        }
        let mut regions =
            connection.query(RegionListRequest { region_id: region, ..Default::default() }).await?.regions;
        Ok(resumed_state(&operator, plan, regions.pop().unwrap_or_default(), &mut idle_polls))
    });
    ended.await?.ok_or_else(|| {
        anyhow!(
            "the placement leader has changed and {} is not known to have finished; see `braid admin region show {}` for the region's state",
            operator.name(),
            RegionId(region)
        )
    })
}

/// `None`: placement no longer knows the operator.
fn task_state(seen: Option<OperatorView>) -> TaskState<Option<OperatorView>> {
    match seen {
        Some(operator) if operator.is_running() => {
            TaskState::Running { share: operator.share(), said: operator.progress(), has_estimate: false }
        }
        ended => TaskState::Ended(ended),
    }
}

/// The state of `operator` under a new placement leader, which resumes it with another id and other steps.
fn resumed_state(
    operator: &OperatorView,
    plan: &Plan,
    region: RegionState,
    idle_polls: &mut u32,
) -> TaskState<Option<OperatorView>> {
    if is_done(plan, &region) {
        let (state, steps_done) = ("done".to_owned(), operator.steps.len() as u32);
        return TaskState::Ended(Some(OperatorView { said: state.clone(), state, steps_done, ..operator.clone() }));
    }
    if let Some(resumed) = region.operator.filter(|resumed| resumed.by == operator.by) {
        *idle_polls = 0;
        return task_state(Some(resumed.into()));
    }
    *idle_polls += 1;
    if *idle_polls > IDLE_POLLS_MAX {
        return TaskState::Ended(None);
    }
    TaskState::Running {
        share: 0.0,
        said: "waiting for the new placement leader to resume the operator".to_owned(),
        has_estimate: false,
    }
}

/// Whether a region has a leader, and the peers that `plan` asks for.
fn is_done(plan: &Plan, state: &RegionState) -> bool {
    let Some(region) = state.report.as_ref().and_then(|report| report.region.as_ref()) else { return false };
    let votes = |store| region.peer_on(StoreId(store)).is_some_and(|peer| !peer.learner);
    let is_gone = |store| region.peer_on(StoreId(store)).is_none();
    state.leader_store != 0
        && match plan {
            Plan::AddPeer(plan) => votes(plan.store_id),
            Plan::RemovePeer(plan) => is_gone(plan.store_id),
            Plan::MovePeer(plan) => votes(plan.to_store) && is_gone(plan.from_store),
            Plan::Merge(_) => false,
        }
}

#[cfg(test)]
mod tests {
    use braid_control::pb::{MovePeer, OperatorState};
    use braid_proto::pb::{Peer, Region, RegionReport};

    use super::*;
    use crate::operator::view::tests::operator;

    #[test]
    fn a_move_is_followed_through_a_placement_leader_change() {
        let (begun, mut idle_polls) = (operator("running", ""), 0);
        let plan = Plan::MovePeer(MovePeer { region_id: 5, from_store: 3, to_store: 4 });
        let mut poll = |peers: &[Peer], operator: Option<OperatorState>| {
            let region = Some(Region { peers: peers.to_vec(), ..Default::default() });
            let report = Some(RegionReport { region, ..Default::default() });
            resumed_state(&begun, &plan, RegionState { report, leader_store: 1, operator }, &mut idle_polls)
        };
        let copying = [Peer::voter(13, 3), Peer::learner(14, 4)];
        let resumed = OperatorState { by: begun.by.clone(), state: "running".to_owned(), ..Default::default() };
        for _ in 0..2 {
            assert!(matches!(poll(&copying, Some(resumed.clone())), TaskState::Running { .. }));
            assert!((0..IDLE_POLLS_MAX).all(|_| matches!(poll(&copying, None), TaskState::Running { .. })));
        }
        assert!(matches!(poll(&copying, None), TaskState::Ended(None)));
        assert!(matches!(poll(&[Peer::voter(14, 4)], None), TaskState::Ended(Some(end)) if end.verdict().is_ok()));
    }

    #[test]
    fn it_is_followed_while_it_runs() {
        assert!(matches!(task_state(Some(operator("running", ""))), TaskState::Running { share: 0.5, .. }));
        assert!(matches!(task_state(Some(operator("failed", "failed: x"))), TaskState::Ended(Some(_))));
        assert!(matches!(task_state(None), TaskState::Ended(None)));
    }
}
