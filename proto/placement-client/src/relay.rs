//! Ways around broken links: a process that cannot reach a member or a store calls it through a placement member that can (rule V3).
//!
//! 1. A caller that gets no answer from an address reports it ([`RelayRoutes::report_unreachable`]). One search runs for each address.
//! 2. Unless the [pool](braid_common::pool) hears from the address, the search probes it through all members.
//! 3. If a member gets through, the address gets another chance, because it may only have been busy or starting. If it misses that, too,
//!    the member is its detour.
//! 4. While there is a detour, the search is repeated with growing pauses, until the address answers or no member gets through.
//!    Processes that lack CPU hear each other sooner or later. So the network is blamed only for a detour that lasts.
//!
//! Raft's messages take no detours: a majority does without the broken link.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use braid_common::generation::GenerationTracker;
use braid_common::pool::{self, PoolPeer};
use braid_proto::election_timing::plus_round_trips;
use braid_world::backoff::Backoff;
use braid_world::sabotage;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

/// Time limit for a probe of the address itself.
const DIRECT_TIMEOUT: Duration = Duration::from_millis(250);
/// Time limit for a probe through a member.
const RELAYED_TIMEOUT: Duration = Duration::from_secs(1);
/// The shortest pause between two searches for one address.
const PAUSE_MIN: Duration = Duration::from_millis(500);
/// Added to it while there is a detour.
const BACKOFF: Backoff = Backoff::new(PAUSE_MIN, Duration::from_secs(8));
/// A detour lasts if this many searches in a row have found it.
const LASTING_SEARCHES: u32 = 3;

/// The detours of a process. The default knows no members, and so finds none.
#[derive(Default)]
pub struct RelayRoutes {
    /// What calls to stores state, whichever way they take (rule G3).
    pub generations: GenerationTracker,
    /// The member through which each address is reached. Other addresses are dialled directly.
    vias: watch::Sender<BTreeMap<String, String>>,
    state: Mutex<RelayRoutesState>,
}

#[derive(Default)]
struct RelayRoutesState {
    /// Held, so that the pool keeps them connected.
    members: Vec<PoolPeer>,
    /// Notifies the search for each address of further doubts.
    searches: BTreeMap<String, Arc<Notify>>,
}

impl RelayRoutes {
    /// Sets the addresses of placement's members, and connects to new ones.
    pub(crate) fn set_members(&self, members: &[String]) {
        let mut state = self.state.lock();
        if !state.members.iter().map(PoolPeer::address).eq(members.iter().map(String::as_str)) {
            state.members = members.iter().map(|member| PoolPeer::at(member)).collect();
            state.members.iter().for_each(PoolPeer::probe_now);
        }
    }

    /// The member through which `address` is reached; `None`: directly.
    pub fn via(&self, address: &str) -> Option<String> {
        self.vias.borrow().get(address).cloned()
    }

    /// Resolves when `address` is no longer reached through `via`.
    pub async fn changed(&self, address: &str, via: Option<&str>) {
        _ = self.vias.subscribe().wait_for(|vias| vias.get(address).map(String::as_str) != via).await;
    }

    /// Resolves when the way through `via` has proved to be broken, and there is another one. Calls under way can then be given up.
    pub(crate) async fn bypassed(&self, address: &str, via: Option<&str>) {
        _ = self.vias.subscribe().wait_for(|vias| vias.get(address).is_some_and(|new| Some(new.as_str()) != via)).await;
    }

    /// `address` does not answer: looks for another way to it, in the background.
    pub fn report_unreachable(self: &Arc<Self>, address: &str) {
        let mut state = self.state.lock();
        if let Some(doubted) = state.searches.get(address) {
            return doubted.notify_one();
        }
        sabotage!(V3, return);
        if state.members.iter().all(|member| member.address() == address) {
            return;
        }
        let doubted = Arc::clone(state.searches.entry(address.to_owned()).or_default());
        tokio::spawn(keep_searching(Arc::downgrade(self), PoolPeer::at(address), doubted));
    }

    /// The member to go through; `None`: `peer` answers directly, or not at all.
    async fn search(&self, peer: &PoolPeer) -> Option<String> {
        if peer.responds_within(plus_round_trips(DIRECT_TIMEOUT)).await {
            return None;
        }
        let (address, begun) = (peer.address(), Instant::now());
        // A detour that works is kept, because calls may be lost when it changes.
        let via = match first_through(address, Vec::from_iter(self.via(address))).await {
            Some(via) => via,
            None => {
                let members = self.state.lock().members.iter().map(|member| member.address().to_owned()).collect();
                first_through(address, members).await?
            }
        };
        // A link that is merely long is not replaced by a longer way.
        let is_back = peer.responds_within(plus_round_trips(DIRECT_TIMEOUT).max(begun.elapsed())).await;
        (!is_back && peer.state() != pool::PeerHealth::Responsive).then_some(via)
    }

    fn set(&self, address: &str, via: Option<&str>) {
        if self.via(address).as_deref() == via {
            return;
        }
        match via {
            Some(via) => {
                tracing::info!(address, via, "relaying requests through a placement member");
                self.vias.send_modify(|vias| _ = vias.insert(address.to_owned(), via.to_owned()));
            }
            None => {
                tracing::info!(address, "direct connection restored");
                self.vias.send_modify(|vias| _ = vias.remove(address));
            }
        }
        metrics::gauge!("braid_detours").set(self.vias.borrow().len() as f64);
    }
}

async fn keep_searching(relay_routes: Weak<RelayRoutes>, peer: PoolPeer, doubted: Arc<Notify>) {
    let (mut backoff, mut found) = (BACKOFF, 0);
    while let Some(relay_routes) = relay_routes.upgrade() {
        let via = relay_routes.search(&peer).await;
        let is_kept = via.is_some() && relay_routes.via(peer.address()).is_some();
        found = if is_kept { found + 1 } else { 1 };
        if found == LASTING_SEARCHES {
            tracing::warn!(
                address = peer.address(),
                "process is reachable only through a placement member: check the network to it"
            );
        }
        relay_routes.set(peer.address(), via.as_deref());
        let pause = backoff.advance();
        let rest = async {
            sleep(PAUSE_MIN).await;
            // Without a detour, only a doubt that has come meanwhile is a reason to go on.
            timeout(if via.is_some() { pause } else { Duration::ZERO }, doubted.notified()).await
        };
        tokio::select! {
            biased;
            () = peer.wait_for_state(pool::PeerHealth::Responsive), if via.is_some() => relay_routes.set(peer.address(), None),
            doubt = rest => if doubt.is_err() && via.is_none() {
                return drop(relay_routes.state.lock().searches.remove(peer.address()));
            }
        }
    }
}

/// The first of `members` through which `address` responds.
async fn first_through(address: &str, members: Vec<String>) -> Option<String> {
    let mut probes = JoinSet::new();
    for member in members.into_iter().filter(|member| member != address) {
        let probe =
            timeout(plus_round_trips(RELAYED_TIMEOUT), PoolPeer::through(address, Some(&member)).link().responds());
        probes.spawn(async move { (probe.await == Ok(true)).then_some(member) });
    }
    loop {
        if let Ok(Some(member)) = probes.join_next().await? {
            return Some(member);
        }
    }
}

#[cfg(test)]
mod tests;
