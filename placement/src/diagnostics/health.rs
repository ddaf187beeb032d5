//! The problems of the cluster, for administrators: what is wrong, where, and what to do. The worst come first.
//!
//! Each kind of problem has a file with a function that checks the [`ClusterView`] and adds what it finds to [`HealthFindings`]. [`CHECKS`]
//! lists these functions. Those about stores, regions and processes are in this directory; the others are with their subjects.
//! Decisions that need judgement are in pure functions beside them, with a table of test cases.
//!
//! What is not known is neither bad nor good (rules K2 and K3):
//!
//! 1. No finding rests on a report that could not have arrived yet. So checks ask [`ClusterView::is_unresponsive`] and
//!    [`ClusterView::responds`], not the planner's map, for which a store is down until it has reported.
//! 2. A report that is awaited is a finding of its own, [`Kind::NotKnownYet`]. The answer waits a moment for it ([`settled`]).
//! 3. Advice that cannot be undone is given only when its evidence has lasted.

use std::sync::Arc;
use std::time::Duration;

use braid_control::pb::{HealthResponse, MemberState};
use braid_proto::cluster_version::Gate;
use braid_proto::election_timing;
use braid_proto::id::{StoreId, Term};
use braid_world::backoff::Backoff;
use braid_world::sabotage;
use tokio::time::{Instant, sleep_until};
use tonic::Status;

use crate::context::PlacementContext;
use crate::context::findings::{ClusterView, FindingSeverity, GuardsByAddress, HealthFindings, Kind, RecentReports};
use crate::diagnostics::insight::{self, InsightService};
use crate::regions::{init_cluster, replica_check, schedulers};
use crate::state::StoreRecord;
use crate::{backups, compaction, membership, quotas, unsafe_recovery, upgrade};

pub mod access_lists;
mod calls;
mod certificates;
mod crashes;
mod deletes;
mod impact;
mod leases;
mod members;
mod partitions;
mod processes;
mod proxies;
mod regions;
pub mod replaced_stores;
mod replicas;
mod sequencer;
mod space;
mod stores;
mod tasks;
mod zones;

/// How long an answer waits for reports, which are sent every second. Callers try another member after two seconds.
const REPORTS_TIMEOUT: Duration = Duration::from_millis(1_500);
/// The pause between two checks meanwhile.
const PAUSE: Backoff = Backoff::from_millis(50, 400);

/// Adds the problems that it finds.
type HealthCheckFn = fn(&ClusterView<'_>, &mut HealthFindings);

/// In the order in which problems of the same severity are listed.
const CHECKS: [HealthCheckFn; 32] = [
    calls::check,
    sequencer::check,
    membership::alarm_findings::check,
    members::check,
    stores::check,
    crashes::check,
    tasks::check,
    regions::check,
    replicas::check,
    membership::growth::findings::check,
    unsafe_recovery::damage_findings::check,
    unsafe_recovery::loss_findings::check,
    replica_check::findings::check,
    space::check,
    quotas::findings::check,
    leases::check,
    zones::check,
    partitions::check,
    processes::check,
    deletes::check,
    certificates::check,
    access_lists::check,
    backups::standby_findings::check,
    backups::findings::check,
    compaction::findings::check,
    schedulers::findings::check,
    proxies::check,
    proxies::check_users,
    proxies::check_limits,
    proxies::check_credential,
    proxies::check_saturation,
    upgrade::findings::check,
];

/// Asks the last hour for its recent reports, if this member leads.
///
/// # Errors
/// The process is stopping.
pub async fn fetch_recent(insight: &Arc<InsightService>) -> Result<RecentReports, Status> {
    let (_, Some(term)) = insight.context.header() else { return Ok(RecentReports::default()) };
    // Gate::Since0_8: a proxy of 0.7.0 would show the user's name to every administrator.
    let limits = insight
        .context
        .replica
        .read(|state| state.cluster_version().allows(Gate::Since0_8).then(|| state.request_limits().clone()));
    insight::query_view(insight, term, |view| RecentReports {
        heavy_user: limits.and_then(|limits| view.heavy_user(|user| limits.contains_key(user))),
        failing: view.failing(),
        proxies: view.proxy_saturation(),
    })
    .await
}

/// The answer of `check`, as soon as it awaits no report, or when the call that was `asked` cannot wait any longer.
pub async fn settled(asked: Instant, check: impl Fn() -> HealthResponse) -> HealthResponse {
    let (deadline, mut pause) = (asked + election_timing::plus_round_trips(REPORTS_TIMEOUT), PAUSE);
    loop {
        let found = check();
        sabotage!(K3, return found);
        if found.findings.iter().all(|finding| finding.kind != Kind::NotKnownYet.name()) || Instant::now() >= deadline {
            return found;
        }
        sleep_until(deadline.min(Instant::now() + pause.advance())).await;
    }
}

/// An answer with the findings and notices alone. Without findings, the cluster is healthy.
pub fn findings(
    context: &PlacementContext,
    term: Term,
    members: &[MemberState],
    guards: &GuardsByAddress,
    recent: &RecentReports,
) -> HealthResponse {
    let waiting_for = init_cluster::waiting_for(context, term);
    let record = |record: &StoreRecord| (StoreId(record.store.id), record.clone());
    let records = context.replica.read(|state| state.stores().map(record).collect());
    let leader_cache = context.leader_cache(term);
    let cluster_view = ClusterView {
        context,
        leader_cache: &leader_cache,
        members,
        guards,
        recent,
        waiting_for,
        records,
        now: Instant::now(),
    };
    let mut found = HealthFindings::default();
    CHECKS.iter().for_each(|check| check(&cluster_view, &mut found));
    HealthResponse {
        tolerance: crate::membership::tolerance::evaluate(context, &leader_cache, members),
        failure: recent.failing.as_ref().map(|failing| failing.most_frequent.clone()),
        backups: backups::findings::destinations(&cluster_view),
        standby: backups::standby_findings::progress(&cluster_view),
        ..found.into_response()
    }
}

#[cfg(test)]
mod tests {
    use braid_control::pb::HealthFinding;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_answer_waits_for_reports_but_not_for_long() {
        let settle = async |reported_after: Duration| {
            let asked = Instant::now();
            let check = || {
                let mut found = HealthFindings::default();
                if asked.elapsed() < reported_after {
                    found.error(Kind::NotKnownYet, String::new());
                }
                found.into_response()
            };
            (settled(asked, check).await.findings.len(), asked.elapsed() < REPORTS_TIMEOUT)
        };
        assert_eq!(settle(Duration::from_secs(1)).await, (0, true));
        assert_eq!(settle(Duration::from_secs(60)).await, (1, false));
    }

    #[test]
    fn what_clients_get_comes_first_and_their_mistakes_are_no_findings() {
        let mut found = HealthFindings::default();
        found.warning(Kind::Space, String::new());
        found.outage(Kind::NoQuorum, String::new());
        found.add(Kind::CallsRefused, FindingSeverity::Notice, String::new());
        found.warning(Kind::CallsFail, String::new());
        let HealthResponse { findings, notices, .. } = found.into_response();
        let short = |all: &[HealthFinding]| -> Vec<String> {
            all.iter().map(|one| format!("{} {}", one.severity, one.kind)).collect()
        };
        assert_eq!(short(&findings), ["warning calls_fail", "error no_quorum", "warning space"]);
        assert_eq!(short(&notices), ["notice calls_refused"]);
    }
}
