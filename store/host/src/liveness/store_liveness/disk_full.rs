//! What a region has no room for. Hosts name their [`Shortage`] in every message about support, so this needs neither placement nor a
//! message for each region.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use braid_proto::pb::{Peer, Shortage};

use super::{MonotonicTime, SupportTable};
use crate::admin::conf_change::{votes_new, votes_old};
use crate::disk_space::DiskSpace;

/// For how long the room of an unresponsive host counts. After that, its regions have only the room of their other voters.
pub(super) const REMEMBERED: Duration = Duration::from_secs(2);

impl SupportTable {
    /// This host's disk space.
    pub fn disk_space(&self) -> &Arc<DiskSpace> {
        &self.disk_space
    }

    /// Whether any other host may be short of space. Takes no lock.
    pub fn any_other_shortage(&self) -> bool {
        let until = self.others_short_until.load(Ordering::Relaxed);
        until != 0 && MonotonicTime::monotonic() < MonotonicTime(until)
    }

    /// The shortage of the majority of `peers` that has the most room. `None`: no majority is heard.
    pub fn majority_shortage(&self, peers: &[Peer], now: MonotonicTime) -> Option<Shortage> {
        let own = self.disk_space.allowance().shortage;
        of_majority(peers, |host| if host == self.host_id { Some(own) } else { self.shortage_of(host, now) })
    }

    /// The same for majorities without this host.
    pub(crate) fn others_shortage(&self, peers: &[Peer], now: MonotonicTime) -> Option<Shortage> {
        of_majority(peers, |host| self.shortage_of(host, now))
    }

    /// What another host has said last. `None`: it is silent.
    pub(crate) fn shortage_of(&self, host: u64, now: MonotonicTime) -> Option<Shortage> {
        let host = self.known(host)?;
        let pair = host.pair.lock();
        (pair.incarnation != 0 && now.since(pair.last_contact) < REMEMBERED).then_some(pair.shortage)
    }
}

fn of_majority(peers: &[Peer], of_host: impl Fn(u64) -> Option<Shortage>) -> Option<Shortage> {
    let of_set = |votes: fn(&Peer) -> bool| {
        let voters = || peers.iter().filter(|peer| votes(peer));
        let mut heard: Vec<Shortage> = voters().filter_map(|peer| of_host(peer.store_id)).collect();
        heard.sort_unstable();
        heard.get(voters().count() / 2).copied()
    };
    Some(of_set(votes_new)?.max(of_set(votes_old)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_majority_of_each_set_of_voters_needs_room() {
        let (room, full) = (Some(Shortage::None), Some(Shortage::Puts));
        let of = |peers: &[Peer], hosts: [Option<Shortage>; 4]| of_majority(peers, |host| hosts[host as usize - 1]);
        let mut peers = [1, 2, 3, 4].map(|host| Peer { learner: host == 4, ..Peer::voter(host, host) });
        assert_eq!(of(&peers, [room, full, room, full]), room);
        assert_eq!(of(&peers, [room, full, Some(Shortage::Deletes), room]), full, "a learner does not count");
        assert_eq!(of(&peers, [room, full, None, room]), full, "nor does a silent voter");
        assert_eq!(of(&peers, [room, None, None, room]), None);
        peers[2] = Peer { learner: true, changing: true, ..peers[2] };
        peers[3] = Peer { learner: false, changing: true, ..peers[3] };
        assert_eq!([of(&peers, [room, full, full, room]), of(&peers, [room, full, room, full])], [full, full]);
    }
}
