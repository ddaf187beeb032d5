//! Makes events of what administrators have changed. They are recorded at once: a change may move placement's leader.

use braid_control::pb::{QuotaLimit, SetQuotas, SetScheduling, SetStore};
use braid_proto::etcd::etcdserverpb::AlarmType;
use braid_proto::id::{StoreId, Term};
use braid_proto::pb::RequestLimit;
use braid_proto::pb::cluster_event::Kind;
use braid_proto::pb::{ClosedBy, ClusterEvent, RaisedAlarm};
use braid_proto::{byte_size, quota};

use super::{ClusterEventLog, event, store_event};

pub fn store_set(event_log: &ClusterEventLog, term: Term, name: &str, set: &SetStore) {
    let id = StoreId(set.store_id);
    let name = id.with_name(name);
    let record = |kind, text: String| event_log.record(store_event(term, kind, id), || text);
    let how = |has_begun| if has_begun { "has started" } else { "was stopped" };
    if let Some(has_begun) = set.drain {
        record(Kind::StoreDrain, format!("the drain of {name} {}", how(has_begun)));
    }
    if let Some(has_begun) = set.evict_leaders {
        record(Kind::StoreEviction, format!("the eviction of the leaders of {name} {}", how(has_begun)));
    }
    for (label, value) in &set.labels {
        record(Kind::Setting, format!("the label {label} of {name} {}", set_to(value)));
    }
    if let Some(weight) = set.weight {
        record(Kind::Setting, format!("the weight of {name} was set to {weight}"));
    }
}

pub fn scheduling_set(event_log: &ClusterEventLog, term: Term, set: &SetScheduling) {
    let record = |text: String| event_log.record(event(term, Kind::Setting), || text);
    for (names, what) in [(&set.pause, "paused"), (&set.resume, "resumed")] {
        if !names.is_empty() {
            record(format!("schedulers were {what}: {}", names.join(", ")));
        }
    }
    for (name, value) in &set.settings {
        record(format!("the setting {name} {}", set_to(value)));
    }
}

/// Records the alarms that were raised or disarmed.
pub fn alarms_set(event_log: &ClusterEventLog, term: Term, before: &[RaisedAlarm], after: &[RaisedAlarm]) {
    let raised = after.iter().filter(|alarm| !before.contains(alarm)).map(|alarm| (alarm, true));
    let lowered = before.iter().filter(|alarm| !after.contains(alarm)).map(|alarm| (alarm, false));
    for (alarm, is_raised) in raised.chain(lowered) {
        let name = AlarmType::try_from(alarm.kind).unwrap_or_default().as_str_name();
        let what = if is_raised { "raised" } else { "disarmed" };
        let text = || format!("the alarm {name} was {what}");
        event_log.record(ClusterEvent { is_warning: is_raised, ..event(term, Kind::Alarm) }, text);
    }
}

pub fn closed_by_set(event_log: &ClusterEventLog, term: Term, before: ClosedBy, after: ClosedBy) {
    let record = |is_warning, text: String| {
        event_log.record(ClusterEvent { is_warning, ..event(term, Kind::Alarm) }, || text);
    };
    if before.restore != after.restore {
        record(after.restore, format!("a restore has {} the cluster", if after.restore { "closed" } else { "opened" }));
    }
    if before.migration != after.migration {
        let what = if after.migration { "raised" } else { "disarmed" };
        record(after.migration, format!("the alarm CORRUPT of a migration was {what}"));
    }
}

pub fn quotas_set(event_log: &ClusterEventLog, term: Term, set: &SetQuotas) {
    for RequestLimit { user, requests, .. } in &set.request_limits {
        let what = if *requests == 0 { "was removed".to_owned() } else { format!("was set to {requests}") };
        let text = || format!("the request limit of \"{}\" {what}", quota::escape(user.as_bytes()));
        event_log.record(event(term, Kind::QuotaSet), text);
    }
    for QuotaLimit { prefix, limit_bytes, name } in &set.quotas {
        let what = match limit_bytes {
            Some(limit) if !name.is_empty() => format!("was set to {}, named {name}", byte_size::rounded(*limit)),
            Some(limit) => format!("was set to {}", byte_size::rounded(*limit)),
            None => "was removed".to_owned(),
        };
        event_log.record(event(term, Kind::QuotaSet), || format!("the quota of \"{}\" {what}", quota::escape(prefix)));
    }
}

fn set_to(value: &str) -> String {
    if value.is_empty() { "was reset".to_owned() } else { format!("was set to {value}") }
}
