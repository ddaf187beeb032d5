//! Calls of clients that fail (rule V4). This is what users notice, so it is told first, whatever else is found.
//!
//! It is only a notice if clients are at fault, or until it has lasted. The text has no user and no key, because not every administrator
//! may see those: they are in [`braid_control::pb::HealthResponse::failure`].

use braid_insight::calls::HighFailureRate;
use braid_insight::slow_causes::WINDOW_MS;
use braid_proto::error::{NO_SPACE, TOO_MANY_REQUESTS};
use braid_proto::id::StoreId;

use super::{ClusterView, FindingSeverity, HealthFindings, Kind};

pub fn check(cluster_view: &ClusterView<'_>, found: &mut HealthFindings) {
    braid_world::sabotage!(V4, return);
    if let Some(failing) = &cluster_view.recent.failing {
        let store = Some(failing.most_frequent.store_id).filter(|id| *id != 0).map(|id| cluster_view.name(StoreId(id)));
        let (kind, rank, text) = evaluate(failing, store);
        found.add(kind, rank, text);
    }
}

/// `store` is the one that the calls waited for.
fn evaluate(failing: &HighFailureRate, store: Option<String>) -> (Kind, FindingSeverity, String) {
    let HighFailureRate { kind, requests, failed, most_frequent: most, has_lasted } = failing;
    let (percent, seconds) = (failed.saturating_mul(100) / requests, WINDOW_MS / 1_000);
    let share = format!("{percent} % of {} calls", kind.unwrap_or("all"));
    let reason = if most.reason.is_empty() { String::new() } else { format!(" ({})", most.reason) };
    let figures = format!("in the last {seconds} s ({failed} of {requests}), most often with {}{reason}", most.code);
    if most.is_mistake {
        let advice = match format!("etcdserver: {}", most.reason) {
            message if message == NO_SPACE.message => "a prefix has reached its quota, see `braid admin quota list`",
            message if message == TOO_MANY_REQUESTS.message => "a user exceeds its limit, see `braid admin limit list`",
            _ => "check the client's requests, permissions and deadlines",
        };
        let text = format!("{share} were rejected or cancelled {figures}: {advice}");
        return (Kind::CallsRefused, FindingSeverity::Notice, text);
    }
    let is_overload = most.code == "ResourceExhausted" && !NO_SPACE.message.ends_with(&most.reason);
    // Under overload, the clients that send little are still served.
    let (rank, advice) = match is_overload {
        true => (FindingSeverity::Warning, "throttle the clients listed by `braid admin load`, or add servers"),
        false => (
            FindingSeverity::Error,
            "`braid admin calls` lists all reasons, and `braid admin slow` shows what calls wait for",
        ),
    };
    let store = store.map(|store| format!(" after contacting {store}")).unwrap_or_default();
    let text = format!("{share} failed {figures}{store}: {advice}");
    (Kind::CallsFail, if *has_lasted { rank } else { FindingSeverity::Notice }, text)
}

#[cfg(test)]
mod tests {
    use braid_proto::pb::Failure;

    use super::*;

    #[test]
    fn only_failures_of_the_cluster_that_have_lasted_change_the_exit_code() {
        let judged = |reason: &str, is_mistake, has_lasted| {
            let code = if reason == "request timed out" { "Code" } else { "ResourceExhausted" };
            let (code, reason) = (code.to_owned(), reason.to_owned());
            let most_frequent = Failure { code, reason, is_mistake, ..Failure::default() };
            let failing = HighFailureRate { kind: Some("put"), requests: 500, failed: 400, most_frequent, has_lasted };
            evaluate(&failing, Some("n2 (s2)".to_owned()))
        };
        let (_, rank, text) = judged("request timed out", false, true);
        let begins = "80 % of put calls failed in the last 30 s (400 of 500), most often with Code (request timed out) after contacting n2 \
                      (s2): ";
        assert!(rank == FindingSeverity::Error && text.starts_with(begins), "{text}");
        assert_eq!(judged("request timed out", false, false).1, FindingSeverity::Notice);
        assert_eq!(judged("too many requests", false, true).1, FindingSeverity::Warning);
        assert_eq!(judged("mvcc: database space exceeded", false, true).1, FindingSeverity::Error);
        assert!(judged("mvcc: database space exceeded", true, false).2.contains("quota list"));
        assert!(judged("too many requests", true, false).2.contains("limit list"));
        let (kind, rank, text) = judged("permission denied", true, false);
        assert!(
            matches!(kind, Kind::CallsRefused) && rank == FindingSeverity::Notice && !text.contains("n2"),
            "{text}"
        );
    }
}
