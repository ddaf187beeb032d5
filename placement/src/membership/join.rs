//! How the leader admits a member again: its old peer is demoted and removed, and a learner with a new id is added, which becomes a voter
//! when it has the log.
//!
//! Each step is one change of the group. The leader remembers nothing between requests: it derives the next step from the group's current
//! peers, and from what the member itself says when it is asked back. So a request that arrives late or twice does no harm, and neither
//! does one from an earlier start of the member, or from another process under its name.

use std::time::Duration;

use braid_common::generation::Generation;
use braid_common::version_tracker::PeerRelease;
use braid_host::{ChangeRejected, PeerChange};
use braid_proto::id::{StoreId, Term};
use braid_proto::pb::{JoinRequest, JoinResponse, ListedMember, Peer, Region};
use tokio::time::Instant;

use crate::context::PlacementContext;
use crate::context::member_client::MemberStatusResult;
use crate::context::member_list::{self, MemberConfig};
use crate::membership::{change, dir_trust, force_new_cluster, lost_changes, replica_surge};
use crate::state::PlacementState;
use crate::state::state_machine::propose_change;
use crate::stores::overview::address;

/// How long the leader works on one request. The member repeats it.
const TIMEOUT: Duration = Duration::from_secs(5);
/// Pause between two attempts at a change that is not possible yet.
const PAUSE: Duration = Duration::from_millis(50);
/// Ids of peers that are added later start here. The ids of the group's first peers are lower.
const PEER_IDS_FROM: u64 = 100;

/// What a member needs next.
#[derive(Debug, PartialEq)]
enum JoinStep {
    Change(PeerChange),
    /// Nothing: its peer has just been added, with this id.
    Added(u64),
    /// Nothing: its peer has a vote, or should not have one.
    Joined(u64),
}

/// The next step for `member`, which says that its peer is `own` (0: none). `group` is the current group, `added` the peer that was added
/// for this request, and `learner` whether the member should have no vote.
fn next(group: &Region, member: StoreId, own: u64, added: u64, learner: bool) -> JoinStep {
    match group.peer_on(member) {
        // Each change of the group increases `conf_ver`, so ids are never reused, and later ones are higher.
        None => {
            let id = PEER_IDS_FROM + group.region_epoch().conf_ver;
            JoinStep::Change(PeerChange::AddLearner(Peer::learner(id, member.0)))
        }
        Some(peer) if peer.id == own && (!peer.learner || learner) => JoinStep::Joined(own),
        Some(peer) if peer.id == own => {
            JoinStep::Change(PeerChange::Voters { promote: vec![member], demote: Vec::new() })
        }
        Some(peer) if peer.id == added => JoinStep::Added(added),
        Some(peer) if peer.learner => JoinStep::Change(PeerChange::Remove(member)),
        Some(_) => JoinStep::Change(PeerChange::Voters { promote: Vec::new(), demote: vec![member] }),
    }
}

/// Why a request is rejected, given the answer of the member when it is asked back.
fn rejection_reason(request: &JoinRequest, says: &MemberStatusResult) -> Option<String> {
    match says {
        Err(why) => Some(format!("the member does not confirm the request at its address in --initial-cluster: {why}")),
        Ok(says) if says.peer_id != 0 && says.peer_id != request.peer_id => {
            Some(format!("the member is already peer {} and needs no new peer id", says.peer_id))
        }
        Ok(_) => None,
    }
}

/// Does the next steps for a member, as far as possible. Called by the leader of `term`, for one member at a time. `release` is
/// what the request states.
pub async fn join(context: &PlacementContext, term: Term, request: JoinRequest, release: PeerRelease) -> JoinResponse {
    if request.has_lost {
        force_new_cluster::compensate_for_another(context).await;
        return JoinResponse { is_made_up_for: true, ..Default::default() };
    }
    lost_changes::report(context, term, &request);
    let member = StoreId(request.member_id);
    let Some(handle) = context.peer() else { return waits("the placement group is not bootstrapped".to_owned()) };
    let _one_at_a_time = context.joining.lock().await;
    if let Some(why) = release.refusal(&format!("member {}", request.name), context.cluster_version()) {
        context.record_refusal(term, &why);
        return waits(why);
    }
    if let Some(refusal) = check_in(context, term, &request).await {
        return refusal;
    }
    if let Some(why) = rejection_reason(&request, &context.fetch_member_status(member.0).await) {
        return waits(why);
    }
    let deadline = Instant::now() + TIMEOUT;
    let mut added = 0;
    loop {
        let group = handle.region();
        let change = match next(&group, member, request.peer_id, added, context.is_learner(member.0)) {
            JoinStep::Added(peer_id) => return JoinResponse { peer_id, ..Default::default() },
            JoinStep::Joined(peer_id) => return JoinResponse { peer_id, joined: true, ..Default::default() },
            JoinStep::Change(change) => change,
        };
        if removes_voter(&change) {
            // Checked each time: since the last attempt the old directory may have come back, and with it the peer that would be removed.
            let says = context.fetch_member_status(member.0).await;
            let why = match rejection_reason(&request, &says) {
                None => dir_trust::rejection_reason(context, term, &group, member, &says.unwrap_or_default()).await,
                why => why,
            };
            if let Some(why) = why {
                return waits(why);
            }
        }
        match propose_change(&handle, term, &group, change.clone()).await {
            Ok(()) => {
                let now = match &change {
                    PeerChange::AddLearner(_) => "is a learner",
                    PeerChange::Voters { .. } => "was promoted or demoted",
                    PeerChange::Remove(_) => "had the peer of its old data directory removed",
                };
                tracing::info!(member = format!("{:016x}", member.0), now, "placement membership changed");
                if let PeerChange::AddLearner(peer) = change {
                    added = peer.id;
                }
            }
            Err(ChangeRejected::NotLeader) => return waits("the placement leader has changed".to_owned()),
            Err(why) if Instant::now() >= deadline => return waits(why.to_string()),
            Err(_) => tokio::time::sleep(PAUSE).await,
        }
    }
}

/// Looks a member up in the member list, and stores its name at its first start. Returns a response if the member may not join now.
async fn check_in(context: &PlacementContext, term: Term, request: &JoinRequest) -> Option<JoinResponse> {
    let id = request.member_id;
    match context.replica.read(|state| (state.member_list().members.is_empty(), state.listed_member(id).cloned())) {
        (true, _) => None,
        (false, None) => readmit(context, term, request).await,
        (false, Some(known)) if known.leaves => Some(waits("the member is being removed".to_owned())),
        (false, Some(known)) if known.name.is_empty() => {
            // From now on the member counts as started.
            let named = change::edit(context, term, |member_list| {
                let member = member_list::find(member_list, id)?;
                (member.name, member.is_new) = (request.name.clone(), true);
                replica_surge::maybe_start(context, term, member_list, id);
                Ok(())
            });
            if let Err(why) = named.await {
                return Some(waits(format!("its name cannot be stored: {why:?}")));
            }
            tracing::info!(name = request.name, member = format!("{id:016x}"), "new member started for the first time");
            None
        }
        (false, Some(_)) => None,
    }
}

/// Puts a server back on the member list that `--force-new-cluster` has taken off it, because regions may depend on its store. Returns a
/// response if the member may not join now.
async fn readmit(context: &PlacementContext, term: Term, request: &JoinRequest) -> Option<JoinResponse> {
    let is_recovered = context.generation() > Generation::FIRST;
    let found = context.replica.read(|state| survivor(state, request)).filter(|_| is_recovered);
    let Some(member) = found else { return Some(JoinResponse { removed: true, ..Default::default() }) };
    let peer_addr = address(&member.peer_urls[0]).to_owned();
    if let Err(why) =
        context.member_client.get_status(&MemberConfig { id: member.id, name: member.name.clone(), peer_addr }).await
    {
        return Some(waits(format!("the member does not respond at the address of its store: {why}")));
    }
    if let Err(why) = change::edit(context, term, |member_list| Ok(member_list::add(member_list, member, 0)?)).await {
        return Some(waits(format!("it cannot be readmitted: {why:?}")));
    }
    tracing::info!(name = request.name, "surviving server rejoined after --force-new-cluster");
    None
}

/// The entry for a server that is not on the member list, although its store belongs to the cluster. `member remove` removes the store
/// first.
fn survivor(state: &PlacementState, request: &JoinRequest) -> Option<ListedMember> {
    let (members, name) = (&state.member_list().members, &request.name);
    // A `braid placement` may have the same name as a `braid store`. It holds nothing that is needed.
    if !member_list::has_servers(state) || members.iter().any(|member| member.name == *name) {
        return None;
    }
    let stores = state.stores().filter(|record| record.name == *name && record.removed.is_none());
    let store = &stores.max_by_key(|record| record.store.id)?.store;
    let (scheme, _) = members.first()?.peer_urls.first()?.split_once("://")?;
    let peer_urls = vec![format!("{scheme}://{}", store.peer_addr)];
    Some(ListedMember { id: request.member_id, name: name.clone(), peer_urls, ..Default::default() })
}

fn waits(why: String) -> JoinResponse {
    JoinResponse { waits: why, ..Default::default() }
}

/// Whether this change takes the vote of a peer that the group may depend on.
fn removes_voter(change: &PeerChange) -> bool {
    matches!(change, PeerChange::Voters { demote, .. } if !demote.is_empty())
}

#[cfg(test)]
mod tests {
    use braid_proto::pb::{MemberResponse, RegionEpoch};

    use super::*;

    const MEMBER: StoreId = StoreId(3);

    fn group(conf_ver: u64, last: Option<Peer>) -> Region {
        let mut peers = vec![Peer::voter(1, 1), Peer::voter(2, 2)];
        peers.extend(last);
        Region { id: 1, epoch: Some(RegionEpoch { conf_ver, version: 1 }), peers, ..Default::default() }
    }

    #[test]
    fn the_old_peer_goes_before_the_new_one_comes() {
        let demote = PeerChange::Voters { promote: Vec::new(), demote: vec![MEMBER] };
        assert_eq!(next(&group(1, Some(Peer::voter(3, 3))), MEMBER, 0, 0, false), JoinStep::Change(demote));
        let removed = JoinStep::Change(PeerChange::Remove(MEMBER));
        assert_eq!(next(&group(2, Some(Peer::learner(3, 3))), MEMBER, 0, 0, false), removed);
        let added = JoinStep::Change(PeerChange::AddLearner(Peer::learner(103, 3)));
        assert_eq!(next(&group(3, None), MEMBER, 0, 0, false), added);
        assert_eq!(next(&group(4, Some(Peer::learner(103, 3))), MEMBER, 0, 103, false), JoinStep::Added(103));
        let promote = PeerChange::Voters { promote: vec![MEMBER], demote: Vec::new() };
        assert_eq!(next(&group(4, Some(Peer::learner(103, 3))), MEMBER, 103, 0, false), JoinStep::Change(promote));
        assert_eq!(next(&group(5, Some(Peer::voter(103, 3))), MEMBER, 103, 0, false), JoinStep::Joined(103));
    }

    #[test]
    fn a_learner_stays_one_until_it_is_promoted() {
        let learner = group(4, Some(Peer::learner(103, 3)));
        assert_eq!(next(&learner, MEMBER, 103, 0, true), JoinStep::Joined(103));
        let promote = PeerChange::Voters { promote: vec![MEMBER], demote: Vec::new() };
        assert_eq!(next(&learner, MEMBER, 103, 0, false), JoinStep::Change(promote));
    }

    #[test]
    fn a_folder_that_is_lost_once_more_gets_a_higher_id() {
        let demote = PeerChange::Voters { promote: Vec::new(), demote: vec![MEMBER] };
        assert_eq!(next(&group(5, Some(Peer::voter(103, 3))), MEMBER, 0, 0, false), JoinStep::Change(demote));
        let added = JoinStep::Change(PeerChange::AddLearner(Peer::learner(107, 3)));
        assert_eq!(next(&group(7, None), MEMBER, 0, 0, false), added);
        // A learner that its member does not know, because the leader that added it died.
        let removed = JoinStep::Change(PeerChange::Remove(MEMBER));
        assert_eq!(next(&group(8, Some(Peer::learner(107, 3))), MEMBER, 0, 0, false), removed);
    }

    #[test]
    fn a_member_that_takes_part_is_not_replaced() {
        let says = |peer_id| Ok(MemberResponse { member_id: 3, peer_id, ..Default::default() });
        let request = |peer_id| JoinRequest { member_id: 3, peer_id, ..Default::default() };
        assert_eq!(rejection_reason(&request(0), &says(0)), None);
        assert_eq!(rejection_reason(&request(103), &says(0)), None);
        assert_eq!(rejection_reason(&request(103), &says(103)), None);
        assert!(rejection_reason(&request(0), &says(3)).is_some(), "a late request from an earlier start");
        assert!(rejection_reason(&request(103), &says(107)).is_some());
        assert!(rejection_reason(&request(0), &Err("no answer".to_owned())).is_some());
    }
}
