//! Where a process runs, as far as its labels, its kernel and its peer address tell.
//!
//! 1. A label that the operator has set always counts.
//! 2. Processes share a machine if they run on the same kernel, or have the same host in their peer addresses. A process that lacks a
//!    location label takes it from the stores on its machine, unless those disagree. Then its location stays unknown.
//! 3. If no store on a machine has the label `host`, the address of its oldest store names the machine. The kernel's id would change with
//!    every boot.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};

use braid_proto::id::StoreId;

use crate::failure_domains::{HOST, Labels};
use crate::map::RegionMap;

/// The host of `host:port`, spelled in one way.
pub fn host_of(peer_addr: &str) -> String {
    let host = peer_addr.rsplit_once(':').map_or(peer_addr, |(host, _)| host);
    let host = host.trim_matches(['[', ']']).trim_end_matches('.').to_ascii_lowercase();
    match host.parse::<IpAddr>() {
        Ok(IpAddr::V6(address)) if address.is_loopback() => Ipv4Addr::LOCALHOST.to_string(),
        Ok(address) => address.to_canonical().to_string(),
        Err(_) if host == "localhost" => Ipv4Addr::LOCALHOST.to_string(),
        Err(_) => host,
    }
}

/// Which processes share a machine, and what the labels of stores say about their machines.
#[derive(Clone, Debug, Default)]
pub struct Machines {
    /// The host of the first process on each kernel.
    first_hosts: BTreeMap<u64, String>,
    /// Hosts that do not name their machine, each with another host of that machine. There are no cycles.
    aliases: BTreeMap<String, String>,
    /// By machine and location label. `None`: its stores disagree.
    labels: BTreeMap<String, BTreeMap<String, Option<String>>>,
}

impl Machines {
    /// `stores` has the peer address, the kernel (0: unknown) and the labels of each store, the oldest first.
    pub fn new(location_labels: &[String], stores: Vec<(&str, u64, Labels)>) -> Self {
        let mut machines = Self::default();
        stores.iter().for_each(|(peer_addr, kernel, _)| machines.add_process(peer_addr, *kernel));
        for (peer_addr, _, labels) in stores {
            for (name, value) in labels.into_iter().filter(|(name, _)| name == HOST || location_labels.contains(name)) {
                let machine = machines.machine_of(host_of(peer_addr));
                let known = machines.labels.entry(machine).or_default().entry(name);
                known.or_insert_with(|| Some(value.clone())).take_if(|known| *known != value);
            }
        }
        machines
    }

    /// Puts the host of `peer_addr` on the machine of the earlier processes with this `kernel`.
    pub fn add_process(&mut self, peer_addr: &str, kernel: u64) {
        let first = self.first_hosts.entry(kernel).or_insert_with(|| host_of(peer_addr)).clone();
        let (own, first) = (self.machine_of(host_of(peer_addr)), self.machine_of(first));
        if kernel != 0 && own != first {
            self.aliases.insert(own, first);
        }
    }

    /// The labels of the process at `peer_addr`: its own, and those that follow from its machine.
    pub fn locate(&self, peer_addr: &str, mut own: Labels) -> Labels {
        let machine = self.machine_of(host_of(peer_addr));
        let known = self.labels.get(&machine);
        for (name, value) in known.into_iter().flatten().filter_map(|(name, value)| Some((name, value.as_ref()?))) {
            own.entry(name.clone()).or_insert_with(|| value.clone());
        }
        if !known.is_some_and(|known| known.contains_key(HOST)) {
            own.entry(HOST.to_owned()).or_insert(machine);
        }
        own
    }

    fn machine_of(&self, mut host: String) -> String {
        while let Some(other) = self.aliases.get(&host) {
            host.clone_from(other);
        }
        host
    }
}

/// Tells by a region's voters whether the region moves because the stores' locations change from `before` to `after`.
pub fn newly_crowded<'a>(
    before: &'a RegionMap,
    after: &'a RegionMap,
    replicas: usize,
) -> impl Fn(&[StoreId]) -> bool + 'a {
    let [was_crowded, is_crowded] = [before, after].map(|map| {
        let (best, mask) = (map.crowding_min(replicas), map.crowding_mask());
        move |voters: &[StoreId]| voters.len() == replicas && map.crowding(voters) & mask > best & mask
    });
    move |voters| is_crowded(voters) && !was_crowded(voters)
}

#[cfg(test)]
mod tests {
    use braid_scripts::rng::TestRng;

    use super::*;

    fn labels(text: &str) -> Labels {
        let pairs = text.split(',').filter_map(|pair| pair.split_once('='));
        pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
    }

    #[test]
    fn spellings_of_one_host_are_one_machine() {
        for (peer_addr, host) in [
            ("localhost:2380", "127.0.0.1"),
            ("[::1]:2380", "127.0.0.1"),
            ("127.0.0.2:2380", "127.0.0.2"),
            ("[::ffff:10.0.0.1]:1", "10.0.0.1"),
            ("[FD00:0::1]:1", "fd00::1"),
            ("Node1.example.:2390", "node1.example"),
        ] {
            assert_eq!(host_of(peer_addr), host);
        }
    }

    /// Each row has a store's peer address, its kernel, its own labels and its expected location.
    fn check(stores: &[(&str, u64, &str, &str)]) {
        let described = stores.iter().map(|&(peer_addr, kernel, own, _)| (peer_addr, kernel, labels(own)));
        let machines = Machines::new(&["zone".to_owned()], described.collect());
        for &(peer_addr, _, own, expected) in stores {
            assert_eq!(machines.locate(peer_addr, labels(own)), labels(expected), "{peer_addr}");
        }
    }

    #[test]
    fn missing_labels_come_from_the_machine_unless_its_stores_disagree() {
        check(&[
            ("node1:1", 1, "zone=a,disk=ssd", "zone=a,disk=ssd,host=node1"),
            ("10.0.0.1:2", 1, "", "zone=a,host=node1"),
            ("10.0.0.2:1", 0, "host=two", "host=two"),
            ("10.0.0.2:2", 0, "", "host=two"),
            ("nat:1", 0, "zone=a,host=x", "zone=a,host=x"),
            ("nat:2", 0, "zone=b,host=y", "zone=b,host=y"),
            ("nat:3", 0, "zone=a", "zone=a"),
            ("nat:4", 0, "", ""),
        ]);
    }

    #[test]
    fn processes_on_one_kernel_share_a_machine_unless_labels_say_otherwise() {
        check(&[("b:1", 1, "", "host=b"), ("a:1", 1, "", "host=b"), ("c:1", 2, "", "host=c")]);
        check(&[("a:1", 0, "", "host=a"), ("b:1", 0, "", "host=b")]);
        check(&[("a:1", 1, "host=x", "host=x"), ("b:1", 1, "host=y", "host=y")]);
        // After a reboot, the store that is still down has the earlier kernel.
        check(&[
            ("a:1", 2, "", "host=a"),
            ("b:1", 1, "", "host=a"),
            ("b:2", 2, "", "host=a"),
            ("c:1", 1, "", "host=a"),
        ]);
    }

    #[test]
    fn machines_are_the_groups_that_hosts_and_kernels_connect() {
        let mut rng = TestRng::new(1);
        for _ in 0..500 {
            let stores: Vec<(String, u64)> = (0..8).map(|_| (format!("h{}:1", rng.roll(8)), rng.below(6))).collect();
            let described = stores.iter().map(|(peer_addr, kernel)| (peer_addr.as_str(), *kernel, Labels::new()));
            let machines = Machines::new(&[], described.collect());
            let mut group = vec![&stores[0]];
            while let Some(next) = stores.iter().find(|next| {
                !group.contains(next) && group.iter().any(|one| one.0 == next.0 || (one.1 == next.1 && one.1 != 0))
            }) {
                group.push(next);
            }
            let locate = |store: &(String, u64)| machines.locate(&store.0, Labels::new());
            for store in &stores {
                assert_eq!(locate(store) == locate(&stores[0]), group.contains(&store), "{store:?} of {stores:?}");
            }
        }
    }
}
