//! Prefixes that are near or above their quotas, and a user that needs a request limit. These are notices: the cluster serves all other
//! tenants, and may be upgraded.

use braid_auth::ROOT;
use braid_proto::byte_size::rounded;
use braid_proto::pb::quota::State;
use braid_proto::pb::{Quota, Suspect};
use braid_proto::quota::escape;

use crate::context::findings::{ClusterView, FindingSeverity, HealthFindings, Kind};

/// Prefixes that a notice names.
const NAMED_MAX: usize = 5;

pub fn check(cluster_view: &ClusterView<'_>, found: &mut HealthFindings) {
    check_space(cluster_view.leader_cache.quotas.quotas(), found);
    if let Some(heavy) = &cluster_view.recent.heavy_user {
        let limit = cluster_view.context.replica.read(|state| state.request_limits().get(&heavy.user).copied());
        found.add(Kind::HeavyUser, FindingSeverity::Notice, describe_user(heavy, limit));
    }
}

fn check_space(quotas: &[Quota], found: &mut HealthFindings) {
    let (rejected, delete) = ("are rejected", "delete keys and compact, or raise it");
    let raise =
        "most of that is history, which deleting keys does not free before the next compaction, so raise the quota";
    for (state, kind, what, is_history, advice) in [
        (State::Blocked, Kind::QuotaExceeded, rejected, Some(false), delete),
        (State::Blocked, Kind::QuotaExceeded, rejected, Some(true), raise),
        (State::NearlyFull, Kind::QuotaNearlyFull, "will soon be rejected", None, delete),
    ] {
        // A limit of 0 blocks a prefix on purpose.
        let has_mostly_history = |quota: &Quota| quota.limit_bytes > 0 && quota.history_bytes > quota.used_bytes / 2;
        let quotas = quotas
            .iter()
            .filter(|quota| quota.state() == state && is_history.is_none_or(|is| is == has_mostly_history(quota)));
        let mut named: Vec<String> = quotas.clone().take(NAMED_MAX).map(describe).collect();
        named.extend(quotas.count().checked_sub(NAMED_MAX).filter(|more| *more > 0).map(|more| format!("{more} more")));
        if !named.is_empty() {
            let text =
                format!("puts {what} by the quota of {}: {advice} with `braid admin quota set`", named.join(", "));
            found.add(kind, FindingSeverity::Notice, text);
        }
    }
}

fn describe(quota: &Quota) -> String {
    format!("\"{}\" ({} of {})", escape(&quota.prefix), rounded(quota.used_bytes), rounded(quota.limit_bytes))
}

/// `limit` is the one that the user has.
fn describe_user(Suspect { user, evidence, .. }: &Suspect, limit: Option<u32>) -> String {
    // People paste the command into a shell.
    let is_plain =
        !user.starts_with('-') && user.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.:@".contains(&byte));
    let command = format!("`braid admin limit set {} --requests 1`", if is_plain { user.as_str() } else { "USER" });
    let advice = match limit {
        _ if user == ROOT => "root cannot be limited, so give this client a user of its own".to_owned(),
        None => format!("limit it with {command}"),
        Some(1) => "it already has the lowest limit, so add cores or servers if this lasts".to_owned(),
        Some(limit) => format!("lower its limit of {limit} requests with {command}"),
    };
    format!("the user \"{}\" slows the others ({evidence}): {advice}", escape(user.as_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_prefix_that_its_history_blocks_needs_a_larger_quota() {
        let quota = |(prefix, history_bytes, limit_bytes): (&'static str, u64, u64)| {
            let state = State::Blocked.into();
            Quota { prefix: prefix.into(), used_bytes: 100, history_bytes, limit_bytes, state, ..Quota::default() }
        };
        let mut found = HealthFindings::default();
        check_space(&[("/live/", 10, 90), ("/loop/", 99, 90), ("/off/", 99, 0)].map(quota), &mut found);
        let notices = found.into_response().notices;
        let has = |word| Vec::from_iter(notices.iter().map(|notice| notice.text.contains(word)));
        assert_eq!(["/live/", "/off/", "delete keys and"].map(has), [[true, false]; 3]);
        assert_eq!(["/loop/", "most of that is history"].map(has), [[false, true]; 2]);
    }

    #[test]
    fn the_advice_for_a_heavy_user_can_be_followed() {
        let text = |user: &str, limit| describe_user(&Suspect { user: user.to_owned(), ..Suspect::default() }, limit);
        assert!(text("shop-1", None).ends_with("limit it with `braid admin limit set shop-1 --requests 1`"));
        assert!(text("shop-1", Some(8)).contains("lower its limit of 8"));
        for hostile in ["$(reboot)", "a b", "--help"] {
            assert!(text(hostile, None).ends_with("set USER --requests 1`"), "{hostile}");
        }
        assert!([text("shop-1", Some(1)), text(ROOT, None)].iter().all(|text| !text.contains("limit set")));
        assert_eq!(Kind::HeavyUser.name(), braid_control::admin::HEAVY_USER_FINDING);
    }
}
