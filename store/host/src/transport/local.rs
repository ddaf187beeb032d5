//! The hosts of this process. Frames that arrive are passed to them, and frames between them need no network.

use std::collections::HashMap;
use std::fmt;
use std::sync::Arc;

use braid_proto::pb::Domain;
use parking_lot::RwLock;

use super::reachability::HostLinks;
use crate::Inbound;

type Hosts = HashMap<(Domain, u64), Arc<dyn Inbound>>;

/// Hosts by domain and id. Clones share everything. A process listens first, and registers its hosts when they are open.
#[derive(Clone, Default)]
pub struct LocalRegistry {
    hosts: Arc<RwLock<Hosts>>,
    links: HostLinks,
}

impl LocalRegistry {
    /// Registers host `host` of `domain`, which is open. Replaces an earlier one.
    pub fn register(&self, domain: Domain, host: u64, inbound: Arc<dyn Inbound>) {
        self.hosts.write().insert((domain, host), inbound);
    }

    /// Removes a host that is closed. Whatever arrives for it is rejected.
    pub fn unregister(&self, domain: Domain, host: u64) {
        self.hosts.write().remove(&(domain, host));
    }

    /// The host, if it is open in this process.
    pub fn get(&self, domain: Domain, host: u64) -> Option<Arc<dyn Inbound>> {
        self.hosts.read().get(&(domain, host)).cloned()
    }

    /// The links to hosts of other processes.
    pub(super) fn links(&self) -> &HostLinks {
        &self.links
    }
}

impl fmt::Debug for LocalRegistry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.hosts.read().keys()).finish()
    }
}
