//! Follows an operator until it has ended.

use anyhow::{Result, anyhow};
use braid_proto::id::RegionId;

use super::list;
use super::view::OperatorView;
use crate::args::types::Output;
use crate::connection::Connection;
use crate::follow::{TaskState, follow};

/// Waits for `operator` to end, and returns its final state.
pub async fn run(
    connection: &mut Connection,
    output: Output,
    operator: OperatorView,
    timeout: Option<u64>,
) -> Result<OperatorView> {
    let region = operator.region;
    let what = format!("{} on {}", operator.name(), RegionId(region));
    let ended = follow(connection, output, timeout, &what, async |connection: &mut Connection| {
        let list = list::run(connection, true, Some(region)).await?;
        Ok(task_state(list.operators.into_iter().find(|seen| seen.is_same_as(&operator))))
    });
    ended.await?.ok_or_else(|| {
        anyhow!(
            "the placement leader has changed and {} was lost with it; see `braid admin region show {}` for the region's state",
            operator.name(),
            RegionId(region)
        )
    })
}

/// `None`: placement no longer knows the operator.
fn task_state(seen: Option<OperatorView>) -> TaskState<Option<OperatorView>> {
    match seen {
        Some(operator) if operator.is_running() => {
            TaskState::Running { share: operator.share(), said: operator.progress() }
        }
        ended => TaskState::Ended(ended),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::operator::view::tests::operator;

    #[test]
    fn it_is_followed_while_it_runs() {
        assert!(matches!(task_state(Some(operator("running", ""))), TaskState::Running { share: 0.5, .. }));
        assert!(matches!(task_state(Some(operator("failed", "failed: x"))), TaskState::Ended(Some(_))));
        assert!(matches!(task_state(None), TaskState::Ended(None)));
    }
}
