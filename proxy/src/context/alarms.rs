//! etcd's alarms: NOSPACE while a store rejects puts, and alarms raised by clients.
//!
//! etcd raises an alarm when a put finds no space, and clears it when an administrator disarms it; the next put may raise it again. Here,
//! NOSPACE follows what the stores report to placement, so it clears by itself when there is space again. Disarming it returns the same as
//! in etcd, but changes nothing. An alarm raised by a client stays until it is disarmed, and blocks the same requests as in etcd: NOSPACE
//! blocks puts and granting leases, CORRUPT blocks every change.
//!
//! An alarm names the member whose process runs the store. A separate store has no member, so the alarm names the one that answers, but
//! only while some region rejects puts.

use std::collections::BTreeSet;

use braid_proto::error::{self, EtcdStatus};
use braid_proto::etcd::etcdserverpb::alarm_request::AlarmAction;
use braid_proto::etcd::etcdserverpb::{AlarmMember, AlarmRequest, AlarmType};
use braid_proto::pb::{FullStore, ProxyMember, RaisedAlarm};

use crate::heartbeat::ClusterStatus;

/// The active alarms, according to placement's last response. `myself` is the member that answers.
pub fn raised(status: &ClusterStatus, myself: u64) -> Vec<AlarmMember> {
    let mut all = raised_by(&status.full, &status.members, (!status.has_space_for_all).then_some(myself));
    for alarm in status.alarms.iter().map(|alarm| AlarmMember { member_id: alarm.member_id, alarm: alarm.kind }) {
        if !all.contains(&alarm) {
            all.push(alarm);
        }
    }
    all
}

/// Fails while an alarm raised by a client, or the closed state, forbids a change. `puts` says whether the change needs space.
///
/// # Errors
/// For alarms the same as etcd's.
pub fn forbid(status: &ClusterStatus, puts: impl FnOnce() -> bool) -> Result<(), EtcdStatus> {
    forbidden(&status.alarms, puts)?;
    status.closure.map_or(Ok(()), |closure| Err(closure.error()))
}

fn forbidden(alarms: &[RaisedAlarm], puts: impl FnOnce() -> bool) -> Result<(), EtcdStatus> {
    let is_raised = |kind: AlarmType| alarms.iter().any(|alarm| alarm.kind == i32::from(kind));
    match () {
        () if alarms.is_empty() => Ok(()),
        () if is_raised(AlarmType::Corrupt) => Err(error::CORRUPT),
        () if is_raised(AlarmType::Nospace) && puts() => Err(error::NO_SPACE),
        () => Ok(()),
    }
}

/// `stand_in` is named for stores that have no member.
fn raised_by(full: &[FullStore], members: &[ProxyMember], stand_in: Option<u64>) -> Vec<AlarmMember> {
    let server = |store: &FullStore| {
        let is_there = |url: &String| url.split_once("://").is_some_and(|(_, address)| address == store.peer_addr);
        let found = members.iter().find(|member| member.peer_urls.iter().any(is_there));
        found.map(|member| member.member_id).or(stand_in)
    };
    let named: BTreeSet<u64> = full.iter().filter_map(server).collect();
    named.into_iter().map(|member_id| AlarmMember { member_id, alarm: AlarmType::Nospace.into() }).collect()
}

/// Whether a request to list or disarm alarms matches `alarm`. Only disarming takes the member into account.
pub fn is_meant(request: &AlarmRequest, alarm: &AlarmMember) -> bool {
    let any_member = request.action() == AlarmAction::Get || request.member_id == 0;
    let any_kind = request.alarm() == AlarmType::None;
    (any_member || request.member_id == alarm.member_id) && (any_kind || request.alarm() == alarm.alarm())
}

/// The entry for an alarm in the errors of Status.
pub fn text(alarm: &AlarmMember) -> String {
    format!("memberID:{} alarm:{}", alarm.member_id, alarm.alarm().as_str_name())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(member_id: u64, peer_urls: &[&str]) -> ProxyMember {
        let peer_urls = peer_urls.iter().map(|url| (*url).to_owned()).collect();
        ProxyMember { member_id, peer_urls, ..Default::default() }
    }

    #[test]
    fn an_alarm_names_the_server_of_the_store_or_who_answers() {
        let store = |peer_addr: &str| FullStore { peer_addr: peer_addr.to_owned(), ..Default::default() };
        let members = [member(1, &["http://a:1"]), member(2, &["http://b:1", "http://b:2"]), member(3, &[])];
        let named = |full: &[FullStore]| {
            let alarms = raised_by(full, &members, Some(3));
            assert!(alarms.iter().all(|alarm| alarm.alarm() == AlarmType::Nospace));
            alarms.iter().map(|alarm| alarm.member_id).collect::<Vec<_>>()
        };
        assert_eq!(named(&[]), [0; 0]);
        assert_eq!(named(&[store("b:2"), store("a:1"), store("b:1")]), [1, 2]);
        assert_eq!(named(&[store("c:1"), store("d:1")]), [3], "stores of their own");
        assert_eq!(raised_by(&[store("c:1")], &members, None), [], "all regions accept puts");
    }

    #[test]
    fn alarms_by_hand_forbid_what_they_forbid_in_etcd() {
        let raised = |kinds: &[AlarmType]| -> Vec<RaisedAlarm> {
            kinds.iter().map(|kind| RaisedAlarm { member_id: 1, kind: (*kind).into() }).collect()
        };
        assert_eq!(forbidden(&[], || true), Ok(()));
        let full = raised(&[AlarmType::Nospace]);
        assert_eq!((forbidden(&full, || true), forbidden(&full, || false)), (Err(error::NO_SPACE), Ok(())));
        let both = raised(&[AlarmType::Nospace, AlarmType::Corrupt]);
        assert_eq!(forbidden(&both, || false), Err(error::CORRUPT));
    }

    #[test]
    fn requests_mean_what_they_mean_to_etcd() {
        let alarm = AlarmMember { member_id: 7, alarm: AlarmType::Nospace.into() };
        assert_eq!(text(&alarm), "memberID:7 alarm:NOSPACE");
        let means = |action: AlarmAction, member_id, kind: AlarmType| {
            let request = AlarmRequest { action: action.into(), member_id, alarm: kind.into() };
            is_meant(&request, &alarm)
        };
        assert!(means(AlarmAction::Get, 0, AlarmType::None) && means(AlarmAction::Get, 9, AlarmType::Nospace));
        assert!(!means(AlarmAction::Get, 0, AlarmType::Corrupt));
        assert!(
            means(AlarmAction::Deactivate, 7, AlarmType::Nospace)
                && !means(AlarmAction::Deactivate, 9, AlarmType::None)
        );
    }
}
