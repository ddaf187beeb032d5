//! The old forms against literal data of 0.6.0, and their conversion.

use std::collections::{BTreeMap, BTreeSet};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use braid_common::version_tracker::VersionState;
use braid_control::alarm::{OLD_RESTORE_ALARM, UNFINISHED_MOVE};
use braid_control::pb::placement_command::Op;
use braid_control::pb::{
    AdmitStore, FoundCluster, HistoryHold, PendingUpgrade, PlannerNote, ProxyListed, QuotaLimit, RestoreCheckpoint,
    RestoreState, SetScheduling, SetStore, Standby, StoredCluster, StoredLabel, StoredNotes, StoredScheduling,
    StoredStore, StoredVersion,
};
use braid_planner::handover_notes::HandoverNote;
use braid_proto::cluster_version::{ClusterVersion, Release};
use braid_proto::id::{RegionId, StoreId};
use braid_proto::pb::{ClosedBy, MemberList, ProxyMember, RaisedAlarm};
use prost::Message;

use super::read::OldFormError;
use crate::state::rows::{StateRow, StateRowError};
use crate::state::tests::Member;
use crate::state::{PlacementApplyResult, PlacementState};

const FULL: RaisedAlarm = RaisedAlarm { member_id: 7, kind: 1 };

fn rise() -> Op {
    Op::RaiseVersion(ClusterVersion::CURRENT.to_wire())
}

/// A member of a cluster with the stores 1 and 2.
fn founded(version: ClusterVersion) -> Member {
    let mut member = Member::default();
    member.apply(Op::FoundCluster(FoundCluster { cluster_id: 5, version: version.to_wire(), ..Default::default() }));
    member.admit(0, "n1", "h1:1");
    member.admit(0, "n2", "h2:1");
    member
}

fn stored<M: Message + Default>(member: &Member, row: &StateRow) -> M {
    M::decode(&member.disk[&row.key()][..]).expect("a row")
}

fn label(name: &str, value: &str) -> StoredLabel {
    StoredLabel { name: name.to_owned(), value: value.to_owned() }
}

fn proxy(member_id: u64) -> ProxyMember {
    ProxyMember { member_id, name: format!("x{member_id}"), ..Default::default() }
}

/// A hold at revision 5 with the field `resumable`, which 0.7.0 no longer has; a standby's checkpoint of "s"; two fills.
fn backup_name() -> String {
    let checkpoint = checkpoint().encode_to_vec();
    let bytes = [&[0x0a, 6, 0x08, 5, 0x10, 7, 0x18, 1, 0x12, checkpoint.len() as u8], &checkpoint[..], &[0x50, 2]];
    format!("backup-state {}", STANDARD.encode(bytes.concat()))
}

fn checkpoint() -> RestoreCheckpoint {
    let standby = Some(Standby { revision: 9, ..Default::default() });
    RestoreCheckpoint { source: "s".to_owned(), standby, ..Default::default() }
}

fn old_names() -> Vec<String> {
    let names = ["merge", "note leader 7 3", "note move 8 drain 1,2,4 0", "note spreading", "note strength 2 0.64"];
    [backup_name()].into_iter().chain(names.map(str::to_owned)).collect()
}

/// A member that has opened rows as 0.6.0 writes them, with every old form.
fn opened_from_0_6_0() -> Member {
    let store = |id, set_labels, labels| {
        StoredStore { id, set_labels, labels, weight: Some(1.0), ..Default::default() }.encode_to_vec()
    };
    let cluster =
        StoredCluster { format: 1, cluster_id: 5, next_id: 4, old_proxies: vec![proxy(50)], regions_started: true };
    let settings = vec![label(r#"quota "/shop/\xff""#, "8MiB"), label("replicas", "5")];
    let alarms = vec![OLD_RESTORE_ALARM, FULL, UNFINISHED_MOVE];
    let disk = BTreeMap::from(
        [
            (StateRow::Cluster, cluster.encode_to_vec()),
            (StateRow::Scheduling, StoredScheduling { paused: old_names(), settings }.encode_to_vec()),
            (StateRow::MemberList, MemberList { alarms, replicas_max: 3, ..Default::default() }.encode_to_vec()),
            (StateRow::Store(StoreId(1)), store(1, vec![label("evict-leaders", "true"), label("zone", "a")], vec![])),
            (StateRow::Store(StoreId(2)), store(2, vec![label("evict-leaders", "soon")], vec![])),
            (StateRow::Store(StoreId(3)), store(3, vec![], vec![label("evict-leaders", "true")])),
        ]
        .map(|(row, value)| (row.key(), value)),
    );
    Member { state: PlacementState::load(&disk).expect("rows of 0.6.0"), disk }
}

/// Checks that `state` has what [`opened_from_0_6_0`] has stored.
fn check_typed(state: &PlacementState) {
    assert_eq!(Vec::from_iter(&state.scheduling().paused), ["merge"]);
    assert_eq!(Vec::from_iter(state.scheduling().settings.keys()), ["replicas"]);
    assert_eq!(*state.quotas(), BTreeMap::from([(b"/shop/\xff".to_vec().into(), 8 << 20)]));
    assert_eq!(state.holds(), [HistoryHold { revision: 5, renewed_ms: 7, destination: None }]);
    assert_eq!(*state.restore(), RestoreState { checkpoint: Some(checkpoint()), fills: 2, ..Default::default() });
    let (by, stores) = ("drain".to_owned(), [1, 2, 4].map(StoreId).into());
    let notes = [
        HandoverNote::Spreading,
        HandoverNote::Strength { store: StoreId(2), percent: 64 },
        HandoverNote::Leader { region: RegionId(7), store: StoreId(3) },
        HandoverNote::Move { region: RegionId(8), by, stores, leader: None },
    ];
    assert_eq!(*state.notes(), BTreeSet::from(notes));
    assert_eq!(Vec::from_iter(state.proxies()), [&proxy(50)]);
    assert_eq!(state.closed_by(), ClosedBy { restore: true, migration: true });
    assert_eq!((&state.member_list().alarms[..], state.member_list().replicas_max), (&[FULL][..], 3));
    assert_eq!(state.listed_alarms(), [FULL, UNFINISHED_MOVE]);
    let stores = state.stores().map(|record| format!("{} {:?}", record.evicts_leaders, record.labels()));
    assert_eq!(
        Vec::from_iter(stores),
        [r#"true {"zone": "a"}"#, r#"false {"evict-leaders": "soon"}"#, r#"false {"evict-leaders": "true"}"#],
        "a label that only looks like an eviction stays a label"
    );
}

#[test]
fn every_old_row_is_read_and_the_rise_converts_it() {
    let mut member = opened_from_0_6_0();
    check_typed(&member.state);
    assert_eq!(member.state.cluster_version(), ClusterVersion::INITIAL);

    let overdue = member.state.overdue_rise().expect("a release was skipped");
    assert_eq!(member.apply(overdue), PlacementApplyResult::Done);
    check_typed(&member.state);
    assert_eq!((member.state.cluster_version(), member.state.overdue_rise()), (ClusterVersion::PREVIOUS, None));
    assert_eq!(String::from_iter(member.disk.keys().map(|key| char::from(key[0]))), "cfghkmnpqsssvy");
    let cluster: StoredCluster = stored(&member, &StateRow::Cluster);
    assert_eq!((cluster.format, cluster.old_proxies), (2, vec![]));
    let scheduling = StoredScheduling { paused: vec!["merge".to_owned()], settings: vec![label("replicas", "5")] };
    assert_eq!(stored::<StoredScheduling>(&member, &StateRow::Scheduling), scheduling);
    assert_eq!(stored::<MemberList>(&member, &StateRow::MemberList).alarms, [FULL]);
    let evicted: StoredStore = stored(&member, &StateRow::Store(StoreId(1)));
    assert_eq!((evicted.evicts_leaders, evicted.set_labels), (true, vec![label("zone", "a")]));
}

#[test]
fn every_old_entry_is_read_when_the_log_is_replayed_and_after_the_rise() {
    let labels = |pairs: &[(&str, &str)]| pairs.iter().map(|(a, b)| ((*a).to_owned(), (*b).to_owned())).collect();
    let set_store = |store_id, pairs| Op::SetStore(SetStore { store_id, labels: labels(pairs), ..Default::default() });
    let admit = |name: &str, pairs| {
        Op::AdmitStore(AdmitStore { name: name.to_owned(), labels: labels(pairs), ..Default::default() })
    };
    let old_proxy = Some(ProxyListed { member: Some(proxy(50)), gone: false });
    let settings = labels(&[(r#"quota "/shop/\xff""#, "8MiB"), ("replicas", "5")]);
    let alarms = vec![OLD_RESTORE_ALARM, FULL, UNFINISHED_MOVE];
    let log = [
        Op::FoundCluster(FoundCluster { cluster_id: 5, ..Default::default() }),
        admit("n1", &[]),
        admit("n2", &[]),
        admit("n3", &[("evict-leaders", "true")]),
        Op::FoundCluster(FoundCluster { old_proxy, ..Default::default() }),
        Op::SetScheduling(SetScheduling { pause: old_names(), resume: Vec::new(), settings }),
        Op::OldSetMembers(MemberList { alarms, replicas_max: 3, ..Default::default() }),
        set_store(1, &[("evict-leaders", "true"), ("zone", "a")]),
        set_store(2, &[("evict-leaders", "true")]),
        set_store(2, &[("evict-leaders", "soon")]),
    ];
    let mut disks = BTreeSet::new();
    for rise_at in 1..=log.len() {
        let mut member = Member::default();
        for op in log[..rise_at].iter().cloned().chain([rise()]).chain(log[rise_at..].iter().cloned()) {
            assert!(!matches!(member.apply(op), PlacementApplyResult::Refused(_)));
        }
        check_typed(&member.state);
        disks.insert(member.disk);
    }
    assert_eq!(disks.len(), 1, "the rows do not depend on when the version rose");
}

/// [`Member::apply`] checks after each entry that a restart finds the same state.
#[test]
fn old_entries_are_applied_to_converted_rows_as_to_the_old_ones() {
    let mut member = opened_from_0_6_0();
    member.apply(Op::SetScheduling(SetScheduling::default()));
    check_typed(&member.state);
    assert_eq!(stored::<StoredCluster>(&member, &StateRow::Cluster).format, 3);
    member.apply(Op::SetScheduling(SetScheduling { resume: vec![backup_name()], ..Default::default() }));
    assert_eq!((member.state.holds().len(), member.state.restore()), (0, &RestoreState::default()));
}

/// The fixture has the key and the value of one row on each line, in base64.
#[test]
fn recorded_rows_of_format_3_open_and_rise() {
    let fixture = std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/src/state/old_forms/format-3.txt"))
        .expect("a fixture");
    let mut converted = opened_from_0_6_0();
    converted.apply(Op::SetScheduling(SetScheduling::default()));
    let lines =
        converted.disk.iter().map(|(key, value)| format!("{}:{}\n", STANDARD.encode(key), STANDARD.encode(value)));
    assert_eq!(fixture, String::from_iter(lines), "other rows need another format");

    let decode = |text| STANDARD.decode(text).expect("base64");
    let rows = fixture.lines().map(|line| line.split_once(':').expect("a key and a value"));
    let disk = BTreeMap::from_iter(rows.map(|(key, value)| (decode(key), decode(value))));
    let mut member = Member { state: PlacementState::load(&disk).expect("rows of format 3"), disk };
    check_typed(&member.state);
    member.apply(member.state.overdue_rise().expect("a release was skipped"));
    check_typed(&member.state);
}

#[test]
fn the_rise_of_an_earlier_upgrade_closes_no_directory_to_the_previous_release() {
    let mut member = founded(ClusterVersion::INITIAL);
    let pause = ["upgrade-held", "upgrade-finalizing", "note upgrade-ready 600"].map(str::to_owned).into();
    member.apply(Op::SetScheduling(SetScheduling { pause, ..Default::default() }));
    assert_eq!(member.state.upgrade(), PendingUpgrade { is_held: true, ready_seconds: 600, is_finalizing: true });
    assert_eq!(member.state.version_state(), Some(VersionState::at(ClusterVersion::PREVIOUS)));
    member.apply(member.state.overdue_rise().expect("a release was skipped"));
    assert_eq!(member.state.upgrade(), PendingUpgrade::default());
}

#[test]
fn the_version_rises_once_and_never_falls() {
    assert!(matches!(Member::default().apply(rise()), PlacementApplyResult::Refused(_)), "there is no cluster");
    let mut member = founded(ClusterVersion::CURRENT);
    member.apply(Op::SetUpgrade(PendingUpgrade { is_held: true, ..Default::default() }));
    let before = member.state.clone();
    assert_eq!(member.apply(rise()), PlacementApplyResult::Done);
    let fall = Op::RaiseVersion(ClusterVersion::INITIAL.to_wire());
    assert!(matches!(member.apply(fall), PlacementApplyResult::Refused(_)));
    assert_eq!(member.state, before);
}

fn next_version() -> ClusterVersion {
    ClusterVersion(Release { minor: Release::CURRENT.minor + 1, ..Release::CURRENT })
}

#[test]
#[should_panic(expected = "start the newer version")]
fn a_member_stops_when_the_version_rises_above_its_release() {
    founded(ClusterVersion::CURRENT).apply(Op::RaiseVersion(next_version().to_wire()));
}

#[test]
#[should_panic(expected = "the holds of backups and the checkpoint of a restore cannot be decoded")]
fn a_member_stops_at_an_old_entry_that_cannot_be_decoded() {
    let pause = vec!["backup-state ?".to_owned()];
    founded(ClusterVersion::INITIAL).apply(Op::SetScheduling(SetScheduling { pause, ..Default::default() }));
}

#[test]
fn rows_that_cannot_be_decoded_are_an_error() {
    let with = |mut member: Member, row: StateRow, value: Vec<u8>| {
        member.disk.insert(row.key(), value);
        PlacementState::load(&member.disk).expect_err("it is damaged")
    };
    let old = |paused: &[&str], settings| {
        let paused = paused.iter().map(|name| (*name).to_owned()).collect();
        with(opened_from_0_6_0(), StateRow::Scheduling, StoredScheduling { paused, settings }.encode_to_vec())
    };
    for name in ["backup-state ?", "backup-state /w=="] {
        assert_eq!(old(&[name], vec![]), StateRowError::OldForm(OldFormError::BackupState));
    }
    for name in ["note leader 7", "note strength 2 NaN", "note move 8 drain 1,x 0", "note upgrade-ready x"] {
        assert_eq!(old(&[name], vec![]), StateRowError::OldForm(OldFormError::Note(name.to_owned())));
    }
    for quota in [label(r#"quota "/a/""#, "much"), label(r#"quota "/a/"#, "0")] {
        assert!(matches!(old(&[], vec![quota]), StateRowError::OldForm(OldFormError::Quota { .. })));
    }

    let new = || founded(ClusterVersion::CURRENT);
    for (row, value) in [
        (StateRow::Holds, vec![0xff]),
        (StateRow::Restore, vec![0xff]),
        (StateRow::ClosedBy, vec![0xff]),
        (StateRow::Upgrade, vec![0xff]),
        (StateRow::Notes, StoredNotes { notes: vec![PlannerNote::default()] }.encode_to_vec()),
        (StateRow::Quota("/a/".into()), QuotaLimit { prefix: "/a/".into(), ..Default::default() }.encode_to_vec()),
        (StateRow::Proxy(50), proxy(51).encode_to_vec()),
    ] {
        assert_eq!(with(new(), row.clone(), value), StateRowError::Damaged(row));
    }
    let version = |version: ClusterVersion| StoredVersion { version: version.to_wire() }.encode_to_vec();
    assert_eq!(with(new(), StateRow::Version, version(next_version())), StateRowError::NewerVersion(next_version()));
    let half_converted = with(opened_from_0_6_0(), StateRow::Version, version(ClusterVersion::CURRENT));
    assert_eq!(half_converted, StateRowError::Damaged(StateRow::Cluster));
    let mut member = new();
    member.disk.remove(&StateRow::Version.key());
    assert_eq!(PlacementState::load(&member.disk), Err(StateRowError::Missing(StateRow::Version)));
}
