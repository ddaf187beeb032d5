//! Keeps the leader's quotas up to date, and publishes them as metrics and events, together with the holds on history that stores have ended.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

use braid_control::pb::HistoryHold;
use braid_proto::id::Term;
use braid_proto::pb::cluster_event::Kind;
use braid_proto::pb::quota::State;
use braid_proto::pb::{ClusterEvent, Quota};
use braid_proto::quota::escape;
use braid_world::world;
use bytes::Bytes;
use prometheus::{GaugeVec, register_gauge_vec};
use tokio::time::Instant;

use crate::context::event_log::{ClusterEventLog, event};
use crate::context::{LeaderCache, PlacementContext};
use crate::quotas::calls;
use crate::state::backup_state;

/// These use the crate `prometheus`, because `metrics` cannot end a series.
static GAUGES: LazyLock<[GaugeVec; 3]> = LazyLock::new(|| {
    [
        ("braid_quota_used_bytes", "Usage of a quota."),
        ("braid_quota_limit_bytes", "Limit of a quota."),
        ("braid_quota_blocked", "1 while a quota rejects puts."),
    ]
    .map(|(name, help)| register_gauge_vec!(name, help, &["quota"]).expect("the name is fine and taken once"))
});

/// What was published in this term. A quota's series end with the quota, its id, or the term.
#[derive(Default)]
pub struct QuotaMonitor {
    published: BTreeMap<Bytes, Quota>,
    /// The tracker's count of evaluations, and the version of the ids.
    versions: (u64, u64),
}

/// Brings the leader's quotas up to date.
pub fn update(context: &PlacementContext, leader_cache: &mut LeaderCache) {
    let LeaderCache { quotas, dispatch, .. } = leader_cache;
    context.replica.read(|state| {
        quotas.update(state.quotas(), dispatch.planner().map(), state.closed_by().restore, Instant::now());
    });
}

/// One sentence for each backup destination whose hold a store has ended early, with the reason.
pub fn ended_holds(context: &PlacementContext, leader_cache: &LeaderCache) -> Vec<String> {
    let (floor, now_ms) = (leader_cache.history_floor, world::unix_ms());
    let describe = |hold: &HistoryHold| {
        let destination = hold.destination.as_ref().filter(|_| backup_state::has_ended_early(hold, floor, now_ms))?;
        let why = match leader_cache.quotas.prefix_that_ended_hold(hold.revision) {
            Some(prefix) => format!("to free the prefix \"{}\", which its quota blocked", escape(prefix)),
            None => "for lack of space, for a physical compaction, or in a recovery".to_owned(),
        };
        Some(format!(
            "the next backup in {:?} is full, because the history that it held from revision {} on was dropped {why}",
            destination.name, hold.revision
        ))
    };
    context.replica.read(|state| state.holds().iter().filter_map(describe).collect())
}

/// The leader's quotas, each with the id under which metrics have it.
pub fn with_ids(context: &PlacementContext, leader_cache: &LeaderCache) -> Vec<Quota> {
    context.replica.read(|state| {
        let name = |quota: &Quota| state.quota_names().get(&quota.prefix).cloned().unwrap_or_default();
        let listed = |quota: &Quota| Quota { id: state.quota_id(&quota.prefix), name: name(quota), ..quota.clone() };
        leader_cache.quotas.quotas().iter().map(listed).collect()
    })
}

impl QuotaMonitor {
    /// Must be called about once a second.
    pub fn tick(&mut self, context: &PlacementContext, term: Term) {
        let mut leader_cache = context.leader_cache(term);
        update(context, &mut leader_cache);
        record_ended_holds(&context.event_log, term, ended_holds(context, &leader_cache));
        let versions = (leader_cache.quotas.evaluations(), context.replica.read(calls::tenants_version));
        if std::mem::replace(&mut self.versions, versions) == versions {
            return;
        }
        let before = std::mem::take(&mut self.published);
        let mut changed = Vec::new();
        let quotas = with_ids(context, &leader_cache);
        for quota in &quotas {
            let known = before.get(&quota.prefix);
            if known != Some(quota) {
                set_gauges(quota);
            }
            if known.is_none_or(|known| known.state != quota.state) {
                changed.push(quota);
            }
            self.published.insert(quota.prefix.clone(), quota.clone());
        }
        let ids: BTreeSet<&String> = quotas.iter().map(|quota| &quota.id).collect();
        before.values().filter(|quota| !ids.contains(&quota.id)).for_each(remove_gauges);
        if !changed.is_empty() {
            record_events(&context.event_log, term, &changed);
        }
    }
}

impl Drop for QuotaMonitor {
    fn drop(&mut self) {
        self.published.values().for_each(remove_gauges);
    }
}

/// Metrics need no login, so they have the quota's id instead of its prefix.
fn set_gauges(quota: &Quota) {
    let values = [quota.used_bytes, quota.limit_bytes, u64::from(quota.state() == State::Blocked)];
    GAUGES.iter().zip(values).for_each(|(gauge, value)| gauge.with_label_values(&[&quota.id]).set(value as f64));
}

fn remove_gauges(quota: &Quota) {
    // Another member in this process may have removed the series.
    GAUGES.iter().for_each(|gauge| _ = gauge.remove_label_values(&[&quota.id]));
}

/// Records each of `texts` once, whichever leader notices it.
fn record_ended_holds(event_log: &ClusterEventLog, term: Term, texts: Vec<String>) {
    for text in texts {
        // The log cuts long texts off.
        if !event_log.of_kind(Kind::Backup).iter().any(|known| text.starts_with(&known.text)) {
            tracing::warn!("{text}");
            event_log.record(ClusterEvent { is_warning: true, ..event(term, Kind::Backup) }, || text);
        }
    }
}

/// Records the new states, unless an earlier leader has. A prefix that has always been well below its quota has no event.
fn record_events(event_log: &ClusterEventLog, term: Term, changed: &[&Quota]) {
    let known = event_log.of_kind(Kind::Quota);
    for quota in changed {
        let (is_warning, what) = match quota.state() {
            State::Unknown => continue,
            State::Ok => (false, "is well below its quota, and accepts puts"),
            State::NearlyFull => (true, "is close to its quota, and accepts puts"),
            State::Blocked => (true, "has reached its quota, and rejects puts"),
        };
        let subject = format!("the prefix \"{}\" ", escape(&quota.prefix));
        let last = known.iter().find_map(|event| event.text.strip_prefix(&subject));
        if last.map_or(is_warning, |last| last != what) {
            event_log.record(ClusterEvent { is_warning, ..event(term, Kind::Quota) }, || subject + what);
        }
    }
}
