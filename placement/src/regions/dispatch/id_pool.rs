//! A stock of ids for new peers and regions, allocated from the replicated counter in advance, many at a time.

use braid_proto::id::Term;

use crate::context::{CommitError, PlacementContext};
use crate::state::{IDS_MAX, PlacementState};

/// Ensures that there are enough ids for any operator.
///
/// # Errors
/// See [`PlacementContext::allocate`].
pub async fn refill(context: &PlacementContext, term: Term) -> Result<(), CommitError> {
    let (wanted, newest) = {
        let leader_cache = context.leader_cache(term);
        (leader_cache.dispatch.planner.ids_wanted(), leader_cache.map().newest_id())
    };
    if wanted == 0 {
        return Ok(());
    }
    let used = (newest + 1).saturating_sub(context.replica.read(PlacementState::next_id));
    if used > 0 {
        tracing::warn!(newest, used, "skipping ids already in use: the placement data is older than the regions");
    }
    let mut left = used + wanted;
    while left > 0 {
        let count = left.min(IDS_MAX);
        let first = context.allocate(term, count).await?;
        // The planner gives out none up to the newest one that is in use.
        context.leader_cache(term).dispatch.planner.feed_ids(first, count);
        left -= count;
    }
    Ok(())
}
