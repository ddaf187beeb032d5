//! Troubles that follow a script. A client arranges the leaders, calls for the fault at the right moment, and judges what follows.

use std::sync::atomic::Ordering;
use std::time::Duration;

use super::{ActiveFault, FaultContext, SimFaultInjector};
use crate::addresses::{self, Dns};
use crate::net::{self, ComputerId, DelayedTraffic, NetPath};
use crate::server::{PLACEMENT_PORT, store_port};

/// What happens to a cluster, which has three servers unless stated otherwise.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FaultScenario {
    /// A follower vanishes in silence, and comes back at a new address.
    FailedNode,
    /// All servers come back at other addresses, one at that of its neighbour, and DNS is stale for ten seconds.
    ReusedAddress,
    /// A look-up takes longer than connecting may, and a server restarts.
    SlowDns,
    /// DNS dies, and all connections break once.
    DeadDns,
    /// A put is sent into a link that has just broken, and works again later.
    LateWrite,
    /// A revocation is sent into a link that has just become very slow, and its lease is granted again meanwhile.
    LateRevocation,
    /// A store fails four of five puts for over half a minute, and looks well otherwise.
    FailingStore,
    /// Placement's leader is handed over again and again, while the stores report at different moments. Nothing fails.
    Handover,
    /// A replica moves to a fourth server. Its copy and its install take minutes, and placement's leader changes during both.
    SlowMove,
    /// A follower is partitioned, and misses more appends than raft's in-flight window holds.
    Partition,
    /// Four or five servers shrink to one or two while moves are slow. Each removed server is powered off at a random later time.
    ScaleIn,
    /// The leader of all regions is paused, unknown to its clocks, while a key is written and a lease is revoked.
    PausedRegionLeader,
    /// Placement's leader is paused in that way, until its successor has numbered a write.
    PausedSequencer,
    /// A server is paused in that way while a user is deleted.
    PausedProxy,
    /// A separate proxy reaches the stores but not placement while authentication is enabled.
    CutOffProxy,
    /// The servers are a round trip of one second apart, and have the flags for that. Nothing fails.
    LongDistance,
}

impl FaultScenario {
    /// Those that test a rule of the protocol.
    pub const ALL: [Self; 8] = [
        Self::FailedNode,
        Self::ReusedAddress,
        Self::SlowDns,
        Self::DeadDns,
        Self::LateWrite,
        Self::LateRevocation,
        Self::FailingStore,
        Self::Handover,
    ];
    /// The longest time that one of these lasts.
    pub const LENGTH: Duration = Duration::from_secs(180);
    /// How long DNS is stale if an address is reused.
    pub const STALE: Duration = Duration::from_secs(10);
    /// The round trip of [`Self::LongDistance`].
    pub const LONG_ROUND_TRIP: Duration = Duration::from_secs(1);

    /// The longest time that it lasts.
    pub fn length(self) -> Duration {
        if matches!(self, Self::SlowMove | Self::ScaleIn) { 3 * Self::LENGTH } else { Self::LENGTH }
    }
}

/// A fault that a client calls for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestedFault {
    /// See [`FaultScenario::FailedNode`].
    Vanish(ComputerId),
    /// See [`FaultScenario::ReusedAddress`]. This server gets the address of the next one.
    Reuse(ComputerId),
    /// See [`FaultScenario::SlowDns`]. This server restarts.
    SlowDns(ComputerId),
    /// See [`FaultScenario::DeadDns`].
    DeadDns,
    /// Nothing passes between two servers for this long.
    Cut(ComputerId, ComputerId, Duration),
    /// For this long, what the first sends to the store of the second takes as long. It has left its kernel, so nobody can call it back.
    Delay(ComputerId, ComputerId, Duration),
    /// See [`FaultScenario::FailingStore`]. The store of this server fails for this long.
    FailPuts(ComputerId, Duration),
    /// This server is being removed, so it must not be restarted when its store is rejected.
    Retire(ComputerId),
    /// This server loses power for the rest of the scenario.
    PowerOff(ComputerId),
    /// This server is paused together with its clocks, until [`Self::Resume`].
    Pause(ComputerId),
    Resume(ComputerId),
    /// This process reaches no member of placement for the rest of the scenario.
    CutFromPlacement(ComputerId),
}

/// How long it takes until a pod is back.
const AWAY: Duration = Duration::from_millis(500);

impl SimFaultInjector {
    pub(super) fn inject_requested(&mut self, on: &mut FaultContext<'_, '_>, requested_fault: RequestedFault) {
        tracing::info!(blow = ?requested_fault, "a client has called for a fault");
        let (now, servers) = (on.computers.elapsed(), on.machines.len() as u64);
        match requested_fault {
            RequestedFault::Vanish(server) => {
                let ip = addresses::unused()[0];
                on.vanish(server);
                self.schedule_return(on, (server, ip), now + AWAY, Duration::ZERO);
            }
            RequestedFault::Reuse(heir) => {
                let mut ips = addresses::unused();
                ips.insert(heir as usize - 1, addresses::of(1 + heir % servers).expect("all servers are there"));
                for (server, ip) in (1..=servers).zip(ips) {
                    on.vanish(server);
                    self.schedule_return(on, (server, ip), now + AWAY, FaultScenario::STALE);
                }
            }
            RequestedFault::SlowDns(server) => {
                let slow = Dns::Slow(Duration::from_millis(1_100 + self.random.below(2_000)));
                self.add(now + FaultScenario::LENGTH, on.disturb_dns(slow));
                on.kill(server, None);
                self.add(now + AWAY, ActiveFault::Down(server));
            }
            RequestedFault::DeadDns => {
                self.add(now + FaultScenario::LENGTH, on.disturb_dns(Dns::Dead));
                (1..=servers).for_each(|one| (one..=servers).for_each(|other| net::reset(one, other)));
            }
            RequestedFault::Cut(one, other, length) => {
                NetPath::around(one, [other].into_iter(), None).for_each(|way| self.add(now + length, on.cut(way)));
            }
            RequestedFault::Delay(from, to, length) => {
                let port = store_port(on.machines[0].has_one_port);
                on.disturb(from, to);
                net::comes_late(Some(DelayedTraffic { to, from: Some(from), port, by: length.as_millis() as u64 }));
                self.add(now + length, ActiveFault::Late);
            }
            RequestedFault::Retire(server) => self.add(Duration::MAX, ActiveFault::Retired(server)),
            RequestedFault::PowerOff(server) => on.vanish(server),
            RequestedFault::Pause(server) => {
                let paused = on.pause(server, &mut self.random);
                self.add(Duration::MAX, paused);
            }
            RequestedFault::Resume(server) => {
                let pauses = self.active_faults.iter_mut().filter(|(_, active_fault)| active_fault.affects(server));
                pauses.for_each(|(until, _)| *until = now);
            }
            RequestedFault::CutFromPlacement(process) => {
                let members = on.machines.iter().filter(|machine| machine.has_member()).map(|machine| machine.number);
                for way in NetPath::around(process, members, Some(PLACEMENT_PORT)).collect::<Vec<_>>() {
                    self.add(Duration::MAX, on.cut(way));
                }
            }
            RequestedFault::FailPuts(server, length) => {
                on.disturb(server, server);
                on.machines[server as usize - 1].fails_puts.store(true, Ordering::Relaxed);
                self.add(now + length, ActiveFault::Failing(server));
            }
        }
    }
}
