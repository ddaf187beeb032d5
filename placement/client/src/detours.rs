//! Ways around broken links: a process that cannot reach a member or a store calls it through a placement member that can (rule V3).
//!
//! 1. A caller that gets no answer from an address reports it ([`Detours::doubt`]). One search runs for each address.
//! 2. The search probes the address itself, and then through all members.
//! 3. If a member gets through, the address gets another chance, because it may only have been busy or starting. If it misses that, too,
//!    and the first probe is still unanswered, the member is its detour.
//! 4. While there is a detour, the search is repeated with growing pauses, until the link works again or no member gets through.
//! 5. A late answer to the caller ([`Detours::answered`]) outweighs all probes. The direct ones need a new connection, which an overloaded
//!    process serves much later than the one that a member has open.
//!
//! Raft's messages take no detours: a majority does without the broken link.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

use braid_proto::elections::reach;
use braid_world::{sabotage, world};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tonic::transport::{Channel, Endpoint};

use crate::link::Link;

/// Time limit for a probe of the address itself.
const DIRECT_TIMEOUT: Duration = Duration::from_millis(250);
/// Time limit for a probe through a member.
const RELAYED_TIMEOUT: Duration = Duration::from_secs(1);
/// The shortest pause between two searches for one address.
const PAUSE_MIN: Duration = Duration::from_millis(500);
/// The longest pause while there is a detour.
const PAUSE_MAX: Duration = Duration::from_secs(8);

/// The detours of a process. The default knows no members, and so finds none.
#[derive(Default)]
pub struct Detours {
    /// The member through which each address is reached. Other addresses are dialled directly.
    vias: watch::Sender<BTreeMap<String, String>>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    members: Vec<String>,
    /// Connections to members, and to the addresses in `searches`.
    channels: BTreeMap<String, Channel>,
    searches: BTreeMap<String, Search>,
}

/// The search for a way to one address.
#[derive(Default)]
struct Search {
    doubted: Arc<Notify>,
    /// The address has answered directly since the last doubt.
    is_answered: bool,
    /// It has done so since the doubt that led to the probes under way.
    is_refuted: bool,
}

impl Detours {
    /// Sets the addresses of placement's members.
    pub(crate) fn know(&self, members: &[String]) {
        members.clone_into(&mut self.state.lock().members);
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
    pub fn doubt(self: &Arc<Self>, address: &str) {
        let mut state = self.state.lock();
        if let Some(search) = state.searches.get_mut(address) {
            search.is_answered = false;
            return search.doubted.notify_one();
        }
        sabotage!(V3, return);
        if state.members.iter().all(|member| member == address) {
            return;
        }
        let doubted = Arc::clone(&state.searches.entry(address.to_owned()).or_default().doubted);
        tokio::spawn(keep_searching(Arc::downgrade(self), address.to_owned(), doubted));
    }

    /// `address` has answered after all, on a direct connection. So it was only busy, and needs no detour.
    pub fn answered(&self, address: &str) {
        if let Some(search) = self.state.lock().searches.get_mut(address) {
            (search.is_answered, search.is_refuted) = (true, true);
        }
        self.set(address, None);
    }

    /// Takes the way that `probes` find, unless the address has answered.
    async fn decide(&self, address: &str, probes: impl Future<Output = Option<String>>) -> Option<String> {
        if let Some(search) = self.state.lock().searches.get_mut(address) {
            search.is_refuted = search.is_answered;
        }
        let found = probes.await;
        let state = self.state.lock();
        let via = found.filter(|_| state.searches.get(address).is_some_and(|search| !search.is_refuted));
        self.set(address, via.as_deref());
        via
    }

    /// A link to `address`, directly or through `via`. It connects when it is first used.
    pub(crate) fn link(&self, address: &str, via: Option<&str>) -> Result<Link, String> {
        match via {
            Some(via) => {
                Link::relayed(self.channel(via)?, address).ok_or_else(|| format!("{address} is not an address"))
            }
            None => self.channel(address).map(Link::direct),
        }
    }

    fn channel(&self, address: &str) -> Result<Channel, String> {
        let mut state = self.state.lock();
        if let Some(channel) = state.channels.get(address) {
            return Ok(channel.clone());
        }
        let endpoint = Endpoint::from_shared(format!("http://{address}"))
            .map_err(|error| format!("{address}: {error}"))?
            .connect_timeout(reach(Duration::from_secs(1)))
            .tcp_nodelay(true)
            .http2_keep_alive_interval(Duration::from_secs(5))
            .keep_alive_timeout(Duration::from_secs(3))
            .keep_alive_while_idle(true);
        Ok(state.channels.entry(address.to_owned()).or_insert(world::connect_lazily(endpoint)).clone())
    }

    /// The member to go through; `None`: `address` responds directly, or not at all.
    async fn search(&self, address: &str) -> Option<String> {
        let direct = self.link(address, None).ok()?;
        let relayed = async {
            // A detour that works is kept, because calls may be lost when it changes.
            if let Some(via) = self.first_through(address, Vec::from_iter(self.via(address))).await {
                return Some(via);
            }
            let members = self.state.lock().members.clone();
            self.first_through(address, members).await
        };
        choose(direct.clone().responds(), relayed, direct.responds()).await
    }

    /// The first of `members` through which `address` responds.
    async fn first_through(&self, address: &str, members: Vec<String>) -> Option<String> {
        let mut probes = JoinSet::new();
        for member in members.into_iter().filter(|member| member != address) {
            if let Ok(link) = self.link(address, Some(&member)) {
                probes.spawn(async move { responds(link, reach(RELAYED_TIMEOUT)).await.then_some(member) });
            }
        }
        loop {
            if let Ok(Some(member)) = probes.join_next().await? {
                return Some(member);
            }
        }
    }

    fn set(&self, address: &str, via: Option<&str>) {
        if self.via(address).as_deref() == via {
            return;
        }
        match via {
            Some(via) => {
                tracing::warn!(
                    address,
                    via,
                    "a process is reached only through a placement member: check the network to it"
                );
                self.vias.send_modify(|vias| _ = vias.insert(address.to_owned(), via.to_owned()));
            }
            None => {
                tracing::info!(address, "a process is called directly again");
                self.vias.send_modify(|vias| _ = vias.remove(address));
            }
        }
        metrics::gauge!("braid_detours").set(self.vias.borrow().len() as f64);
    }

    fn end_search(&self, address: &str) {
        let mut state = self.state.lock();
        state.searches.remove(address);
        if state.members.iter().all(|member| member != address) {
            state.channels.remove(address);
        }
    }
}

async fn keep_searching(detours: Weak<Detours>, address: String, doubted: Arc<Notify>) {
    let mut pause = PAUSE_MIN;
    while let Some(detours) = detours.upgrade() {
        let via = detours.decide(&address, detours.search(&address)).await;
        sleep(PAUSE_MIN).await;
        // Without a detour, only a doubt that has come meanwhile is a reason to go on.
        let wait = if via.is_some() { pause } else { Duration::ZERO };
        if timeout(wait, doubted.notified()).await.is_err() && via.is_none() {
            return detours.end_search(&address);
        }
        pause = (pause * 2).min(PAUSE_MAX);
    }
}

/// The member that `relayed` finds, unless one of two direct probes is answered. A busy process answers them all late, but in order.
async fn choose(
    first: impl Future<Output = bool>,
    relayed: impl Future<Output = Option<String>>,
    second: impl Future<Output = bool>,
) -> Option<String> {
    let mut first = pin!(first);
    let answer = timeout(reach(DIRECT_TIMEOUT), &mut first).await.ok();
    if answer == Some(true) {
        return None;
    }
    let detour = async {
        let begun = Instant::now();
        let via = relayed.await?;
        // A link that is merely long is not replaced by a longer way.
        let limit = reach(DIRECT_TIMEOUT).max(begun.elapsed());
        (!timeout(limit, second).await.unwrap_or(false)).then_some(via)
    };
    tokio::select! {
        biased;
        true = first, if answer.is_none() => None,
        via = detour => via,
    }
}

async fn responds(link: Link, limit: Duration) -> bool {
    timeout(limit, link.responds()).await.unwrap_or(false)
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn after<T>(ms: u64, answer: T) -> T {
        sleep(Duration::from_millis(ms)).await;
        answer
    }

    #[tokio::test(start_paused = true)]
    async fn a_busy_process_gets_no_detour() {
        for (first_ms, responds, has_detour) in
            [(400, true, false), (400, false, true), (0, false, true), (9_000, true, true)]
        {
            let via = choose(after(first_ms, responds), after(150, Some(String::new())), after(400, responds)).await;
            assert_eq!(via.is_some(), has_detour, "{first_ms} ms, {responds}");
        }
    }

    #[tokio::test]
    async fn a_late_answer_outweighs_the_probes() {
        let detours = Arc::new(Detours::default());
        detours.state.lock().searches.insert("store".to_owned(), Search::default());
        let found = || std::future::ready(Some("member".to_owned()));
        let stuttering = async {
            detours.answered("store");
            detours.doubt("store");
            found().await
        };
        assert_eq!(detours.decide("store", stuttering).await, None);
        assert!(detours.decide("store", found()).await.is_some(), "silent during a whole search");
        detours.answered("store");
        assert_eq!(detours.via("store"), None);
        assert_eq!(detours.decide("store", found()).await, None, "no doubt since");
    }
}
