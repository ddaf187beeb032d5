//! Lists and changes quotas and request limits.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use braid_control::pb::QuotaListResponse;
use braid_control::pb::placement_command::Op;
use braid_proto::id::Term;
use braid_proto::pb::{Quota, RequestLimit, Tenants};
use bytes::Bytes;

use crate::context::event_log::admin_changes;
use crate::context::{AdminFailure, PlacementContext, not_committed};
use crate::quotas::{quota_monitor, settings};
use crate::state::PlacementState;

/// The response without its header.
pub fn list(context: &PlacementContext, term: Term) -> QuotaListResponse {
    let mut leader_cache = context.leader_cache(term);
    quota_monitor::update(context, &mut leader_cache);
    let (quotas, has_auto_compaction) =
        (quota_monitor::with_ids(context, &leader_cache), context.setup.has_auto_compaction);
    let request_limits = context.replica.read(request_limits);
    QuotaListResponse { quotas, has_auto_compaction, request_limits, ..QuotaListResponse::default() }
}

/// Sets and removes quotas, their names and request limits: all of these `changes`, or none.
pub async fn set(
    context: &PlacementContext,
    term: Term,
    changes: &BTreeMap<String, String>,
) -> Result<(), AdminFailure> {
    let turn = context.lock_changes().await?;
    let entry = context.replica.read(|state| settings::entry(state, changes))?;
    context.commit_locked(turn, term, Op::SetQuotas(entry.clone())).await.map_err(not_committed)?;
    admin_changes::quotas_set(&context.event_log, term, &entry);
    Ok(())
}

/// Identifies the prefixes and ids of all quotas, and the request limits.
pub fn tenants_version(state: &PlacementState) -> u64 {
    let mut hasher = DefaultHasher::new();
    // All hashed ids change together, so one stands for them.
    (state.quota_id(b""), state.quota_names(), state.request_limits()).hash(&mut hasher);
    state.quotas().keys().for_each(|prefix| prefix.hash(&mut hasher));
    hasher.finish()
}

/// The lists for a proxy that has the version `known`; `None` if that is the current one.
pub fn tenants(state: &PlacementState, known: u64) -> Option<Tenants> {
    let version = tenants_version(state);
    let quota = |prefix: &Bytes| Quota { prefix: prefix.clone(), id: state.quota_id(prefix), ..Quota::default() };
    (version != known).then(|| Tenants {
        version,
        quotas: state.quotas().keys().map(quota).collect(),
        limits: request_limits(state),
    })
}

fn request_limits(state: &PlacementState) -> Vec<RequestLimit> {
    let listed = |(user, requests): (&String, &u32)| {
        let inactive = match state.users().user(user) {
            _ if !state.users().is_enabled() => "authentication is off",
            None => "no such user",
            Some(_) => "",
        };
        RequestLimit { user: user.clone(), requests: *requests, inactive: inactive.to_owned() }
    };
    state.request_limits().iter().map(listed).collect()
}
