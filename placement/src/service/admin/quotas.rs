//! Lists the quotas. They are changed as settings ([`super::schedulers`]).

use std::collections::BTreeSet;

use braid_proto::id::{StoreId, Term};
use braid_proto::pb::QuotaListResponse;
use futures::future::join_all;
use tokio::time::Instant;

use crate::context::PlacementContext;
use crate::dispatch::quota_monitor;

/// The response without its header.
pub async fn list(context: &PlacementContext, term: Term) -> QuotaListResponse {
    let mut outdated = BTreeSet::new();
    let quotas = {
        let mut leader_cache = context.leader_cache(term);
        quota_monitor::update(context, &mut leader_cache);
        context.replica.read(|state| {
            let stores =
                state.present_stores().filter(|record| leader_cache.quotas.is_outdated(StoreId(record.store.id)));
            outdated.extend(stores.map(|record| record.name.clone()));
        });
        let proxies = leader_cache.liveness.proxies(Instant::now()).into_iter().filter(|proxy| !proxy.knows_quotas);
        outdated.extend(proxies.map(|proxy| proxy.member.name.clone()));
        leader_cache.quotas.quotas().to_vec()
    };
    let members = context.members();
    let statuses = join_all(members.iter().map(|member| context.fetch_member_status(member.id))).await;
    for (member, status) in members.iter().zip(statuses) {
        if status.is_ok_and(|status| !status.knows_quotas) {
            outdated.insert(member.name.clone());
        }
    }
    let (not_enforced_by, has_auto_compaction) = (outdated.into_iter().collect(), context.setup.has_auto_compaction);
    QuotaListResponse { header: None, quotas, not_enforced_by, has_auto_compaction }
}
