//! A process stays alive but cannot do its work: a link is broken, its disk hangs, or it does not reach placement.
//!
//! These faults only matter where a process leads, so their targets are not drawn. Each type goes through its cases in turn, the worst
//! first, and a store that leads no region gets one beforehand.

use std::time::Duration;

use anyhow::{Context, bail};
use tokio::signal::ctrl_c;
use tokio::time::sleep;

use crate::cluster::{ProcessCluster, ProcessRole, System};
use crate::disk::FsFreezeGuard;
use crate::faults::{FaultType, leaders};
use crate::relay::{RelayDirection, Relays};

/// Extra stores that hold a majority of a region without any server.
pub const EXTRA_STORES_MIN: usize = 2;

/// A fault with its targets.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StallFault {
    /// The members that it affects.
    pub members: Vec<usize>,
    target: StallTarget,
    description: String,
}

/// The fault lasts until this is dropped.
#[derive(Debug)]
pub struct StallGuard<'a> {
    relays: Option<&'a Relays>,
    _freeze: Option<FsFreezeGuard>,
}

/// Processes are numbered as in [`ProcessCluster::process_name`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum StallTarget {
    /// The link between two processes. The first has a store, if either has.
    Link(usize, usize),
    Disk(usize),
    /// The links between this store and all members of placement.
    Placement(usize),
}

impl StallFault {
    /// Chooses the targets for a type of fault that has had `round` turns before.
    pub async fn choose_targets(cluster: &ProcessCluster, fault: FaultType, round: usize) -> anyhow::Result<Self> {
        let leader = leaders::of_cluster(cluster).await?;
        let mut roles: Vec<ProcessRole> = cluster.members.iter().map(|member| member.role).collect();
        roles.extend(cluster.stores.iter().map(|_| ProcessRole::Store));
        let cases = cases(fault, &roles, leader);
        let target = *cases.iter().cycle().nth(round).context("the cluster has too few processes")?;
        let name = |number: usize| match cluster.system {
            _ if number != leader => cluster.process_name(number),
            System::Braid => format!("{} (placement's leader)", cluster.process_name(number)),
            System::Etcd => format!("{} (the leader)", cluster.process_name(number)),
        };
        let (mut members, mut description) = match target {
            StallTarget::Link(one, other) => (vec![one, other], format!("between {} and {}", name(one), name(other))),
            StallTarget::Disk(one) | StallTarget::Placement(one) => (vec![one], name(one)),
        };
        let first = members[0];
        if cluster.system == System::Braid && roles[first].includes(ProcessRole::Store) {
            // An extra store loses the servers' stores together with placement, so it needs a majority without them.
            let count = if first < cluster.members.len() { 1 } else { EXTRA_STORES_MIN };
            let stores: Vec<String> = (first..first + count).map(|number| cluster.process_name(number)).collect();
            let led = leaders::give_region(cluster, &stores).await?;
            let who = if members.len() > 1 { &stores[0] } else { "which" };
            description += &format!(", {who} led {led} of the regions");
        }
        members.retain(|member| *member < cluster.members.len());
        Ok(Self { members, target, description })
    }

    /// Starts the fault.
    pub fn begin<'a>(&self, cluster: &'a ProcessCluster) -> anyhow::Result<StallGuard<'a>> {
        let (from, others) = match self.target {
            StallTarget::Disk(member) => {
                let disk = cluster.disks.get(&member).context("the members have no disks of their own")?;
                return Ok(StallGuard { relays: None, _freeze: Some(disk.freeze()?) });
            }
            StallTarget::Link(one, other) => (one, vec![other]),
            StallTarget::Placement(store) => (store, cluster.with_role(ProcessRole::Placement)),
        };
        let relays = cluster.relays.as_ref().context("there are no relays between the members")?;
        relays.close_all(
            others
                .into_iter()
                .flat_map(|to| [RelayDirection { from, to }, RelayDirection { from, to }.back()])
                .collect(),
        );
        Ok(StallGuard { relays: Some(relays), _freeze: None })
    }

    /// Causes the fault. Ctrl-C repairs it at once, and ends the run.
    pub async fn inject(self, cluster: &ProcessCluster, down: Duration) -> anyhow::Result<String> {
        let _guard = self.begin(cluster)?;
        tokio::select! {
            () = sleep(down) => Ok(format!("{}, for {:.1} s", self.description, down.as_secs_f64())),
            _ = ctrl_c() => bail!("interrupted"),
        }
    }
}

impl Drop for StallGuard<'_> {
    fn drop(&mut self) {
        if let Some(relays) = self.relays {
            relays.open();
        }
    }
}

/// What a type of fault can hit, the worst first.
fn cases(fault: FaultType, roles: &[ProcessRole], leader: usize) -> Vec<StallTarget> {
    let find = |role, nth| (0..roles.len()).filter(|number| roles[*number] == role && *number != leader).nth(nth);
    let link = |one: Option<usize>, other: Option<usize>| Some(StallTarget::Link(one?, other?));
    let (server, store, proxy) =
        (find(ProcessRole::Server, 0), find(ProcessRole::Store, 0), find(ProcessRole::Proxy, 0));
    let cases = match (fault, roles[leader]) {
        (FaultType::BrokenLink, ProcessRole::Server) => {
            vec![link(server, Some(leader)), link(server, find(ProcessRole::Server, 1))]
        }
        (FaultType::BrokenLink, _) => vec![
            link(store, Some(leader)),
            link(store, find(ProcessRole::Store, 1)),
            link(find(ProcessRole::Placement, 0), Some(leader)),
            link(proxy, Some(leader)),
            link(store, proxy),
        ],
        (FaultType::HungDisk, ProcessRole::Server) => {
            vec![Some(StallTarget::Disk(leader)), server.map(StallTarget::Disk)]
        }
        (FaultType::HungDisk, _) => vec![store.map(StallTarget::Disk), Some(StallTarget::Disk(leader))],
        (FaultType::NoPlacement, _) => vec![store.map(StallTarget::Placement)],
        _ => Vec::new(),
    };
    cases.into_iter().flatten().collect()
}

#[cfg(test)]
mod tests {
    use super::StallTarget::{Disk, Link, Placement};
    use super::*;

    #[test]
    fn leaders_are_hit_first_and_then_every_other_kind_of_target() {
        let servers =
            [ProcessRole::Server, ProcessRole::Server, ProcessRole::Server, ProcessRole::Store, ProcessRole::Store];
        assert_eq!(cases(FaultType::BrokenLink, &servers, 1), [Link(0, 1), Link(0, 2)]);
        assert_eq!(cases(FaultType::HungDisk, &servers, 0), [Disk(0), Disk(1)]);
        assert_eq!(cases(FaultType::NoPlacement, &servers, 0), [Placement(3)]);
        assert_eq!(cases(FaultType::BrokenLink, &servers[..1], 0), []);
        let roles = [[ProcessRole::Proxy; 3], [ProcessRole::Placement; 3], [ProcessRole::Store; 3]].concat();
        assert_eq!(
            cases(FaultType::BrokenLink, &roles, 3),
            [Link(6, 3), Link(6, 7), Link(4, 3), Link(0, 3), Link(6, 0)]
        );
        assert_eq!(cases(FaultType::HungDisk, &roles, 5), [Disk(6), Disk(5)]);
    }
}
