//! Adding and removing members: etcd's `member add`, `remove`, `promote` and `update`, and alarms raised by administrators.
//!
//! ```text
//!  a client's request ──► change ──► the list ──┬──► join    a process on the list gets a peer of placement's group
//!                         (checked)  (committed │
//!                                    by the     ├──► leave   a member that leaves: its store is drained, its peer ends,
//!                                    group)     │            and then it is taken off the list
//!                                               └──► the clients' member list, addresses, the number of replicas
//! ```
//!
//! The member list is what administrators requested, and raft's configuration follows it, one change at a time. A new leader continues
//! where the previous one stopped. A cluster whose members have never changed has no member list: its members are those of
//! `--initial-cluster`.
//!
//! This file is the pure part: what the member list means, and which changes etcd would reject.

use std::collections::BTreeSet;

use braid_proto::error::{self, EtcdStatus};
use braid_proto::id::StoreId;
use braid_proto::length_limits::NAME_BYTES_MAX;
use braid_proto::pb::{ListedMember, MemberList};

use crate::state::{PlacementState, StoreRecord};
use crate::stores::overview::address;

/// The most members that a new placement group can have, and up to which members can be added. More would slow down its writes. An even
/// number survives no more losses than the odd one below it.
pub const MEMBERS_MAX: usize = 7;

/// A placement member, as the administrator configures it.
#[derive(Clone, Debug)]
pub struct MemberConfig {
    /// Its id, the same on every member.
    pub id: u64,
    pub name: String,
    /// Where it listens, as `host:port`.
    pub peer_addr: String,
}

/// The members on the member list that have been started; `None`: there is no member list.
pub fn members(member_list: &MemberList) -> Option<Vec<MemberConfig>> {
    let started = member_list.members.iter().filter(|member| is_started(member));
    let config = |member: &ListedMember| MemberConfig {
        id: member.id,
        name: member.name.clone(),
        peer_addr: member.peer_urls.first().map(|url| address(url).to_owned()).unwrap_or_default(),
    };
    (!member_list.members.is_empty()).then(|| started.map(config).collect())
}

pub fn is_started(member: &ListedMember) -> bool {
    !member.name.is_empty()
}

/// The URL of a new member. etcd accepts several; here each member has exactly one.
///
/// # Errors
/// The same error as in etcd, if there is not exactly one URL or it is invalid or too long.
pub fn peer_url(urls: &[String]) -> Result<String, EtcdStatus> {
    let [url] = urls else { return Err(error::MEMBER_BAD_URLS) };
    let url = url.trim();
    let is_good = url.split_once("://").is_some_and(|(scheme, address)| {
        let port = address.rsplit_once(':').filter(|(host, _)| !host.is_empty()).map(|(_, port)| port.parse::<u16>());
        matches!(scheme, "http" | "https") && matches!(port, Some(Ok(_)))
    });
    if is_good && url.len() <= NAME_BYTES_MAX { Ok(url.to_owned()) } else { Err(error::MEMBER_BAD_URLS) }
}

/// How many of these members are voters, and how many of those fulfil a condition.
fn voters<'a>(
    members: impl Iterator<Item = &'a ListedMember>,
    condition: impl Fn(&ListedMember) -> bool,
) -> (usize, usize) {
    let voters = members.filter(|member| !member.learner);
    voters.fold((0, 0), |(all, good), member| (all + 1, good + usize::from(condition(member))))
}

/// How many of `members` are a majority.
pub fn quorum(members: usize) -> usize {
    members / 2 + 1
}

/// Whether a member may be added: with one more voter, the started members would still be a majority, and so would those that respond,
/// which are in `active`. A learner needs only the latter.
///
/// # Errors
/// The error of etcd, if not.
pub fn may_add(member_list: &MemberList, learner: bool, active: &[u64]) -> Result<(), EtcdStatus> {
    let (all, started) = voters(member_list.members.iter(), is_started);
    // A cluster of one can always grow.
    if !learner && (all, started) != (1, 1) && started < quorum(all + 1) {
        return Err(error::MEMBER_NOT_ENOUGH_STARTED);
    }
    let (_, up) = voters(member_list.members.iter(), |member| active.contains(&member.id));
    if all > 1 && up < quorum(all + 1) { Err(error::UNHEALTHY) } else { Ok(()) }
}

/// Whether the started members would still be a majority if a learner, which has been started, became a voter.
///
/// # Errors
/// The error of etcd, if not.
pub fn may_promote(member_list: &MemberList) -> Result<(), EtcdStatus> {
    let (all, started) = voters(member_list.members.iter(), is_started);
    if started + 1 >= quorum(all + 1) { Ok(()) } else { Err(error::MEMBER_NOT_ENOUGH_STARTED) }
}

/// Whether a member may be removed: the started members would still be a majority without it, and so would those that respond, which are in
/// `active`. If that is `None`, it is enough that another member stays. Members that are already leaving do not count.
///
/// # Errors
/// The error of etcd, if not.
pub fn may_remove(member_list: &MemberList, id: u64, active: Option<&[u64]>) -> Result<(), EtcdStatus> {
    if member_list.members.iter().any(|member| member.id == id && member.learner) {
        return Ok(());
    }
    let rest = || member_list.members.iter().filter(|member| member.id != id && !member.leaves);
    let Some(active) = active else {
        return if rest().next().is_some() { Ok(()) } else { Err(error::MEMBER_NOT_ENOUGH_STARTED) };
    };
    let (all, started) = voters(rest(), is_started);
    if started < quorum(all) {
        return Err(error::MEMBER_NOT_ENOUGH_STARTED);
    }
    let (_, up) = voters(rest(), |member| active.contains(&member.id));
    // A member that is down does not count towards the majority now.
    if active.contains(&id) && up < quorum(all) { Err(error::UNHEALTHY) } else { Ok(()) }
}

/// Adds a new member.
///
/// # Errors
/// The error of etcd, if that is not possible.
pub fn add(member_list: &mut MemberList, new: ListedMember, learners_max: usize) -> Result<(), EtcdStatus> {
    reject_known_url(member_list, new.id, &new.peer_urls)?;
    let learners = member_list.members.iter().filter(|member| member.learner).count();
    if new.learner && learners >= learners_max {
        return Err(error::TOO_MANY_LEARNERS);
    }
    member_list.members.push(new);
    member_list.members.sort_unstable_by_key(|member| member.id);
    Ok(())
}

/// Fails if another member than `id` has one of these URLs.
pub fn reject_known_url(member_list: &MemberList, id: u64, urls: &[String]) -> Result<(), EtcdStatus> {
    let mut others = member_list.members.iter().filter(|member| member.id != id);
    let is_known = others.any(|member| member.peer_urls.iter().any(|url| urls.contains(url)));
    if is_known { Err(error::PEER_URL_EXISTS) } else { Ok(()) }
}

/// The member with this id, to be changed.
///
/// # Errors
/// There is no such member.
pub fn find(member_list: &mut MemberList, id: u64) -> Result<&mut ListedMember, EtcdStatus> {
    member_list.members.iter_mut().find(|member| member.id == id).ok_or(error::MEMBER_NOT_FOUND)
}

/// The learner with this id, to be changed.
///
/// # Errors
/// There is no such member, or it has a vote.
pub fn learner(member_list: &mut MemberList, id: u64) -> Result<&mut ListedMember, EtcdStatus> {
    let member = find(member_list, id)?;
    if member.learner { Ok(member) } else { Err(error::MEMBER_NOT_LEARNER) }
}

/// The stores in the process of a member, identified by their address and name. Without those that were removed.
pub fn stores_of(state: &PlacementState, member: &ListedMember) -> Vec<StoreId> {
    let heard = state.proxy(member.id).into_iter().flat_map(|proxy| &proxy.peer_urls);
    let addresses: Vec<&str> = member.peer_urls.iter().chain(heard).map(|url| address(url)).collect();
    let there = |record: &&StoreRecord| record.removed.is_none() && addresses.contains(&&*record.store.peer_addr);
    // Servers may move without telling anyone, so another one may be at an address of this member by now. The name of a member that has not
    // been started yet is not known.
    let is_others = |name: &str| state.member_list().members.iter().any(|other| other.name == name);
    let is_its = |record: &&StoreRecord| match member.name.is_empty() {
        true => !is_others(&record.name),
        false => record.name == member.name,
    };
    state.stores().filter(there).filter(is_its).map(|record| StoreId(record.store.id)).collect()
}

/// Whether any member on the member list has a store in its process.
pub fn has_servers(state: &PlacementState) -> bool {
    state.member_list().members.iter().any(|member| !stores_of(state, member).is_empty())
}

/// Whether a member's store should have voters of regions: not if the member is leaving, nor if it is a learner.
pub fn holds_copies(member: &ListedMember) -> bool {
    !member.leaves && !member.learner
}

/// Stores that should have no voters, because their member is leaving, or is a learner.
pub fn stores_to_empty(state: &PlacementState) -> BTreeSet<StoreId> {
    let members = state.member_list().members.iter().filter(|member| !holds_copies(member));
    members.flat_map(|member| stores_of(state, member)).collect()
}

/// Stores that get a learner of every region, because their member is a learner, and every region gets a voter there after its promotion.
pub fn learner_stores(state: &PlacementState) -> BTreeSet<StoreId> {
    let learns = |_: &&ListedMember| state.member_list().surge || voter_slots(state) < replicas_wanted(state);
    let learners = state.member_list().members.iter().filter(|member| member.learner && !member.leaves);
    learners.filter(learns).flat_map(|member| stores_of(state, member)).collect()
}

/// The replication factor, if an administrator has set it.
pub fn replicas_set(state: &PlacementState) -> Option<usize> {
    state.scheduling().settings.get("replicas").and_then(|set| set.parse().ok())
}

/// Whether a member's `--replicas` has fixed the replication factor. Releases up to 0.6 recorded only its value, or 3 without the flag.
pub fn has_fixed_replicas(member_list: &MemberList) -> bool {
    member_list.has_fixed_replicas || ![0, 3].contains(&member_list.replicas_max)
}

/// How many replicas regions should have if there are enough servers; 0 if the cluster is as it was founded, and has no setting.
pub fn replicas_wanted(state: &PlacementState) -> usize {
    let MemberList { replicas_max, grown_replicas, .. } = *state.member_list();
    replicas_set(state).unwrap_or(replicas_max.max(grown_replicas) as usize)
}

/// The replication factor in effect: as many as wanted, or one for each server if there are fewer. Members without stores lower nothing.
/// `None` if the members have never changed.
pub fn replica_count(state: &PlacementState) -> Option<usize> {
    let most = if has_servers(state) { voter_slots(state) } else { usize::MAX };
    (!state.member_list().members.is_empty()).then(|| replicas_wanted(state).min(most).max(1))
}

/// How many voters regions get during a surge: one on each server. 0 without a surge.
pub fn surge_voters(state: &PlacementState) -> usize {
    let MemberList { members, surge, .. } = state.member_list();
    if *surge { members.iter().filter(|member| holds_copies(member)).count().min(voter_slots(state)) } else { 0 }
}

/// How many processes can have voters. A member whose store was given up still counts, because it will come back with another store.
pub fn voter_slots(state: &PlacementState) -> usize {
    let emptied = stores_to_empty(state);
    let stays = |record: &&StoreRecord| {
        let is_there = record.removed.is_none() && !emptied.contains(&StoreId(record.store.id));
        let is_member = |member: &ListedMember| member.name == record.name && holds_copies(member);
        is_there || state.member_list().members.iter().any(is_member)
    };
    let places: BTreeSet<&str> = state.stores().filter(stays).map(|record| record.name.as_str()).collect();
    places.len()
}

#[cfg(test)]
mod tests {
    use braid_control::pb::placement_command::Op;
    use braid_control::pb::{AdmitStore, FoundCluster, ProxyListed};
    use braid_proto::pb::ProxyMember;

    use super::*;

    fn member(id: u64, name: &str) -> ListedMember {
        ListedMember { id, name: name.to_owned(), peer_urls: vec![format!("http://h{id}:1")], ..Default::default() }
    }

    /// A member list with this many members that have been started, and this many that have not.
    fn roll(started: u64, added: u64) -> MemberList {
        let started = (1..=started).map(|id| member(id, &format!("n{id}")));
        let added = (101..=100 + added).map(|id| member(id, ""));
        MemberList { members: started.chain(added).collect(), ..Default::default() }
    }

    #[test]
    fn a_server_at_the_former_address_of_another_one_has_its_own_store() {
        let mut state = PlacementState::default();
        for (name, addr) in [("n1", "h3:1"), ("n2", "h1:1")] {
            let (name, peer_addr) = (name.to_owned(), addr.to_owned());
            state.apply(Op::AdmitStore(AdmitStore { name, peer_addr, ..AdmitStore::default() }));
        }
        let moved = ProxyMember { member_id: 1, peer_urls: vec!["http://h3:1".to_owned()], ..ProxyMember::default() };
        state.apply(Op::FoundCluster(FoundCluster { cluster_id: 7, ..FoundCluster::default() }));
        state.apply(Op::ListProxy(ProxyListed { member: Some(moved), gone: false }));
        state.apply(Op::SetMembers(roll(2, 0)));
        assert_eq!(stores_of(&state, &member(1, "n1")), [StoreId(1)]);
        assert_eq!(stores_of(&state, &member(1, "")), [], "a new member was added with an address that is in use");
    }

    #[test]
    fn only_servers_with_a_vote_decide_how_many_replicas_there_are() {
        let with_stores = |names: [&str; 2], member_list: MemberList| {
            let mut state = PlacementState::default();
            for (name, addr) in names.into_iter().zip(["h1:1", "h2:1"]) {
                let (name, peer_addr) = (name.to_owned(), addr.to_owned());
                state.apply(Op::AdmitStore(AdmitStore { name, peer_addr, ..AdmitStore::default() }));
            }
            state.apply(Op::SetMembers(MemberList { replicas_max: 3, ..member_list }));
            (replica_count(&state), Vec::from_iter(learner_stores(&state)))
        };
        let mut two = roll(2, 0);
        assert_eq!(with_stores(["d1", "d2"], two.clone()), (Some(3), vec![]), "separate roles");
        assert_eq!(with_stores(["n1", "n2"], two.clone()), (Some(2), vec![]));
        two.members[1].learner = true;
        assert_eq!(with_stores(["n1", "n2"], two), (Some(1), vec![StoreId(2)]), "also before a promotion is requested");
    }

    #[test]
    fn no_change_takes_the_majority_from_those_that_run() {
        let refused = Err(error::MEMBER_NOT_ENOUGH_STARTED);
        for (started, added, may) in
            [(1, 0, true), (1, 1, false), (2, 0, true), (2, 1, false), (3, 1, true), (3, 2, false)]
        {
            let expected = if may { Ok(()) } else { refused };
            let active: Vec<u64> = (1..=started).collect();
            assert_eq!(may_add(&roll(started, added), false, &active), expected, "{started} run, {added} do not");
        }
        let may_remove = |member_list: &MemberList, id| may_remove(member_list, id, Some(&[1, 2, 3]));
        assert_eq!(may_remove(&roll(1, 0), 1), refused, "the last member");
        assert_eq!(may_remove(&roll(1, 1), 1), refused);
        assert_eq!(may_remove(&roll(1, 1), 101), Ok(()), "a member that was never started");
        assert_eq!(may_remove(&roll(3, 0), 2), Ok(()));
        assert_eq!(may_remove(&roll(2, 1), 2), refused);
        let mut leaving = roll(3, 0);
        for (id, may) in [(1, true), (2, true), (3, false)] {
            let expected = if may { Ok(()) } else { refused };
            assert_eq!(may_remove(&leaving, id), expected, "{id} is removed after those with lower ids");
            leaving.members[id as usize - 1].leaves = true;
        }
        assert_eq!(super::may_remove(&leaving, 3, None), refused, "the last member, whatever the client wants");
        assert_eq!(super::may_remove(&roll(2, 1), 2, None), Ok(()));
    }

    #[test]
    fn no_change_takes_the_majority_from_those_that_respond() {
        let refused = Err(error::UNHEALTHY);
        assert_eq!(may_add(&roll(3, 0), false, &[1, 2]), refused);
        assert_eq!(may_add(&roll(3, 0), true, &[1, 2]), refused, "a learner, too");
        // Of five members, the last one is down.
        let (mut five, active) = (roll(5, 0), Some(&[1, 2, 3, 4][..]));
        assert_eq!(may_remove(&five, 5, active), Ok(()));
        for (id, expected) in [(1, Ok(())), (2, Ok(())), (3, refused)] {
            assert_eq!(may_remove(&five, id, active), expected, "{id} is removed after those with lower ids");
            five.members[id as usize - 1].leaves = true;
        }
    }

    #[test]
    fn urls_are_judged_as_etcd_judges_them() {
        let url = |url: &str| peer_url(&[url.to_owned()]);
        assert_eq!(url(" http://h:1 "), Ok("http://h:1".to_owned()));
        assert_eq!(url("https://[::1]:2380"), Ok("https://[::1]:2380".to_owned()));
        for wrong in ["", "h:1", "http://h", "http://h:1/", "http://:1", "ftp://h:1", "http://h:99999"] {
            assert_eq!(url(wrong), Err(error::MEMBER_BAD_URLS), "{wrong}");
        }
        assert!(peer_url(&[]).is_err());
        assert!(url(&format!("http://{}:1", "h".repeat(NAME_BYTES_MAX))).is_err());
    }

    #[test]
    fn a_member_comes_once_and_learners_are_counted() {
        let mut member_list = roll(3, 0);
        let learner = |id| ListedMember { learner: true, ..member(id, "") };
        assert_eq!(add(&mut member_list, ListedMember { id: 9, ..member(2, "") }, 1), Err(error::PEER_URL_EXISTS));
        assert_eq!(add(&mut member_list, learner(7), 1), Ok(()));
        assert_eq!(add(&mut member_list, learner(8), 1), Err(error::TOO_MANY_LEARNERS));
        assert_eq!(add(&mut member_list, member(8, ""), 1), Ok(()));
        assert_eq!(may_add(&member_list, false, &[1, 2, 3]), Ok(()), "a learner does not count towards the majority");
        assert_eq!(members(&member_list).map_or(0, |members| members.len()), 3, "only started members");
        assert_eq!(members(&MemberList::default()).map(|members| members.len()), None);
    }
}
