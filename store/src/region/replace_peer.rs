//! Replaces peers of this store that are no longer usable, through ordinary changes of their regions' peers.
//!
//! | Peer                        | Its region                          | Then                                 |
//! |-----------------------------|-------------------------------------|--------------------------------------|
//! | its data is damaged         | gets another leader, and removes it | the store starts anew, without peers |
//! | given up with its directory | removes it                          |                                      |
//!
//! After that, placement's repair gives the region another peer, here or elsewhere.
//!
//! The region's leader is asked for the changes, in the same way as placement asks. It decides whether the region can do without the vote:
//! both sets of voters must respond. So a region that has no replica to spare loses none.
//!
//! A damaged block is in a file with rows of many regions, and RocksDB stops writing when it has to compact that file. So the whole
//! database is replaced. Once the store has no peers left, it begins with an empty database at its next start. Where it may, the process
//! restarts itself for that ([`braid_host::restart_process`]).

use std::collections::HashSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use braid_common::pool;
use braid_host::{Host, PeerHandle, has_quorum_without, may_restart, restart_process};
use braid_proto::id::{PeerId, RegionId, StoreId, Term};
use braid_proto::pb::change_peers_request::Change;
use braid_proto::pb::region_store_client::RegionStoreClient;
use braid_proto::pb::{
    ChangePeersRequest, ChangePeersResponse, ChangeVoters, EpochMismatch, LeaderCause, Peer, Refusal, Region, refusal,
};
use braid_store_client::RegionClient;
use braid_store_client::RequestContext;
use braid_store_client::route_table::Route;
use braid_store_core::pipeline::busy;
use braid_world::backoff::Backoff;
use tokio::sync::{Semaphore, oneshot};
use tokio::time::{Instant, sleep, timeout};

use super::{RegionPeer, StoreContext};

/// Limits how many regions are asked to remove a peer at the same time.
static TURNS: Semaphore = Semaphore::const_new(4);
/// Attempts for one region before others have their turn.
const ATTEMPTS_MAX: u32 = 8;
/// Time between two rounds of attempts.
const PAUSE: Duration = Duration::from_secs(1);
/// Time between two attempts to give leadership away. It stays short, because nobody serves the region until another voter takes over.
const HAND_OVER_BACKOFF: Backoff = Backoff::from_millis(100, 2_000);
/// How long a leader may take for a change, and a voter to take over leadership. This is longer than they take to give up themselves.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(12);

/// The data of the peer behind `me` is damaged. Gives its leadership in `term` away, and then replaces the store's database. Returns early
/// if another call is already doing that, or if the process may not restart itself.
pub async fn replace(me: Weak<RegionPeer>, term: Term) {
    /// One call per process is enough.
    static BEGUN: AtomicBool = AtomicBool::new(false);
    hand_over(me.clone(), term, 0).await;
    let Some(store) = me.upgrade().and_then(|region| region.peers.upgrade()) else { return };
    if !may_restart() || BEGUN.swap(true, Ordering::AcqRel) {
        return;
    }
    for round in 0.. {
        let mut all: Vec<Arc<RegionPeer>> = store.iter().map(|peer| Arc::clone(&peer)).collect();
        all.sort_unstable_by_key(|region| region.id());
        if all.is_empty() {
            return restart_process();
        }
        // The last replicas of a region stay where they are. If there are any, removing others would not help.
        let is_spare = |region: &Arc<RegionPeer>| {
            let handle = region.handle();
            has_quorum_without(&handle.region().peers, StoreId(handle.peer().store_id))
        };
        let spare = all.iter().all(is_spare);
        for region in all.into_iter().filter(|_| spare) {
            offer_leadership(region.handle(), region.handle().term(), round).await;
            let unfit = UnusablePeer::of(&region.handle().region(), PeerId(region.handle().peer().id));
            let cluster = Arc::clone(&region.context().cluster);
            drop(region);
            if let Some(unfit) = unfit {
                remove(&cluster, &unfit).await;
            }
        }
        sleep(PAUSE).await;
    }
}

/// Gives leadership away, for as long as the peer behind `me` leads `term`. The next leader decides what is in flight. If this peer leads
/// again later, because the voter that was asked first did not take over, call this for the new term with the next `turn`.
pub async fn hand_over(me: Weak<RegionPeer>, term: Term, turn: u32) {
    let mut backoff = HAND_OVER_BACKOFF;
    while let Some(region) = me.upgrade().filter(|region| !region.is_destroyed()) {
        let handle = region.handle().clone();
        drop(region);
        if offer_leadership(&handle, term, turn).await {
            return;
        }
        sleep(backoff.advance()).await;
    }
}

/// Offers leadership to each of the other voters once, while the peer leads `term`. Returns false if there are others and none has taken
/// over. A voter that fails to take over usually ends the term (rule O7), and then no other can be asked. So each `turn` begins with
/// another voter.
async fn offer_leadership(handle: &PeerHandle, term: Term, turn: u32) -> bool {
    if !handle.is_leader(term) {
        return true;
    }
    let (current, own) = (handle.region(), handle.peer().id);
    let silent = handle.report().map_or_else(Vec::new, |report| report.down_peers);
    let mut alone = true;
    for other in successors(&current.peers, own, turn) {
        alone = false;
        if silent.contains(&other.id) {
            continue;
        }
        let (sender, receiver) = oneshot::channel();
        handle.transfer_leader_with_cause(
            term,
            PeerId(other.id),
            LeaderCause::Damaged,
            Box::new(move |ended| _ = sender.send(ended)),
        );
        match timeout(CHANGE_TIMEOUT, receiver).await {
            Ok(Ok(Ok(()))) => return true,
            ended => {
                tracing::debug!(region = %RegionId(current.id), to = %PeerId(other.id), ?ended, "leader transfer failed")
            }
        }
    }
    alone
}

/// The other voters. The first `turn` begins with the one after `own`, and each further one with the next. So if several peers cannot serve
/// and hand over to each other, every voter gets to lead.
fn successors(peers: &[Peer], own: u64, turn: u32) -> Vec<&Peer> {
    let at = peers.iter().position(|peer| peer.id == own).unwrap_or(0);
    let (before, after) = peers.split_at(at);
    let mut others: Vec<&Peer> = after.iter().chain(before).filter(|peer| !peer.learner && peer.id != own).collect();
    let first = turn as usize % others.len().max(1);
    others.rotate_left(first);
    others
}

/// Has regions remove the peers that `host` has given up, until none is missed. After a peer is removed, placement says when no
/// region relies on that peer any more.
pub async fn remove_lost_peers(host: Weak<Host>, context: Arc<StoreContext>) {
    let mut removed: HashSet<RegionId> = HashSet::new();
    loop {
        let missed = host.upgrade().map_or_else(Vec::new, |host| host.lost_peers());
        if missed.is_empty() {
            return;
        }
        for (region, peer) in missed {
            let Some(unfit) = UnusablePeer::of(&region, peer).filter(|unfit| !removed.contains(&unfit.region())) else {
                continue;
            };
            if remove(&context.cluster, &unfit).await {
                removed.insert(unfit.region());
            }
        }
        sleep(PAUSE).await;
    }
}

/// A peer that its region has to remove.
struct UnusablePeer {
    /// The region with this peer in it. An older version of the region says nothing about the peer.
    known: Region,
    store: StoreId,
    peer: PeerId,
}

impl UnusablePeer {
    fn of(region: &Region, peer: PeerId) -> Option<Self> {
        let store = StoreId(region.peer(peer)?.store_id);
        Some(Self { known: region.clone(), store, peer })
    }

    fn region(&self) -> RegionId {
        self.known.region_id()
    }

    /// The next change to request from the leader of the region, which has these peers. `None` if this peer is not one of them.
    fn next(&self, peers: &[Peer]) -> Result<Option<Change>, String> {
        let Some(own) = peers.iter().find(|peer| peer.id == self.peer.0) else { return Ok(None) };
        if own.learner {
            return Ok(Some(Change::RemoveStore(self.store.0)));
        }
        // The epoch in the request makes sure that nobody else takes another vote away meanwhile.
        if !has_quorum_without(peers, self.store) {
            return Err("it cannot be rebuilt from other replicas".to_owned());
        }
        Ok(Some(Change::Voters(ChangeVoters { promote: Vec::new(), demote: vec![self.store.0] })))
    }
}

/// Asks until the region has removed the peer. Returns false if it does not do that now, or is not found. Callers pause then.
async fn remove(cluster: &RegionClient, unfit: &UnusablePeer) -> bool {
    // Never closed.
    let _turn = TURNS.acquire().await;
    let (region, peer) = (unfit.region(), unfit.peer);
    for attempt in 0..ATTEMPTS_MAX {
        let call = RequestContext::internal(CHANGE_TIMEOUT);
        let route = match route_of(cluster, &unfit.known, call).await {
            Ok(route) => route,
            Err(why) => {
                tracing::debug!(%region, %peer, why, "cannot find the replica's region");
                return false;
            }
        };
        match step(cluster, unfit, &route, attempt, call).await {
            Ok(true) => {
                tracing::info!(%region, %peer, "the region has removed this store's peer");
                return true;
            }
            Ok(false) => {}
            Err(why) => tracing::debug!(%region, %peer, why, "failed to remove the replica from its region"),
        }
    }
    false
}

/// Requests the next change. Returns true if nothing is left to change.
async fn step(
    cluster: &RegionClient,
    unfit: &UnusablePeer,
    route: &Route,
    attempt: u32,
    call: RequestContext,
) -> Result<bool, String> {
    if route.epoch.conf_ver < unfit.known.region_epoch().conf_ver {
        // The route may be older than the peer.
        cluster.router.learn(vec![unfit.known.clone()]);
        return Ok(false);
    }
    let leader = cluster.likely_leader(route, attempt);
    let change = match unfit.next(&route.peers) {
        Ok(Some(change)) => change,
        Ok(None) => return Ok(true),
        Err(why) => {
            // The route may be outdated.
            cluster.on_region_error(&route.range.start, leader, None, attempt, call).await;
            return Err(why);
        }
    };
    let request = ChangePeersRequest { region_id: route.region.0, epoch: Some(route.epoch), change: Some(change) };
    let (refusal, ended) = match request_change(cluster.address(leader), request).await {
        Ok(ChangePeersResponse { region: Some(region), refusal: None, .. }) => {
            // The next change is for the region as it is now.
            let current = EpochMismatch { current: vec![region] };
            (Some(Refusal { reason: Some(refusal::Reason::EpochMismatch(current)) }), Ok(false))
        }
        Ok(ChangePeersResponse { refusal: Some(refusal), .. }) => {
            let why = format!("{leader} refuses: {refusal:?}");
            (Some(refusal), Err(why))
        }
        Ok(ChangePeersResponse { failed, .. }) => (Some(busy(&failed)), Err(failed)),
        Err(why) => (None, Err(format!("{leader}: {why}"))),
    };
    cluster.on_region_error(&route.range.start, leader, refusal, attempt, call).await;
    ended
}

/// The route of the region that was once `known`. After a merge and a split it may have none of its former keys.
async fn route_of(cluster: &RegionClient, known: &Region, call: RequestContext) -> Result<Arc<Route>, String> {
    let find = async |key: &[u8]| cluster.find(key, call).await.map_err(|status| status.message().to_owned());
    let route = find(&known.start).await?;
    if route.region == known.region_id() {
        return Ok(route);
    }
    let moved = cluster.router.locate(known.region_id(), call.deadline()).await.map_err(|why| why.to_string())?;
    let route = match moved {
        Some(moved) => find(&moved.start).await?,
        None => route,
    };
    match route.region == known.region_id() {
        true => Ok(route),
        false => Err(format!("its keys are in {}", route.region)),
    }
}

async fn request_change(address: Option<String>, request: ChangePeersRequest) -> Result<ChangePeersResponse, String> {
    let address = address.ok_or("its address is not known")?;
    let (peer, deadline) = (pool::PoolPeer::at(&address), Instant::now() + CHANGE_TIMEOUT);
    let change = async {
        // The deadline is stated on the leader's clock, which only an answer tells (rule P4).
        if peer.clock().is_none() && !peer.link().responds().await {
            return Err(tonic::Status::unavailable(format!("no response from {address}")));
        }
        RegionStoreClient::new(peer.link().until(deadline)).change_peers(request).await
    };
    let answer = timeout(CHANGE_TIMEOUT, change).await;
    let answer = answer.map_err(|_| "timed out waiting for a response".to_owned())?;
    answer.map(tonic::Response::into_inner).map_err(|status| status.message().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peers_that_hand_over_in_turn_reach_every_voter() {
        let peers = [Peer::voter(71, 1), Peer::learner(74, 4), Peer::voter(72, 2), Peer::voter(73, 3)];
        let next = |own, turn| successors(&peers, own, turn).iter().map(|peer| peer.id).collect::<Vec<_>>();
        assert_eq!([71, 72, 73].map(|own| next(own, 0)), [[72, 73], [73, 71], [71, 72]]);
        // 72 has not taken over, and 71 leads again.
        assert_eq!([1, 2].map(|turn| next(71, turn)), [[73, 72], [72, 73]]);
        assert!(successors(&peers[..2], 71, 1).is_empty());
    }

    #[test]
    fn a_vote_is_taken_before_the_peer_goes_and_only_where_others_are_a_majority() {
        let three = [Peer::voter(71, 1), Peer::voter(72, 2), Peer::voter(73, 3)];
        let region = Region { id: 7, peers: three.to_vec(), ..Region::default() };
        let unfit = UnusablePeer::of(&region, PeerId(72)).expect("it is one of the region's");
        let next = |peers: &[Peer]| unfit.next(peers);
        let demoted = ChangeVoters { promote: Vec::new(), demote: vec![2] };
        assert_eq!(next(&three), Ok(Some(Change::Voters(demoted))));
        assert_eq!(next(&[three[0], Peer::learner(72, 2)]), Ok(Some(Change::RemoveStore(2))));
        assert_eq!(next(&[three[0], Peer::learner(83, 2)]), Ok(None), "another one is there already");
        assert!(next(&three[..2]).is_err(), "one replica would be left");
    }
}
