//! The flags that give a process its name, directory and addresses. Every local cluster of `loadtest` and of the tests gets them from here.

use std::path::Path;

use super::{ProcessRole, System};

/// One process. What its role does not need is left out.
#[derive(Debug, Clone, Copy)]
pub struct MemberCommandLine<'a> {
    /// What it does.
    pub role: ProcessRole,
    /// Unique in its cluster.
    pub name: &'a str,
    /// Not for a proxy.
    pub data_dir: &'a Path,
    /// Where it listens for clients.
    pub client: &'a str,
    /// Where it listens for other processes.
    pub listen: &'a str,
    /// Where other processes connect to it. None: it advertises neither this nor `client` by a flag.
    pub advertised: Option<&'a str>,
    /// Where a proxy or store finds the members of placement.
    pub placement: &'a [String],
    /// Of a store; none: the program's default.
    pub quota_bytes: Option<u64>,
}

impl MemberCommandLine<'_> {
    /// The arguments of the program. A member of placement still needs to be told who the others are.
    pub fn args(&self, system: System) -> Vec<String> {
        let mut args = match system {
            System::Braid => vec![self.role.command().to_owned()],
            System::Etcd => Vec::new(),
        };
        let (data_dir, placement) = (self.data_dir.display().to_string(), self.placement.join(","));
        let quota = self.quota_bytes.map(|bytes| bytes.to_string());
        let [is_proxy, is_placement, is_store] =
            [ProcessRole::Proxy, ProcessRole::Placement, ProcessRole::Store].map(|role| self.role.includes(role));
        let has_data = is_placement || is_store;
        for (applies, flag, value) in [
            (true, "--name", Some(self.name)),
            (has_data, "--data-dir", Some(data_dir.as_str())),
            (is_proxy, "--listen-client-urls", Some(self.client)),
            (is_proxy, "--advertise-client-urls", self.advertised.and(Some(self.client))),
            (has_data, "--listen-peer-urls", Some(self.listen)),
            (has_data, "--initial-advertise-peer-urls", self.advertised),
            (!is_placement, "--placement-endpoints", Some(placement.as_str())),
            (is_store, "--quota-backend-bytes", quota.as_deref()),
        ] {
            if applies && let Some(value) = value {
                args.extend([flag.to_owned(), value.to_owned()]);
            }
        }
        args
    }
}
