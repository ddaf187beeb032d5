//! Keeps the leader's quotas up to date, and publishes them as metrics and events, together with the holds on history that stores have ended.

use std::collections::BTreeMap;

use braid_control::pb::HistoryHold;
use braid_proto::id::Term;
use braid_proto::pb::cluster_event::Kind;
use braid_proto::pb::quota::State;
use braid_proto::pb::{ClusterEvent, Quota};
use braid_proto::quota::escape;
use braid_world::world;
use bytes::Bytes;
use metrics::gauge;
use tokio::time::Instant;

use crate::context::event_log::{ClusterEventLog, event};
use crate::context::{LeaderCache, PlacementContext};
use crate::state::backup_state;

/// What was published in this term. The recorder cannot delete series, so they are set to 0 when a quota or the term ends.
#[derive(Default)]
pub struct QuotaMonitor {
    published: BTreeMap<Bytes, Quota>,
    evaluations: u64,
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
    let quotas = leader_cache.quotas.quotas().iter();
    context
        .replica
        .read(|state| quotas.map(|quota| Quota { id: state.quota_id(&quota.prefix), ..quota.clone() }).collect())
}

impl QuotaMonitor {
    /// Must be called about once a second.
    pub fn tick(&mut self, context: &PlacementContext, term: Term) {
        let mut leader_cache = context.leader_cache(term);
        update(context, &mut leader_cache);
        record_ended_holds(&context.event_log, term, ended_holds(context, &leader_cache));
        let evaluations = leader_cache.quotas.evaluations();
        if std::mem::replace(&mut self.evaluations, evaluations) == evaluations {
            return;
        }
        let mut before = std::mem::take(&mut self.published);
        let mut changed = Vec::new();
        let quotas = with_ids(context, &leader_cache);
        for quota in &quotas {
            let known = before.remove(&quota.prefix);
            if let Some(renamed) = known.as_ref().filter(|known| known.id != quota.id) {
                set_gauges(&renamed.id, &Quota::default());
            }
            if known.as_ref() != Some(quota) {
                set_gauges(&quota.id, quota);
            }
            if known.is_none_or(|known| known.state != quota.state) {
                changed.push(quota);
            }
            self.published.insert(quota.prefix.clone(), quota.clone());
        }
        before.values().for_each(|removed| set_gauges(&removed.id, &Quota::default()));
        if !changed.is_empty() {
            record_events(&context.event_log, term, &changed);
        }
    }
}

impl Drop for QuotaMonitor {
    fn drop(&mut self) {
        self.published.values().for_each(|quota| set_gauges(&quota.id, &Quota::default()));
    }
}

/// Metrics need no login, so they have the quota's id instead of its prefix.
fn set_gauges(id: &str, quota: &Quota) {
    let id = id.to_owned();
    gauge!("braid_quota_used_bytes", "quota" => id.clone()).set(quota.used_bytes as f64);
    gauge!("braid_quota_limit_bytes", "quota" => id.clone()).set(quota.limit_bytes as f64);
    gauge!("braid_quota_blocked", "quota" => id).set(f64::from(u8::from(quota.state() == State::Blocked)));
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
