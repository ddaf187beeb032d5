//! Where a process runs, as far as its labels and its peer address tell.
//!
//! 1. A label that the operator has set always counts.
//! 2. Processes with the same host in their peer addresses share a machine. A process that lacks a location label takes it from the stores
//!    on its machine, unless those disagree. Then its location stays unknown.
//! 3. If no store on a machine has the label `host`, the address names the machine.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};

use crate::failure_domains::{HOST, Labels};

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

/// What the labels of stores say about their machines.
#[derive(Debug, Default)]
pub struct Machines {
    /// The IP addresses that host names are known to stand for.
    aliases: BTreeMap<String, IpAddr>,
    /// By machine and location label. `None`: its stores disagree.
    labels: BTreeMap<String, BTreeMap<String, Option<String>>>,
}

impl Machines {
    /// `stores` has the peer address and the labels of each store.
    pub fn new<'a>(
        location_labels: &[String],
        aliases: BTreeMap<String, IpAddr>,
        stores: impl Iterator<Item = (&'a str, Labels)>,
    ) -> Self {
        let mut machines = Self { aliases, labels: BTreeMap::new() };
        for (peer_addr, labels) in stores {
            for (name, value) in labels.into_iter().filter(|(name, _)| name == HOST || location_labels.contains(name)) {
                let machine = machines.machine_of(peer_addr);
                let known = machines.labels.entry(machine).or_default().entry(name);
                known.or_insert_with(|| Some(value.clone())).take_if(|known| *known != value);
            }
        }
        machines
    }

    /// The labels of the process at `peer_addr`: its own, and those that follow from its machine.
    pub fn locate(&self, peer_addr: &str, mut own: Labels) -> Labels {
        let machine = self.machine_of(peer_addr);
        let known = self.labels.get(&machine);
        for (name, value) in known.into_iter().flatten().filter_map(|(name, value)| Some((name, value.as_ref()?))) {
            own.entry(name.clone()).or_insert_with(|| value.clone());
        }
        if !known.is_some_and(|known| known.contains_key(HOST)) {
            own.entry(HOST.to_owned()).or_insert(machine);
        }
        own
    }

    fn machine_of(&self, peer_addr: &str) -> String {
        let host = host_of(peer_addr);
        self.aliases.get(&host).map_or(host, IpAddr::to_string)
    }
}

#[cfg(test)]
mod tests {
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

    #[test]
    fn missing_labels_come_from_the_machine_unless_its_stores_disagree() {
        let stores = [
            ("node1:1", "zone=a,disk=ssd", "zone=a,disk=ssd,host=10.0.0.1"),
            ("10.0.0.1:2", "", "zone=a,host=10.0.0.1"),
            ("10.0.0.2:1", "host=two", "host=two"),
            ("10.0.0.2:2", "", "host=two"),
            ("nat:1", "zone=a,host=x", "zone=a,host=x"),
            ("nat:2", "zone=b,host=y", "zone=b,host=y"),
            ("nat:3", "zone=a", "zone=a"),
            ("nat:4", "", ""),
        ];
        let aliases = [("node1".to_owned(), IpAddr::from([10, 0, 0, 1]))].into();
        let labelled = stores.iter().map(|(peer_addr, own, _)| (*peer_addr, labels(own)));
        let machines = Machines::new(&["zone".to_owned()], aliases, labelled);
        for (peer_addr, own, expected) in stores {
            assert_eq!(machines.locate(peer_addr, labels(own)), labels(expected), "{peer_addr}");
        }
    }
}
