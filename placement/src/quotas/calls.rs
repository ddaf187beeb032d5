//! Lists and changes the quotas.

use braid_control::pb::placement_command::Op;
use braid_control::pb::{QuotaLimit, QuotaListResponse, SetQuotas};
use braid_proto::id::Term;

use crate::context::event_log::admin_changes;
use crate::context::{AdminFailure, PlacementContext, not_committed};
use crate::quotas::{quota_monitor, settings};

/// The response without its header.
pub fn list(context: &PlacementContext, term: Term) -> QuotaListResponse {
    let mut leader_cache = context.leader_cache(term);
    quota_monitor::update(context, &mut leader_cache);
    let (quotas, has_auto_compaction) =
        (quota_monitor::with_ids(context, &leader_cache), context.setup.has_auto_compaction);
    QuotaListResponse { quotas, has_auto_compaction, ..QuotaListResponse::default() }
}

/// Sets and removes quotas: all of them, or none.
pub async fn set(context: &PlacementContext, term: Term, quotas: Vec<QuotaLimit>) -> Result<(), AdminFailure> {
    let turn = context.lock_changes().await?;
    context.replica.read(|state| settings::check(state.quotas(), &quotas))?;
    let op = Op::SetQuotas(SetQuotas { quotas: quotas.clone() });
    context.commit_locked(turn, term, op).await.map_err(not_committed)?;
    admin_changes::quotas_set(&context.event_log, term, &quotas);
    Ok(())
}
