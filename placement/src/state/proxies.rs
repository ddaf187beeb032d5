//! The proxies in the clients' member list, whether they are running or not.

use braid_control::pb::ProxyListed;
use braid_proto::pb::ProxyMember;

use super::rows::StateRow;
use super::{PlacementApplyResult, PlacementState, rejected};

/// How many proxies are stored at most. Every heartbeat of a proxy is answered with all of them.
pub const PROXIES_KEPT_MAX: usize = 1_000;

impl PlacementState {
    /// The listed proxies, by id.
    pub fn proxies(&self) -> impl ExactSizeIterator<Item = &ProxyMember> {
        self.proxies.values()
    }

    pub fn proxy(&self, member_id: u64) -> Option<&ProxyMember> {
        self.proxies.get(&member_id)
    }

    pub(super) fn list_proxy(&mut self, listed: ProxyListed) -> (PlacementApplyResult, Vec<StateRow>) {
        let ProxyListed { member, gone } = listed;
        let Some(member) = member.filter(|_| self.cluster_id.is_valid()) else {
            return rejected("proxies are listed only after the cluster has started".into());
        };
        let (row, known) = (StateRow::Proxy(member.member_id), self.proxies.contains_key(&member.member_id));
        match gone {
            true => _ = self.proxies.remove(&member.member_id),
            false if !known && self.proxies.len() >= PROXIES_KEPT_MAX => {
                return rejected(format!("{PROXIES_KEPT_MAX} proxies are already listed, which is the limit"));
            }
            false => _ = self.proxies.insert(member.member_id, member),
        }
        (PlacementApplyResult::Done, vec![row])
    }
}
