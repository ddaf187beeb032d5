//! A process stays alive but cannot do its work: a link is broken, its disk hangs, or it does not reach placement.
//!
//! These faults only matter where a process leads, so their targets are not drawn. Each type goes through its cases in turn, the worst
//! first, and a store that leads no region gets one beforehand.

use std::time::Duration;

use anyhow::{Context, bail};
use tokio::signal::ctrl_c;
use tokio::time::sleep;

use crate::cluster::{Cluster, Role, System};
use crate::disk::Freeze;
use crate::faults::{Fault, leaders};
use crate::relay::{Relays, Way};

/// Extra stores that hold a majority of a region without any server.
pub const EXTRA_STORES_MIN: usize = 2;

/// A fault with its targets.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Stall {
    /// The members that it affects.
    pub members: Vec<usize>,
    target: Target,
    description: String,
}

/// The fault lasts until this is dropped.
#[derive(Debug)]
pub struct Guard<'a> {
    relays: Option<&'a Relays>,
    _freeze: Option<Freeze>,
}

/// Processes are numbered as in [`Cluster::process_name`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Target {
    /// The link between two processes. The first has a store, if either has.
    Link(usize, usize),
    Disk(usize),
    /// The links between this store and all members of placement.
    Placement(usize),
}

impl Stall {
    /// Chooses the targets for a type of fault that has had `round` turns before.
    pub async fn aim(cluster: &Cluster, fault: Fault, round: usize) -> anyhow::Result<Self> {
        let leader = leaders::of_cluster(cluster).await?;
        let mut roles: Vec<Role> = cluster.members.iter().map(|member| member.role).collect();
        roles.extend(cluster.stores.iter().map(|_| Role::Store));
        let cases = cases(fault, &roles, leader);
        let target = *cases.iter().cycle().nth(round).context("the cluster has too few processes")?;
        let name = |number: usize| match cluster.system {
            _ if number != leader => cluster.process_name(number),
            System::Braid => format!("{} (placement's leader)", cluster.process_name(number)),
            System::Etcd => format!("{} (the leader)", cluster.process_name(number)),
        };
        let (mut members, mut description) = match target {
            Target::Link(one, other) => (vec![one, other], format!("between {} and {}", name(one), name(other))),
            Target::Disk(one) | Target::Placement(one) => (vec![one], name(one)),
        };
        let first = members[0];
        if cluster.system == System::Braid && roles[first].includes(Role::Store) {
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
    pub fn begin<'a>(&self, cluster: &'a Cluster) -> anyhow::Result<Guard<'a>> {
        let (from, others) = match self.target {
            Target::Disk(member) => {
                let disk = cluster.disks.get(&member).context("the members have no disks of their own")?;
                return Ok(Guard { relays: None, _freeze: Some(disk.freeze()?) });
            }
            Target::Link(one, other) => (one, vec![other]),
            Target::Placement(store) => (store, cluster.with_role(Role::Placement)),
        };
        let relays = cluster.relays.as_ref().context("there are no relays between the members")?;
        relays.close_all(others.into_iter().flat_map(|to| [Way { from, to }, Way { from, to }.back()]).collect());
        Ok(Guard { relays: Some(relays), _freeze: None })
    }

    /// Causes the fault. Ctrl-C repairs it at once, and ends the run.
    pub async fn deal(self, cluster: &Cluster, down: Duration) -> anyhow::Result<String> {
        let _guard = self.begin(cluster)?;
        tokio::select! {
            () = sleep(down) => Ok(format!("{}, for {:.1} s", self.description, down.as_secs_f64())),
            _ = ctrl_c() => bail!("interrupted"),
        }
    }
}

impl Drop for Guard<'_> {
    fn drop(&mut self) {
        if let Some(relays) = self.relays {
            relays.open();
        }
    }
}

/// What a type of fault can hit, the worst first.
fn cases(fault: Fault, roles: &[Role], leader: usize) -> Vec<Target> {
    let find = |role, nth| (0..roles.len()).filter(|number| roles[*number] == role && *number != leader).nth(nth);
    let link = |one: Option<usize>, other: Option<usize>| Some(Target::Link(one?, other?));
    let (server, store, proxy) = (find(Role::Server, 0), find(Role::Store, 0), find(Role::Proxy, 0));
    let cases = match (fault, roles[leader]) {
        (Fault::BrokenLink, Role::Server) => vec![link(server, Some(leader)), link(server, find(Role::Server, 1))],
        (Fault::BrokenLink, _) => vec![
            link(store, Some(leader)),
            link(store, find(Role::Store, 1)),
            link(find(Role::Placement, 0), Some(leader)),
            link(proxy, Some(leader)),
            link(store, proxy),
        ],
        (Fault::HungDisk, Role::Server) => vec![Some(Target::Disk(leader)), server.map(Target::Disk)],
        (Fault::HungDisk, _) => vec![store.map(Target::Disk), Some(Target::Disk(leader))],
        (Fault::NoPlacement, _) => vec![store.map(Target::Placement)],
        _ => Vec::new(),
    };
    cases.into_iter().flatten().collect()
}

#[cfg(test)]
mod tests {
    use super::Target::{Disk, Link, Placement};
    use super::*;

    #[test]
    fn leaders_are_hit_first_and_then_every_other_kind_of_target() {
        let servers = [Role::Server, Role::Server, Role::Server, Role::Store, Role::Store];
        assert_eq!(cases(Fault::BrokenLink, &servers, 1), [Link(0, 1), Link(0, 2)]);
        assert_eq!(cases(Fault::HungDisk, &servers, 0), [Disk(0), Disk(1)]);
        assert_eq!(cases(Fault::NoPlacement, &servers, 0), [Placement(3)]);
        assert_eq!(cases(Fault::BrokenLink, &servers[..1], 0), []);
        let roles = [[Role::Proxy; 3], [Role::Placement; 3], [Role::Store; 3]].concat();
        assert_eq!(cases(Fault::BrokenLink, &roles, 3), [Link(6, 3), Link(6, 7), Link(4, 3), Link(0, 3), Link(6, 0)]);
        assert_eq!(cases(Fault::HungDisk, &roles, 5), [Disk(6), Disk(5)]);
    }
}
