//! `braid admin can-stop`: whether placement and every region keep their quorum without some processes.
//!
//! 1. The command first waits for [`REPORT_AGE`], and then relies only on stores that have reported since. So a process that was stopped
//!    just before is not counted on.
//! 2. A voter counts if it responds and has caught up, unless its store is removed or shutting down: that may be switched off at any time.
//! 3. A region that accepts puts must also keep a quorum with space.
//! 4. While some keys have no known leader, the answer is no (rule K2).
//!
//! It reserves nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use braid_proto::id::{RegionId, StoreId};
use braid_proto::pb::store_stats::Full;
use braid_proto::pb::{
    HealthRequest, MemberState, Peer, RegionListRequest, RegionState, SchedulerListRequest, StoreListRequest,
    StoreState,
};
use serde::Serialize;

use crate::args::CanStopArgs;
use crate::args::store::StoreSelector;
use crate::args::types::OutputFormat;
use crate::connection::AdminSession;
use crate::follow::{TaskState, follow};
use crate::output::{CommandOutput, print};
use crate::scheduler::settings::value_of;
use crate::table::count;

/// Two heartbeats of a store. By then, leaders also know what a restarted store lacks.
const REPORT_AGE: Duration = Duration::from_secs(2);
/// The fewest voters of which one can be spared.
const VOTERS_MIN: usize = 3;
/// How many stores an answer names.
const NAMED_MAX: usize = 5;

/// The answer.
#[derive(Debug, Default, Serialize)]
struct StopVerdict {
    can_stop: bool,
    /// Why not.
    waits_for: Vec<String>,
    /// The processes, in words.
    #[serde(skip)]
    subject: String,
    /// How many regions would lose their quorum.
    #[serde(skip)]
    regions: usize,
    /// The cluster is configured without the redundancy, so waiting does not help.
    #[serde(skip)]
    is_final: bool,
}

pub async fn run(connection: &mut AdminSession, output: OutputFormat, args: &CanStopArgs) -> Result<()> {
    let verdict = match args.wait {
        true => wait(connection, output, args).await?,
        false => ClusterLists::fetch(connection, &args.without).await?.evaluate(&args.names)?,
    };
    print(output, &verdict)?;
    ensure!(verdict.can_stop, "cannot stop {} now", verdict.subject);
    Ok(())
}

/// Returns the first answer that is yes or final. Placement may have no leader meanwhile, also at first.
async fn wait(connection: &mut AdminSession, output: OutputFormat, args: &CanStopArgs) -> Result<StopVerdict> {
    let (mut regions_max, what) = (0, format!("the wait to stop {}", subject(&args.names)));
    let ended = follow(connection, output, args.timeout, &what, async |connection: &mut AdminSession| {
        Ok(match ClusterLists::fetch(connection, &args.without).await?.evaluate(&args.names) {
            Ok(verdict) if !verdict.can_stop && !verdict.is_final => {
                regions_max = verdict.regions.max(regions_max);
                let share = (regions_max - verdict.regions) as f64 / regions_max.max(1) as f64;
                TaskState::Running { share, said: verdict.waits_for.join("; "), has_estimate: false }
            }
            ended => TaskState::Ended(ended),
        })
    });
    ended.await?
}

fn subject(names: &[String]) -> String {
    if names.is_empty() { "any one process".to_owned() } else { names.join(" and ") }
}

impl CommandOutput for StopVerdict {
    fn text(&self) -> String {
        match self.can_stop {
            true => format!("{} can be stopped now\n", self.subject),
            false => self.waits_for.join("\n") + "\n",
        }
    }
}

/// What the answer rests on.
struct ClusterLists {
    members: Vec<MemberState>,
    stores: BTreeMap<StoreId, StoreState>,
    regions: Vec<RegionState>,
    /// The replication factor.
    replicas: usize,
    /// The names of processes that will be down.
    without: Vec<String>,
}

/// The stores, or the members, that are stopped.
enum Stopped {
    AnyOne,
    These(BTreeSet<u64>),
}

/// A voter of a region or of placement.
struct Voter {
    /// The id of its store or member.
    id: u64,
    /// Why it does not count towards a quorum.
    flaw: Option<&'static str>,
}

impl Stopped {
    /// Whether a group with these voters would lack a quorum, and has one of the stopped ones.
    fn costs_quorum(&self, voters: &[Voter]) -> bool {
        let healthy = || voters.iter().filter(|voter| voter.flaw.is_none());
        let left = match self {
            Self::AnyOne => healthy().count().saturating_sub(1),
            Self::These(ids) if voters.iter().all(|voter| !ids.contains(&voter.id)) => return false,
            Self::These(ids) => healthy().filter(|voter| !ids.contains(&voter.id)).count(),
        };
        left <= voters.len() / 2
    }
}

impl ClusterLists {
    async fn fetch(connection: &mut AdminSession, without: &[String]) -> Result<Self> {
        tokio::time::sleep(REPORT_AGE).await;
        let replicas = value_of(&connection.query(SchedulerListRequest {}).await?.settings, "replicas")?.parse()?;
        let members = connection.query(HealthRequest {}).await?.members;
        let regions = connection.query(RegionListRequest::default()).await?.regions;
        let stores = connection.query(StoreListRequest {}).await?.stores;
        let by_id = |state: StoreState| Some((StoreId(state.store.as_ref()?.id), state));
        Ok(Self {
            members,
            regions,
            replicas,
            without: without.to_vec(),
            stores: stores.into_iter().filter_map(by_id).collect(),
        })
    }

    /// Fails if one of `names` is unknown.
    fn evaluate(&self, names: &[String]) -> Result<StopVerdict> {
        let (stores, members) = self.select(names)?;
        let mut verdict = StopVerdict { subject: subject(names), ..StopVerdict::default() };
        self.check_members(&members, &mut verdict);
        if !matches!(&stores, Stopped::These(ids) if ids.is_empty()) {
            self.check_regions(&stores, &mut verdict);
        }
        verdict.can_stop = verdict.waits_for.is_empty();
        Ok(verdict)
    }

    /// The stores and the members in the named processes. A text that is one store's name and another's id means both.
    fn select(&self, names: &[String]) -> Result<(Stopped, Stopped)> {
        if names.is_empty() {
            return Ok((Stopped::AnyOne, Stopped::AnyOne));
        }
        let (mut stores, mut members) = (BTreeSet::new(), BTreeSet::new());
        for name in names {
            let is_named =
                |(id, store): &(&StoreId, &StoreState)| store.name == *name || StoreSelector::id_of(name) == Some(id.0);
            let named: Vec<_> = self.stores.iter().filter(is_named).collect();
            let is_meant = |member: &&MemberState| {
                let is_beside = |state: &StoreState| {
                    state.state != "removed"
                        && state.store.as_ref().is_some_and(|store| store.peer_addr == member.peer_addr)
                };
                member.name == *name || named.iter().any(|(_, state)| is_beside(state))
            };
            let meant: Vec<u64> = self.members.iter().filter(is_meant).map(|member| member.member_id).collect();
            if named.is_empty() && meant.is_empty() {
                bail!(
                    "there is no server, store or placement member {name}; `braid admin store list` and `member list` show them, and \
                     no quorum depends on a proxy"
                );
            }
            stores.extend(named.iter().map(|(id, _)| id.0));
            members.extend(meant);
        }
        Ok((Stopped::These(stores), Stopped::These(members)))
    }

    fn check_members(&self, stopped: &Stopped, verdict: &mut StopVerdict) {
        let flaw = |member: &MemberState| {
            let flaws = [
                (!member.silent.is_empty(), "is unresponsive"),
                (!member.votes, "has no vote yet"),
                (member.lags, "lags"),
                (self.without.contains(&member.name), "will be down, but is still a member"),
            ];
            flaws.into_iter().find_map(|(applies, flaw)| applies.then_some(flaw))
        };
        let members = || self.members.iter().filter(|member| !member.learns);
        let voters: Vec<Voter> = members().map(|member| Voter { id: member.member_id, flaw: flaw(member) }).collect();
        if stopped.costs_quorum(&voters) {
            let flaws = members().filter_map(|member| Some(format!("{} {}", member.name, flaw(member)?))).collect();
            let has = format!("it has {}", count(voters.len() as u64, "voter"));
            verdict.waits_for.push(format!("placement would have no quorum: {}", reasons(flaws, has)));
            verdict.is_final |= self.members.len() < VOTERS_MIN;
        }
    }

    fn check_regions(&self, stopped: &Stopped, verdict: &mut StopVerdict) {
        if !self.knows_all_keys() {
            verdict.waits_for.push("some keys have no known leader; see `braid admin health`".to_owned());
        }
        let (mut regions, mut flaws) = (Vec::new(), BTreeSet::new());
        for report in self.regions.iter().filter_map(|state| state.report.as_ref()) {
            let Some(region) = &report.region else { continue };
            let voter = |peer: &Peer| {
                let flaws =
                    [(&report.down_peers, "has unresponsive replicas"), (&report.catching_up, "is catching up")];
                let flaw = flaws.into_iter().find_map(|(peers, flaw)| peers.contains(&peer.id).then_some(flaw));
                Voter { id: peer.store_id, flaw: self.store_flaw(StoreId(peer.store_id)).or(flaw) }
            };
            // While voters are being changed, the new and the old ones each need a majority.
            let new: Vec<Voter> = region.peers.iter().filter(|peer| !peer.learner).map(voter).collect();
            let old: Vec<Voter> = region.peers.iter().filter(|peer| peer.learner == peer.changing).map(voter).collect();
            if let Some(voters) =
                [new, old].into_iter().map(|voters| self.with_space(voters)).find(|voters| stopped.costs_quorum(voters))
            {
                regions.push((RegionId(region.id), voters.len()));
                flaws.extend(voters.iter().filter_map(|voter| Some((StoreId(voter.id), voter.flaw?))));
            }
        }
        let Some((first, voters)) = regions.first() else { return };
        let title = |id: StoreId| id.with_name(self.stores.get(&id).map_or("", |store| &store.name));
        let flaws = flaws.into_iter().map(|(id, flaw)| format!("{} {flaw}", title(id))).collect();
        let (all, has) =
            (count(regions.len() as u64, "region"), format!("{first} has {}", count(*voters as u64, "voter")));
        verdict.waits_for.push(format!("{all} would have no quorum, for example {first}: {}", reasons(flaws, has)));
        verdict.regions = regions.len();
        let is_emptied =
            |id: &u64| self.stores.get(&StoreId(*id)).is_some_and(|it| it.drain.is_some() || it.state == "removed");
        verdict.is_final |=
            self.replicas < VOTERS_MIN && !matches!(stopped, Stopped::These(ids) if ids.iter().all(is_emptied));
    }

    /// Discounts the voters on full stores, unless puts fail already: then a restart with a larger quota may be the remedy.
    fn with_space(&self, mut voters: Vec<Voter>) -> Vec<Voter> {
        let is_full = |voter: &Voter| {
            let stats = self.stores.get(&StoreId(voter.id)).and_then(|store| store.stats.as_ref());
            stats.is_some_and(|stats| stats.full() != Full::NotFull)
        };
        if voters.iter().filter(|voter| voter.flaw.is_none() && !is_full(voter)).count() > voters.len() / 2 {
            for voter in voters.iter_mut().filter(|voter| is_full(voter)) {
                voter.flaw = voter.flaw.or(Some("is full"));
            }
        }
        voters
    }

    /// Whether the regions cover all keys, and each has been reported by its leader.
    fn knows_all_keys(&self) -> bool {
        let led = self.regions.iter().filter(|state| state.leader_store != 0);
        let ranges: BTreeMap<_, _> = led
            .filter_map(|state| state.report.as_ref()?.region.as_ref())
            .map(|it| (&it.start[..], &it.end[..]))
            .collect();
        // Each ends where the next one starts. An empty key is both the first and the last bound.
        let next_starts = ranges.keys().cycle().skip(1);
        ranges.keys().next().is_some_and(|start| start.is_empty())
            && ranges.values().zip(next_starts).all(|(end, start)| end == start)
            && self.stores.values().all(|store| store.unknown.is_empty())
    }

    /// Why no quorum can rely on a store.
    fn store_flaw(&self, id: StoreId) -> Option<&'static str> {
        let Some(store) = self.stores.get(&id) else { return Some("is unknown") };
        if store.state == "removed" {
            Some("is removed, and its replicas are not rebuilt yet")
        } else if self.without.contains(&store.name) {
            Some("will be down")
        } else if store.state != "up" || store.seconds_since_heartbeat >= REPORT_AGE.as_secs() {
            Some("is unresponsive")
        } else {
            store.stats.as_ref().is_some_and(|stats| stats.is_stopping).then_some("is shutting down")
        }
    }
}

/// The first few `flaws`, or `otherwise` if there are none.
fn reasons(mut flaws: Vec<String>, otherwise: String) -> String {
    if flaws.len() > NAMED_MAX {
        flaws.truncate(NAMED_MAX);
        flaws.push("and more".to_owned());
    }
    if flaws.is_empty() { otherwise } else { flaws.join("; ") }
}

#[cfg(test)]
mod tests;
