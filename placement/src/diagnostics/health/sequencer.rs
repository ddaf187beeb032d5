//! Problems that affect the whole cluster: it has not started, no revisions are assigned, or the schedulers are not running.

use std::time::Duration;

use braid_proto::election_timing;

use super::{ClusterView, HealthFindings, Kind, regions};

/// A sequencer starts faster than this.
const STALLED: Duration = Duration::from_secs(5);

pub fn check(cluster_view: &ClusterView<'_>, found: &mut HealthFindings) {
    let status = cluster_view.context.sequencer.status();
    if let Some(why) = status.behind {
        found.outage(Kind::SequencerStopped, format!("the sequencer has stopped: {why}"));
    } else if let Some((time, why)) =
        status.stalled.filter(|(time, _)| *time >= election_timing::plus_elections(STALLED))
    {
        found.outage(
            Kind::SequencerStopped,
            format!("writes are unavailable: no revision has been assigned for {} s: {why}", time.as_secs()),
        );
    }
    let waiting_for = &cluster_view.waiting_for;
    if !waiting_for.is_empty() {
        found.outage(
            Kind::NotStarted,
            format!("the cluster is not bootstrapped: {waiting_for}; start the missing stores"),
        );
        return;
    }
    // A warning would tell scripts that availability is not at risk, which only the reports of all regions show (rule K2).
    if let Some(gaps) = regions::awaited(cluster_view) {
        found.error(
            Kind::NotKnownYet,
            format!(
                "it is not known yet whether all keys can be read and written: the placement leader is new, and has no report on some \
                 ({gaps}); check again in a few seconds"
            ),
        );
    }
    if let Err(why) = cluster_view.dispatch().ready() {
        found.warning(Kind::NotKnownYet, format!("nothing is scheduled yet: {why}"));
    }
}
