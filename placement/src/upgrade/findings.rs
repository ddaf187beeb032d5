//! A pending cluster version, and proxies that are refused because of their release.

use crate::context::findings::{ClusterView, FindingSeverity, HealthFindings, Kind};
use crate::upgrade::survey::Survey;

pub fn check(cluster_view: &ClusterView<'_>, found: &mut HealthFindings) {
    let survey = Survey::take(cluster_view.context, cluster_view.leader_cache, None);
    for why in survey.refused_proxies() {
        found.warning(Kind::WrongRelease, why);
    }
    if survey.is_pending() {
        found.add(Kind::UpgradePending, FindingSeverity::Notice, survey.status().summary);
    }
}
