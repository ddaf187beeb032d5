//! The addresses of hosts, from flags and from placement's responses. They can change while connections are running.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use braid_proto::pb::Domain;
use tokio::sync::watch;

use super::reachability::{HostContact, HostLinks};

/// `host:port` of every known host. Clones share everything. Grows with the cluster, because hosts are never removed.
#[derive(Clone, Debug, Default)]
pub struct AddressBook {
    entries: watch::Sender<Entries>,
    /// The links of the transport that uses this book.
    links: Arc<OnceLock<HostLinks>>,
}

type Entries = BTreeMap<(Domain, u64), Arc<str>>;

impl AddressBook {
    /// Sets the address of host `host` of `domain` (`host:port`). Open connections move to a new address.
    pub fn set(&self, domain: Domain, host: u64, address: &str) {
        if self.get(domain, host).as_deref() != Some(address) {
            self.entries.send_modify(|entries| _ = entries.insert((domain, host), address.into()));
        }
    }

    /// Where `host` of `domain` listens, if that is known.
    pub fn get(&self, domain: Domain, host: u64) -> Option<Arc<str>> {
        self.entries.borrow().get(&(domain, host)).cloned()
    }

    /// All known hosts of `domain`, ordered by id.
    pub fn all(&self, domain: Domain) -> Vec<(u64, Arc<str>)> {
        let entries = self.entries.borrow();
        entries
            .range((domain, 0)..=(domain, u64::MAX))
            .map(|((_, host), address)| (*host, Arc::clone(address)))
            .collect()
    }

    /// The hosts that `host`, which is in this process, wants to be in touch with, and whether it is, ordered by id. Empty if no transport
    /// uses this book.
    pub fn contacts(&self, domain: Domain, host: u64) -> Vec<HostContact> {
        self.links.get().map_or_else(Vec::new, |links| links.contacts(domain, host))
    }

    /// Connects the book to the links of the transport that uses it. The first call counts.
    pub(super) fn follow(&self, links: &HostLinks) {
        _ = self.links.set(links.clone());
    }

    pub fn changes(&self) -> watch::Receiver<Entries> {
        self.entries.subscribe()
    }

    /// Waits until the host's address is another one than `address`.
    pub(super) async fn moved(&self, domain: Domain, host: u64, address: &str) {
        _ = self.changes().wait_for(|entries| entries.get(&(domain, host)).is_none_or(|now| **now != *address)).await;
    }
}
