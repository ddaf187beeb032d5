//! Placement's state, entry by entry, and its rows.

use std::collections::{BTreeMap, HashMap};

use braid_control::pb::user_change::Change;
use braid_control::pb::{
    AdmitStore, AllocateIds, FoundCluster, HoldPeers, ProxyListed, RegionsStarted, RemoveStore, SetStore, StoredDrain,
    StoredNumberResponse,
};
use braid_proto::error;
use braid_proto::etcd::etcdserverpb::{AuthRoleAddRequest, AuthUserAddRequest, AuthUserDeleteRequest};
use braid_proto::pb::{ListedMember, Peer, RegionEpoch};

use super::rows::StateRowError;
use super::*;

fn admit(store_id: u64, name: &str, addr: &str) -> AdmitStore {
    let labels = ["zone", "rack", "host", "disk"].map(|label| (label.to_owned(), format!("{label}-1")));
    let labels = HashMap::from(labels);
    AdmitStore {
        store_id,
        name: name.into(),
        peer_addr: addr.into(),
        labels,
        version: "0.1.0".into(),
        replaces: vec![],
        kernel: 7,
    }
}

fn region(id: u64, stores: &[u64]) -> Region {
    let peer = |store: &u64| Peer::voter(id * 10 + store, *store);
    Region {
        id,
        epoch: Some(RegionEpoch { conf_ver: 1, version: 1 }),
        peers: stores.iter().map(peer).collect(),
        ..Region::default()
    }
}

/// Applies entries as a member does: only the rows that `apply` returns are written.
#[derive(Clone, Default)]
pub(super) struct Member {
    pub state: PlacementState,
    pub disk: BTreeMap<Vec<u8>, Vec<u8>>,
}

impl Member {
    pub fn apply(&mut self, op: Op) -> PlacementApplyResult {
        let (applied, rows) = self.state.apply(op);
        for row in rows {
            match self.state.has(&row) {
                true => _ = self.disk.insert(row.key(), self.state.value(&row)),
                false => _ = self.disk.remove(&row.key()),
            }
        }
        assert_eq!(PlacementState::load(&self.disk).as_ref(), Ok(&self.state), "the rows contain the whole state");
        applied
    }

    pub fn admit(&mut self, store_id: u64, name: &str, addr: &str) -> PlacementApplyResult {
        self.apply(Op::AdmitStore(admit(store_id, name, addr)))
    }
}

#[test]
fn ids_come_from_one_growing_counter() {
    let mut member = Member::default();
    assert_eq!(member.admit(0, "n1", "h1:1"), PlacementApplyResult::Store(StoreId(1)));
    assert_eq!(member.apply(Op::AllocateIds(AllocateIds { count: 5 })), PlacementApplyResult::Ids(2));
    assert_eq!(member.admit(0, "n2", "h2:1"), PlacementApplyResult::Store(StoreId(7)));
    assert_eq!(member.apply(Op::AllocateIds(AllocateIds { count: 1 })), PlacementApplyResult::Ids(8));
    for count in [0, IDS_MAX + 1, u64::MAX] {
        assert!(matches!(member.apply(Op::AllocateIds(AllocateIds { count })), PlacementApplyResult::Refused(_)));
    }
}

#[test]
fn a_store_whose_answer_was_lost_gets_its_id_again() {
    let mut member = Member::default();
    assert_eq!(member.admit(0, "n1", "h1:1"), PlacementApplyResult::Store(StoreId(1)));
    assert_eq!(member.admit(0, "n1", "h1:1"), PlacementApplyResult::Store(StoreId(1)));
    assert_eq!(
        member.admit(0, "n2", "h1:1"),
        PlacementApplyResult::Store(StoreId(2)),
        "another name means another store"
    );
    assert_eq!(
        member.admit(0, "n1", "h9:1"),
        PlacementApplyResult::Store(StoreId(3)),
        "another address means another store"
    );
}

#[test]
fn a_store_that_held_peers_and_lost_its_folder_gets_a_new_id() {
    let mut member = Member::default();
    member.admit(0, "n1", "h1:1");
    member.admit(0, "n2", "h2:1");
    member.apply(Op::FirstRegions(FirstRegions { regions: vec![region(50, &[1])] }));
    assert_eq!(member.admit(0, "n1", "h1:1"), PlacementApplyResult::Store(StoreId(3)));
    assert_eq!(member.admit(0, "n2", "h2:1"), PlacementApplyResult::Store(StoreId(2)), "this one never had a peer");
    assert!(member.state.store(StoreId(1)).is_some_and(|record| record.held_peers), "the old record still exists");
}

#[test]
fn a_store_that_comes_back_keeps_its_id_and_brings_its_news() {
    let mut member = Member::default();
    member.admit(0, "n1", "h1:1");
    member.apply(Op::FirstRegions(FirstRegions { regions: vec![region(50, &[1])] }));
    assert_eq!(member.state.is_known(&admit(1, "n1", "h1:1")), Some(StoreId(1)));
    assert_eq!(member.state.is_known(&admit(1, "n1", "h7:1")), None);
    assert_eq!(member.admit(1, "n1", "h7:1"), PlacementApplyResult::Store(StoreId(1)));
    let record = member.state.store(StoreId(1)).expect("known");
    assert_eq!((record.store.peer_addr.as_str(), record.held_peers), ("h7:1", true));
    assert!(matches!(member.admit(9, "n9", "h9:1"), PlacementApplyResult::Refused(why) if why.contains("s9")));
}

#[test]
fn a_store_whose_record_is_lost_comes_back_under_its_id() {
    let mut member = Member::default();
    member.apply(Op::AllocateIds(AllocateIds { count: 5 }));
    let readmit = |id| Op::ReadmitStore(admit(id, "n7", "h7:1"));
    for _ in 0..2 {
        assert_eq!(member.apply(readmit(5)), PlacementApplyResult::Store(StoreId(5)));
    }
    assert!(member.state.store(StoreId(5)).is_some_and(|record| record.held_peers), "regions may have peers there");
    for never in [0, 6] {
        assert!(matches!(member.apply(readmit(never)), PlacementApplyResult::Refused(_)), "s{never} never existed");
    }
}

#[test]
fn the_cluster_is_founded_and_begins_once() {
    let mut member = Member::default();
    assert_eq!(
        member.apply(Op::FoundCluster(FoundCluster {
            cluster_id: 5,
            paused: vec!["merge".into()],
            ..Default::default()
        })),
        PlacementApplyResult::Done
    );
    assert!(matches!(
        member.apply(Op::FoundCluster(FoundCluster { cluster_id: 6, paused: vec![], ..Default::default() })),
        PlacementApplyResult::Refused(_)
    ));
    assert_eq!(member.state.cluster_id(), ClusterId(5));
    member.admit(0, "n1", "h1:1");
    let first = |id| Op::FirstRegions(FirstRegions { regions: vec![region(id, &[1])] });
    assert_eq!(member.apply(first(50)), PlacementApplyResult::Done);
    assert!(matches!(member.apply(first(60)), PlacementApplyResult::Refused(_)));
    assert_eq!(member.state.first_regions().map(|region| region.id).collect::<Vec<_>>(), [50]);
    assert!(!member.state.regions_started());
    member.apply(Op::RegionsStarted(RegionsStarted {}));
    assert!(member.state.regions_started());
}

#[test]
fn windows_are_opened_and_closed_through_entries() {
    let mut member = Member::default();
    let answer = StoredNumberResponse { client_id: 1, incarnation: 2, seq: 3, base: 4, count: 5 };
    let open = |epoch, end, given| Op::OpenWindow(OpenWindow { epoch, end, given });
    let close = Op::CloseWindow(CloseWindow { epoch: 1, last: 9, answers: vec![answer] });
    assert_eq!(member.apply(open(1, 1_001, 1)), PlacementApplyResult::Done);
    assert_eq!(member.apply(close.clone()), PlacementApplyResult::Done);
    assert!(matches!(member.apply(close), PlacementApplyResult::Refused(_)));
    assert_eq!(member.state.window().answers, [LastResponse::from(&answer)]);
    assert!(matches!(member.apply(open(1, 2_000, 9)), PlacementApplyResult::Refused(_)));
    assert_eq!(member.apply(open(2, 1_009, 9)), PlacementApplyResult::Done);
    assert!(member.state.window().answers.is_empty());
}

#[test]
fn equal_entries_make_equal_states_on_every_member() {
    let mut members = [Member::default(), Member::default()];
    for member in &mut members {
        member.apply(Op::FoundCluster(FoundCluster {
            cluster_id: 5,
            paused: vec!["merge".into()],
            ..Default::default()
        }));
        member.admit(0, "n2", "h2:1");
        member.admit(0, "n1", "h1:1");
        member.apply(Op::FirstRegions(FirstRegions { regions: vec![region(50, &[2, 1]), region(51, &[1, 2])] }));
        member.apply(Op::OpenWindow(OpenWindow { epoch: 1, end: 1_001, given: 1 }));
    }
    let [one, other] = members;
    assert_eq!(one.state, other.state);
    assert_eq!(one.disk, other.disk);
}

#[test]
fn damaged_rows_are_named_and_newer_ones_refused() {
    let newer = braid_control::pb::StoredCluster { format: FORMAT + 1, ..Default::default() };
    let newer = prost::Message::encode_to_vec(&newer);
    assert_eq!(PlacementState::load([(b"c".to_vec(), newer)]), Err(StateRowError::Newer(FORMAT + 1)));
    assert_eq!(PlacementState::load([(b"w".to_vec(), vec![0xff])]), Err(StateRowError::Damaged(StateRow::Window)));
    assert_eq!(PlacementState::load([(b"s123".to_vec(), vec![])]), Err(StateRowError::Unknown(b"s123".to_vec())));
    assert_eq!(PlacementState::load([(b"".to_vec(), vec![])]), Err(StateRowError::Unknown(vec![])));
    let row = StateRow::Store(StoreId(4));
    assert_eq!(
        PlacementState::load([(row.key(), vec![])]),
        Err(StateRowError::Damaged(row)),
        "the value must contain the store's id"
    );
    let row = StateRow::FirstRegion(4);
    assert_eq!(
        PlacementState::load([(row.key(), PlacementState::default().value(&row))]),
        Err(StateRowError::Damaged(row))
    );
}

#[test]
fn every_row_key_reads_back() {
    let rows = [
        StateRow::Cluster,
        StateRow::Window,
        StateRow::Marks,
        StateRow::MemberList,
        StateRow::FirstRegion(u64::MAX),
        StateRow::Store(StoreId(0x0102)),
    ];
    for row in rows {
        assert_eq!(StateRow::from_key(&row.key()), Ok(row));
    }
}

#[test]
fn the_member_list_is_replaced_as_a_whole() {
    let mut member = Member::default();
    let listed = |id| ListedMember { id, name: format!("n{id}"), ..Default::default() };
    let member_list = MemberList { members: vec![listed(1), listed(2)], replicas_max: 3, ..Default::default() };
    assert_eq!(member.apply(Op::SetMembers(member_list)), PlacementApplyResult::Done);
    assert_eq!(member.state.listed_member(2), Some(&listed(2)));
    member.apply(Op::SetMembers(MemberList { members: vec![listed(1)], ..Default::default() }));
    assert_eq!((member.state.listed_member(2), member.state.member_list().replicas_max), (None, 0));
}

#[test]
fn users_and_roles_have_rows_of_their_own_which_go_with_them() {
    let change = |change| Op::ChangeUsers(UserChange { change: Some(change) });
    let mut member = Member::default();
    let add = AuthUserAddRequest { name: "ann".into(), ..Default::default() };
    assert_eq!(member.apply(change(Change::AddUser(add.clone()))), PlacementApplyResult::Users(Ok(1)));
    assert_eq!(member.apply(change(Change::AddUser(add))), PlacementApplyResult::Users(Err(error::USER_EXISTS)));
    assert_eq!(
        member.apply(change(Change::AddRole(AuthRoleAddRequest { name: "ro".into() }))),
        PlacementApplyResult::Users(Ok(2))
    );
    let rows = |member: &Member| Vec::from_iter(member.disk.keys().filter(|key| b"aou".contains(&key[0])).cloned());
    assert_eq!(rows(&member), [&b"a"[..], b"oro", b"uann"]);
    let delete = AuthUserDeleteRequest { name: "ann".into() };
    assert_eq!(member.apply(change(Change::DeleteUser(delete))), PlacementApplyResult::Users(Ok(3)));
    assert_eq!(rows(&member), [&b"a"[..], b"oro"]);
}

#[test]
fn the_marks_row_reads_back() {
    let state = PlacementState {
        marks: RevisionMarks { compacted: Some(Revision(40)), auth_version: 0, restricting_auth_version: 0 },
        leases_ended_below: 30,
        ..PlacementState::default()
    };
    let rows = [(StateRow::Marks.key(), state.value(&StateRow::Marks))];
    assert_eq!(PlacementState::load(rows), Ok(state));
}

#[test]
fn the_compacted_revision_only_rises_and_begins_below_zero() {
    let mut member = Member::default();
    let mut compact = |revision| member.apply(Op::Compact(braid_control::pb::Compact { revision }));
    let steps = [-1, 0, 0, 5, 5, 3, 6].map(&mut compact);
    let (done, before) = (PlacementApplyResult::Done, PlacementApplyResult::CompactedBefore);
    assert_eq!(steps, [before.clone(), done.clone(), before.clone(), done.clone(), before.clone(), before, done]);
    assert_eq!(member.state.marks().boundary(), 6);
}

#[test]
fn an_administrators_labels_win_over_those_that_a_store_brings_also_when_it_comes_back() {
    let mut member = Member::default();
    member.admit(0, "n1", "h1:1");
    let labels = [("zone", "z9"), ("rack", ""), ("room", "r1")].map(|(name, value)| (name.into(), value.into()));
    let set = SetStore { store_id: 1, labels: labels.into(), weight: Some(2.5), ..SetStore::default() };
    assert_eq!(member.apply(Op::SetStore(set)), PlacementApplyResult::Done);
    member.admit(1, "n1", "h7:1");
    let record = member.state.store(StoreId(1)).expect("known");
    let seen: Vec<(String, String)> = record.labels().into_iter().collect();
    let seen: Vec<(&str, &str)> = seen.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect();
    assert_eq!(seen, [("disk", "disk-1"), ("host", "host-1"), ("room", "r1"), ("zone", "z9")]);
    assert_eq!((record.weight, record.store.peer_addr.as_str()), (2.5, "h7:1"));
    assert!(matches!(
        member.apply(Op::SetStore(SetStore { store_id: 9, ..SetStore::default() })),
        PlacementApplyResult::Refused(_)
    ));
}

#[test]
fn a_drain_keeps_what_there_was_at_its_start_until_it_is_ended() {
    let mut member = Member::default();
    member.admit(0, "n1", "h1:1");
    let set = |member: &mut Member, drain, replicas| {
        let begun = Some(StoredDrain { since_ms: 7, replicas, leaders: 1 });
        member.apply(Op::SetStore(SetStore { store_id: 1, drain: Some(drain), begun, ..SetStore::default() }));
        member.state.store(StoreId(1)).and_then(|record| record.drain).map(|drain| drain.replicas)
    };
    assert_eq!(set(&mut member, true, 5), Some(5));
    assert_eq!(set(&mut member, true, 3), Some(5));
    assert_eq!(set(&mut member, false, 0), None);
}

#[test]
fn a_removed_store_never_comes_back_and_its_name_is_free_again() {
    let mut member = Member::default();
    member.admit(0, "n1", "h1:1");
    let remove = |why: &str| Op::RemoveStore(RemoveStore { store_id: 1, why: why.into() });
    assert_eq!(member.apply(remove("an operator removed it")), PlacementApplyResult::Done);
    assert_eq!(member.apply(remove("again")), PlacementApplyResult::Done);
    let again = member.admit(1, "n1", "h1:1");
    assert_eq!(again, PlacementApplyResult::Refused("s1 has been removed: an operator removed it".into()));
    assert!(matches!(member.apply(Op::HoldPeers(HoldPeers { store_id: 1 })), PlacementApplyResult::Refused(_)));
    assert_eq!(member.state.same_name_stores(&admit(0, "n1", "h1:1")), []);
    assert_eq!(member.admit(0, "n1", "h1:1"), PlacementApplyResult::Store(StoreId(2)));
}

#[test]
fn whoever_takes_the_place_of_a_store_removes_it() {
    let mut member = Member::default();
    member.admit(0, "n1", "h1:1");
    assert_eq!(member.apply(Op::HoldPeers(HoldPeers { store_id: 1 })), PlacementApplyResult::Done);
    let anew = admit(0, "n1", "h1:1");
    assert_eq!(member.state.same_name_stores(&anew), [StoreId(1)]);
    assert_eq!(
        member.apply(Op::AdmitStore(AdmitStore { replaces: vec![1], ..anew })),
        PlacementApplyResult::Store(StoreId(2))
    );
    let old = member.state.store(StoreId(1)).and_then(|record| record.removed.clone());
    assert_eq!(old.as_deref(), Some("its data directory was lost, and s2 replaced it"));
    assert_eq!(member.state.same_name_stores(&admit(2, "n1", "h1:1")), []);
}

#[test]
fn what_schedulers_go_by_is_kept_by_name() {
    let mut member = Member::default();
    member.apply(Op::FoundCluster(FoundCluster { cluster_id: 5, paused: vec!["merge".into()], ..Default::default() }));
    let pairs = |pairs: &[(&str, &str)]| pairs.iter().map(|(a, b)| ((*a).to_owned(), (*b).to_owned())).collect();
    let set = |pause: &str, resume: &str, settings: &[(&str, &str)]| {
        let (pause, resume) = (vec![pause.to_owned()], vec![resume.to_owned()]);
        Op::SetScheduling(SetScheduling { pause, resume, settings: pairs(settings) })
    };
    member.apply(set("hot", "merge", &[("split-bytes", "5"), ("replicas", "5")]));
    member.apply(set("repair", "none", &[("split-bytes", ""), ("merge-keys", "1")]));
    let kept = member.state.scheduling();
    assert_eq!(kept.paused.iter().map(String::as_str).collect::<Vec<_>>(), ["hot", "repair"]);
    assert_eq!(
        kept.settings,
        BTreeMap::from([("merge-keys", "1"), ("replicas", "5")].map(|(a, b)| (a.into(), b.into())))
    );
}

#[test]
fn the_list_of_proxies_is_kept_and_bounded() {
    let mut member = Member::default();
    let proxy = |member_id: u64| ProxyMember { member_id, name: format!("x{member_id}"), ..Default::default() };
    let listed = |member, gone| Op::ListProxy(ProxyListed { member: Some(member), gone });
    assert!(
        matches!(member.apply(listed(proxy(1), false)), PlacementApplyResult::Refused(_)),
        "there is no cluster yet"
    );
    member.apply(Op::FoundCluster(FoundCluster { cluster_id: 5, paused: vec!["merge".into()], ..Default::default() }));
    for id in 1..=PROXIES_KEPT_MAX as u64 {
        assert_eq!(member.apply(listed(proxy(id), false)), PlacementApplyResult::Done);
    }
    assert!(matches!(member.apply(listed(proxy(5_000), false)), PlacementApplyResult::Refused(_)));
    let moved = ProxyMember { client_urls: vec!["http://elsewhere:1".into()], ..proxy(1) };
    assert_eq!(member.apply(listed(moved.clone(), false)), PlacementApplyResult::Done, "a listed proxy may change");
    assert_eq!(member.state.proxy(1), Some(&moved));
    assert_eq!(member.apply(listed(proxy(2), true)), PlacementApplyResult::Done);
    assert_eq!(member.apply(listed(proxy(5_000), false)), PlacementApplyResult::Done);
    assert_eq!((member.state.proxy(2), member.state.proxies().len()), (None, PROXIES_KEPT_MAX));
    assert_eq!(member.state.cluster_id(), ClusterId(5));
    assert!(member.state.scheduling().paused.contains("merge"), "nothing else has changed");
}

#[test]
fn what_was_compacted_before_is_remembered() {
    let mut member = Member::default();
    assert_eq!(member.state.compacted_before(), None);
    let compact = |revision| Op::Compact(braid_control::pb::Compact { revision });
    assert_eq!(member.apply(compact(5)), PlacementApplyResult::Done);
    assert_eq!(member.state.compacted_before(), Some(-1));
    assert_eq!(member.apply(compact(5)), PlacementApplyResult::CompactedBefore);
    assert_eq!(member.apply(compact(9)), PlacementApplyResult::Done);
    assert_eq!(member.state.compacted_before(), Some(5));
}
