//! etcd's alarms, as far as somebody has raised them. They block changes until they are disarmed, although nothing is damaged or full.

use braid_control::alarm::LEFT;
use braid_proto::etcd::etcdserverpb::AlarmType;
use braid_proto::pb::RaisedAlarm;

use crate::context::findings::{ClusterView, HealthFindings, Kind};

pub fn check(cluster_view: &ClusterView<'_>, found: &mut HealthFindings) {
    if let Some(text) = cluster_view.context.replica.read(|state| evaluate(&state.listed_alarms())) {
        found.outage(Kind::Alarm, text.to_owned());
    }
}

fn evaluate(alarms: &[RaisedAlarm]) -> Option<&'static str> {
    let is_raised = |kind: AlarmType| alarms.iter().any(|alarm| alarm.kind == i32::from(kind));
    if alarms.contains(&LEFT) {
        Some("all clients are rejected, because `braid migrate undo` has moved them back to etcd: connect them there")
    } else if is_raised(AlarmType::Corrupt) {
        Some(
            "all writes are rejected as \"corrupt cluster\", because the alarm CORRUPT was raised. If `braid migrate` raised it to fence \
             this cluster, connect clients to the other one. Otherwise run `etcdctl alarm disarm`",
        )
    } else if is_raised(AlarmType::Nospace) {
        Some("puts are rejected, because the alarm NOSPACE was raised manually: run `etcdctl alarm disarm`")
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_alarm_that_blocks_changes_is_named_with_the_way_out() {
        let said = |kinds: &[AlarmType]| {
            let alarms = kinds.iter().map(|kind| RaisedAlarm { member_id: 1, kind: (*kind).into() });
            evaluate(&alarms.collect::<Vec<_>>()).unwrap_or("nothing")
        };
        assert_eq!(said(&[]), "nothing");
        assert!(said(&[AlarmType::Nospace]).starts_with("puts are rejected, because the alarm NOSPACE"));
        let closed = said(&[AlarmType::Nospace, AlarmType::Corrupt]);
        assert!(
            closed.starts_with("all writes are rejected as \"corrupt cluster\"") && closed.contains("alarm disarm")
        );
    }
}
