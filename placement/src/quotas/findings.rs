//! Prefixes that are near or above their quotas. These are notices: the cluster serves all other tenants, and may be upgraded.

use braid_proto::byte_size::rounded;
use braid_proto::pb::Quota;
use braid_proto::pb::quota::State;
use braid_proto::quota::escape;

use crate::context::findings::{ClusterView, FindingSeverity, HealthFindings, Kind};

/// Prefixes that a notice names.
const NAMED_MAX: usize = 5;

pub fn check(cluster_view: &ClusterView<'_>, found: &mut HealthFindings) {
    for (state, kind, what) in [
        (State::Blocked, Kind::QuotaExceeded, "are rejected"),
        (State::NearlyFull, Kind::QuotaNearlyFull, "will soon be rejected"),
    ] {
        let quotas = cluster_view.leader_cache.quotas.quotas().iter().filter(|quota| quota.state() == state);
        let mut named: Vec<String> = quotas.clone().take(NAMED_MAX).map(describe).collect();
        named.extend(quotas.count().checked_sub(NAMED_MAX).filter(|more| *more > 0).map(|more| format!("{more} more")));
        if !named.is_empty() {
            let text = format!(
                "puts {what} by the quota of {}: delete keys and compact, or raise it with `braid admin quota set`",
                named.join(", ")
            );
            found.add(kind, FindingSeverity::Notice, text);
        }
    }
}

fn describe(quota: &Quota) -> String {
    format!("\"{}\" ({} of {})", escape(&quota.prefix), rounded(quota.used_bytes), rounded(quota.limit_bytes))
}
