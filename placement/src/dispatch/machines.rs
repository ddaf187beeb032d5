//! Finds the host names that stand for the IP address of another store. Servers often have names in their peer URLs, whereas a store that
//! is added on a server's machine advertises its IP address. Nothing is looked up unless a cluster has both kinds.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::time::Duration;

use braid_planner::locations::host_of;
use braid_proto::id::Term;
use braid_world::backoff::Backoff;
use braid_world::world;
use tokio::time::{Instant, sleep};

use crate::context::PlacementContext;

/// Names are looked up again after this time, and when the hosts of stores change.
const REFRESH_INTERVAL: Duration = Duration::from_secs(60);
/// The pause after a look-up has failed.
const RETRY: Backoff = Backoff::from_millis(1_000, 60_000);

/// Keeps the dispatcher's aliases current for as long as it is polled.
pub async fn resolve_names(context: &PlacementContext, term: Term) {
    let (mut resolved, mut refresh_at, mut failures) = (BTreeSet::new(), Instant::now(), 0);
    loop {
        let hosts: BTreeSet<String> = context
            .replica
            .read(|state| state.present_stores().map(|record| host_of(&record.store.peer_addr)).collect());
        if hosts != resolved || Instant::now() >= refresh_at {
            failures = if resolve(context, term, &hosts).await { 0 } else { failures + 1 };
            let pause = if failures == 0 { REFRESH_INTERVAL } else { RETRY.after(failures - 1) };
            (resolved, refresh_at) = (hosts, Instant::now() + pause);
        }
        sleep(context.setup.tick).await;
    }
}

/// Returns whether all look-ups have succeeded.
async fn resolve(context: &PlacementContext, term: Term, hosts: &BTreeSet<String>) -> bool {
    let mut has_succeeded = true;
    let addresses: BTreeSet<IpAddr> = hosts.iter().filter_map(|host| host.parse().ok()).collect();
    context.leader_cache(term).dispatch.aliases.retain(|name, _| hosts.contains(name));
    for name in hosts.iter().filter(|host| !addresses.is_empty() && host.parse::<IpAddr>().is_err()) {
        // After a failure, the last result stays.
        let Ok(found) = world::look_up(&format!("{name}:0")).await else {
            has_succeeded = false;
            continue;
        };
        let is_local = |address: IpAddr| UdpSocket::bind((address, 0)).is_ok();
        let mut leader_cache = context.leader_cache(term);
        match alias(&found, &addresses, is_local) {
            Some(address) => leader_cache.dispatch.aliases.insert(name.clone(), address),
            None => leader_cache.dispatch.aliases.remove(name),
        };
    }
    has_succeeded
}

/// The one of the stores' `addresses` for which a name stands that resolves to `found`. Many systems resolve their own name to a loopback
/// address. Then it stands for the address that `is_local`.
fn alias(found: &[SocketAddr], addresses: &BTreeSet<IpAddr>, is_local: impl Fn(IpAddr) -> bool) -> Option<IpAddr> {
    let matching = addresses.iter().find(|address| found.iter().any(|found| found.ip() == **address));
    if matching.is_some() || !found.iter().any(|found| found.ip().is_loopback()) {
        return matching.copied();
    }
    let mut local = addresses.iter().copied().filter(|address| !address.is_loopback() && is_local(*address));
    local.next().filter(|_| local.next().is_none())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_stands_for_the_address_of_a_store_on_its_machine() {
        let [first, second, other] = [1, 2, 9].map(|last| IpAddr::from([10, 0, 0, last]));
        let alias_of = |found: IpAddr, local: &[IpAddr]| {
            alias(&[(found, 0).into()], &[first, second].into(), |address| local.contains(&address))
        };
        assert_eq!(alias_of(second, &[first]), Some(second));
        assert_eq!(alias_of(other, &[first]), None);
        let own_name = IpAddr::from([127, 0, 1, 1]);
        assert_eq!(alias_of(own_name, &[first]), Some(first));
        assert_eq!(alias_of(own_name, &[first, second]), None, "this system can bind any address");
    }
}
