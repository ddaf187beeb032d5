//! The old forms against literal data of 0.6.0 and a model of its members, and their conversion.

use std::collections::{BTreeMap, BTreeSet};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use braid_control::alarm::{OLD_RESTORE_ALARM, UNFINISHED_MOVE};
use braid_control::pb::placement_command::Op;
use braid_control::pb::{
    AdmitStore, ChangeNotes, DestinationHold, FoundCluster, HistoryHold, HistoryHolds, PendingUpgrade, PlannerNote,
    ProxyListed, QuotaLimit, RestoreCheckpoint, RestoreState, SetQuotas, SetScheduling, SetStore, Standby,
    StoredCluster, StoredLabel, StoredNotes, StoredScheduling, StoredStore, StoredVersion,
};
use braid_planner::handover_notes::HandoverNote;
use braid_proto::cluster_version::{ClusterVersion, Release};
use braid_proto::id::{RegionId, StoreId};
use braid_proto::pb::{ClosedBy, MemberList, ProxyMember, RaisedAlarm};
use braid_scripts::rng::TestRng;
use prost::Message;

use super::read::OldFormError;
use super::write;
use crate::state::rows::{StateRow, StateRowError, stored_labels};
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
    assert_eq!(write::proxy_alarms(&member.state), [OLD_RESTORE_ALARM, FULL, UNFINISHED_MOVE]);

    assert_eq!(member.apply(rise()), PlacementApplyResult::Done);
    check_typed(&member.state);
    assert_eq!(member.state.cluster_version(), ClusterVersion::CURRENT);
    assert_eq!(write::proxy_alarms(&member.state), [FULL, UNFINISHED_MOVE]);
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

#[test]
fn a_change_of_holds_removes_the_name_as_0_6_0_has_spelt_it() {
    let member = opened_from_0_6_0();
    let Op::SetScheduling(set) = write::entry(&member.state, Op::SetHolds(HistoryHolds::default())) else {
        panic!("a member of 0.6.0 would stop")
    };
    assert_eq!((set.pause.len(), set.resume), (1, vec![backup_name()]));
}

#[test]
fn a_leader_of_0_6_0_keeps_the_hold_and_restarts_the_time_until_the_rise() {
    let mut member = founded(ClusterVersion::INITIAL);
    let upgrade = PendingUpgrade { is_held: true, ready_seconds: 600, is_finalizing: true };
    member.apply(write::entry(&member.state, Op::SetUpgrade(upgrade)));
    assert_eq!(member.state.upgrade(), upgrade);
    // That leader deletes the notes that it does not know, and replaces every state of backups.
    let mut resume = stored::<StoredScheduling>(&member, &StateRow::Scheduling).paused;
    resume.retain(|name| name.starts_with("note ") || name.starts_with("backup-state "));
    member.apply(Op::SetScheduling(SetScheduling { resume, ..Default::default() }));
    assert_eq!(member.state.upgrade(), PendingUpgrade { ready_seconds: 0, ..upgrade });
    member.apply(rise());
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
        (StateRow::Quota("/a/".into()), QuotaLimit { prefix: "/a/".into(), limit_bytes: None }.encode_to_vec()),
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

/// What a member of 0.6.0 keeps of the entries with old forms. It does not interpret them.
#[derive(Default)]
struct OldMember {
    paused: BTreeSet<String>,
    settings: BTreeMap<String, String>,
    proxies: BTreeMap<u64, ProxyMember>,
    member_list: MemberList,
    set_labels: BTreeMap<u64, BTreeMap<String, String>>,
}

impl OldMember {
    fn apply(&mut self, op: Op) {
        match op {
            Op::SetScheduling(set) => {
                self.paused.extend(set.pause);
                self.paused.retain(|name| !set.resume.contains(name));
                self.settings.extend(set.settings);
                self.settings.retain(|_, value| !value.is_empty());
            }
            Op::FoundCluster(FoundCluster { old_proxy: Some(ProxyListed { member: Some(proxy), gone }), .. }) => {
                self.proxies.remove(&proxy.member_id);
                self.proxies.extend((!gone).then_some((proxy.member_id, proxy)));
            }
            Op::OldSetMembers(member_list) => self.member_list = member_list,
            Op::SetStore(set @ SetStore { evict_leaders: None, .. }) => {
                self.set_labels.entry(set.store_id).or_default().extend(set.labels);
            }
            op => panic!("a member of 0.6.0 does not know {op:?}"),
        }
    }

    /// Checks that `member` has the rows that this one would write, so that either can send the other a raft snapshot.
    fn check_rows(&self, member: &Member) {
        assert!(member.disk.keys().all(|key| b"cmps".contains(&key[0])), "a member of 0.6.0 knows every row");
        let (paused, settings) = (self.paused.iter().cloned().collect(), stored_labels(&self.settings));
        assert_eq!(stored::<StoredScheduling>(member, &StateRow::Scheduling), StoredScheduling { paused, settings });
        let cluster: StoredCluster = stored(member, &StateRow::Cluster);
        assert_eq!((cluster.format, cluster.old_proxies), (1, self.proxies.values().cloned().collect()));
        let member_list = member.disk.get(&StateRow::MemberList.key()).cloned().unwrap_or_default();
        assert_eq!(member_list, self.member_list.encode_to_vec());
        for (id, labels) in &self.set_labels {
            let store: StoredStore = stored(member, &StateRow::Store(StoreId(*id)));
            assert_eq!((store.set_labels, store.evicts_leaders), (stored_labels(labels), false));
        }
    }
}

fn random_note(rng: &mut TestRng) -> PlannerNote {
    let (region, store) = (RegionId(rng.below(3)), StoreId(1 + rng.below(2)));
    let note = match rng.roll(4) {
        0 => HandoverNote::Spreading,
        1 => HandoverNote::Strength { store, percent: rng.below(101) as u32 },
        2 => HandoverNote::Leader { region, store },
        _ => HandoverNote::Move {
            region,
            by: rng.choose(&["admin", "balance-replicas"]).to_owned(),
            stores: (1..=rng.below(4)).map(StoreId).collect(),
            leader: rng.one_in(2).then_some(store),
        },
    };
    note.to_stored()
}

fn random_op(rng: &mut TestRng, state: &PlacementState) -> Op {
    match rng.roll(10) {
        0 => Op::ListProxy(ProxyListed { member: Some(proxy(50 + rng.below(3))), gone: rng.one_in(3) }),
        1 => {
            let alarms = Vec::from_iter(rng.one_in(2).then_some(FULL));
            Op::SetMembers(MemberList { alarms, replicas_max: rng.below(8) as u32, ..Default::default() })
        }
        2 => Op::SetClosedBy(ClosedBy { restore: rng.one_in(2), migration: rng.one_in(2) }),
        3 => {
            let prefix: Vec<u8> = (0..=rng.roll(2)).map(|_| rng.choose(b"a\\\" \xff")).collect();
            let limit_bytes = rng.choose(&[None, Some(0), Some(8 << 20)]);
            Op::SetQuotas(SetQuotas { quotas: vec![QuotaLimit { prefix: prefix.into(), limit_bytes }] })
        }
        4 => {
            let holds = (0..rng.roll(3)).map(|_| HistoryHold {
                revision: rng.below(100) as i64,
                renewed_ms: rng.draw(),
                destination: rng.one_in(2).then(|| DestinationHold { name: rng.text(5), ..Default::default() }),
            });
            Op::SetHolds(HistoryHolds { holds: holds.collect() })
        }
        5 => Op::SetRestore(RestoreState {
            checkpoint: rng.one_in(2).then(checkpoint),
            fills: rng.below(3),
            ..Default::default()
        }),
        6 => {
            let removed = state.notes().iter().filter(|_| rng.one_in(2)).map(HandoverNote::to_stored).collect();
            Op::ChangeNotes(ChangeNotes { added: (0..rng.roll(3)).map(|_| random_note(rng)).collect(), removed })
        }
        7 => Op::SetUpgrade(PendingUpgrade {
            is_held: rng.one_in(2),
            ready_seconds: rng.choose(&[0, 900, 1_200]),
            is_finalizing: rng.one_in(2),
        }),
        8 => {
            let (evict_leaders, value) = rng.choose(&[(true, None), (false, Some("")), (false, Some("soon"))]);
            let labels = value.map(|value| ("evict-leaders".to_owned(), value.to_owned())).into_iter().collect();
            let (store_id, evict_leaders) = (1 + rng.below(2), Some(evict_leaders));
            Op::SetStore(SetStore { store_id, labels, evict_leaders, ..Default::default() })
        }
        _ => {
            let [pause, resume] = [(); 2].map(|()| vec![rng.choose(&["merge", "hot", "split"]).to_owned()]);
            let settings = [("replicas".to_owned(), rng.choose(&["", "5"]).to_owned())].into();
            Op::SetScheduling(SetScheduling { pause, resume, settings })
        }
    }
}

/// Random changes go through the old forms to a member of each release, and as they are to a cluster that never had those forms.
#[test]
fn the_old_forms_lose_nothing_and_all_members_agree() {
    for seed in 1..=200 {
        println!("seed {seed}");
        let mut rng = TestRng::new(seed);
        let (mut leader, mut old) = (founded(ClusterVersion::INITIAL), OldMember::default());
        let (mut follower, mut typed) = (leader.clone(), founded(ClusterVersion::CURRENT));
        for _ in 0..rng.roll(60) {
            let op = random_op(&mut rng, &leader.state);
            let entry = write::entry(&leader.state, op.clone());
            assert_eq!(leader.apply(entry.clone()), typed.apply(op));
            follower.apply(entry.clone());
            old.apply(entry);
            old.check_rows(&leader);
            let unversioned = PlacementState {
                version: ClusterVersion::CURRENT,
                old_backup_names: BTreeSet::new(),
                ..leader.state.clone()
            };
            assert_eq!(unversioned, typed.state);
            if rng.one_in(10) {
                follower = Member { state: PlacementState::load(&leader.disk).expect("a snapshot"), ..leader.clone() };
            }
        }

        // One change is proposed before the rise, and applied after it. The rise itself holds the lock that `SetUpgrade` needs.
        let op =
            std::iter::repeat_with(|| random_op(&mut rng, &leader.state)).find(|op| !matches!(op, Op::SetUpgrade(_)));
        let op = op.expect("there is no end");
        let late = write::entry(&leader.state, op.clone());
        typed.apply(Op::SetUpgrade(PendingUpgrade::default()));
        typed.apply(op);
        for member in [&mut leader, &mut follower] {
            member.apply(rise());
            member.apply(late.clone());
            assert_eq!(member.disk, typed.disk);
        }
        let op = random_op(&mut rng, &leader.state);
        assert_eq!(write::entry(&leader.state, op.clone()), op, "no old form is written after the rise");
    }
}
