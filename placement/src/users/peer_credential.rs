//! Gets the credential of peer ports to separate proxies before it is required (docs/decisions/tls-and-credential.md).
//!
//! Members and stores can fetch it at any time, because members can call them back at their recorded addresses. A proxy has neither such an
//! address nor a data directory. So it gets the credential only from responses to its heartbeats, or from its flag.

use std::time::Duration;

use braid_proto::election_timing::plus_round_trips;
use braid_proto::id::Term;
use tokio::time::{Instant, sleep};

use crate::context::{LeaderCache, PlacementContext};
use crate::state::PlacementState;

/// A proxy gets the credential with one heartbeat, and presents it with the next. Shorter than clients wait.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Waits until every running proxy presents the credential that is about to be required.
///
/// # Errors
/// What to do about a proxy that does not.
pub async fn await_proxies(context: &PlacementContext, term: Term) -> Result<(), String> {
    let deadline = Instant::now() + plus_round_trips(HANDOVER_TIMEOUT);
    while let Some(name) = proxy_without_credential(context, term) {
        if Instant::now() >= deadline {
            return Err(format!(
                "{name} has not received the credential of the peer ports, and would be locked out: restore its connection or stop \
                 it, and try again"
            ));
        }
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

fn proxy_without_credential(context: &PlacementContext, term: Term) -> Option<String> {
    let (leader_cache, credential) =
        (context.leader_cache(term), context.replica.read(PlacementState::peer_credential));
    let mut proxies = leader_cache.releases.proxies(Instant::now()).map(|(_, proxy)| proxy);
    let lacking = proxies.find(|proxy| proxy.credential.as_ref().is_some_and(|held| held.presented != credential));
    lacking.map(|proxy| proxy.name.clone())
}

/// The ids and names of the running proxies that a restart would lock out.
pub fn unconfigured_proxies(state: &PlacementState, leader_cache: &LeaderCache) -> Vec<(u64, String)> {
    if !state.users().is_enabled() {
        return Vec::new();
    }
    let credential = state.peer_credential();
    let unconfigured = leader_cache.releases.proxies(Instant::now()).filter(|(_, proxy)| {
        proxy.credential.as_ref().is_some_and(|held| !held.is_configured || held.presented != credential)
    });
    unconfigured.map(|(id, proxy)| (id, proxy.name.clone())).collect()
}
