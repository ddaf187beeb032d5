//! Whether placement's group and every region keep a quorum when some processes are stopped.
//!
//! 1. The caller first waits for [`REPORT_AGE`], and only stores that have reported since then count. So a process that was stopped just
//!    before the question is not relied on.
//! 2. A voter counts if it responds, has caught up and can write to its disk. A voter does not count if its store is removed or shutting
//!    down, because such a store may be switched off at any time.
//! 3. One of the remaining voters must be able to lead: together with the voters that it reaches in both directions, it is a majority. A
//!    link counts as broken as soon as either end says so, as in `health`.
//! 4. A region that is being moved needs that majority in every set of voters that it can have next.
//! 5. A region that accepts puts must also keep a quorum with space.
//! 6. While some keys have no known leader, they may depend on any store (rule K2).
//!
//! A dry run reserves nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use braid_control::pb::{MemberState, Processes, Risk, StopProcesses};
use braid_proto::id::{RegionId, StoreId};
use braid_proto::pb::{Peer, Region, RegionReport, StorePace};
use braid_proto::text::counted;

use super::{ClusterLists, RiskKind, is_full, is_in_process_of, is_removed, is_up, listed};

/// Two heartbeats of a store. By then, leaders also know what a restarted store lacks.
pub const REPORT_AGE: Duration = Duration::from_secs(2);
/// A disk whose syncs take this long is stalled: no quorum can rely on it.
const STALLED_SYNC_MS: u32 = 1_000;
/// A store that needs this long to apply an entry lags. A burst of writes takes less.
pub const LAGGING_APPLY_MS: u32 = 5_000;
const _: () = assert!(crate::schedulers::slow_stores::SLOW_MS < STALLED_SYNC_MS);
/// The fewest voters of which one can be spared.
const VOTERS_MIN: usize = 3;
/// The flaw of a process in [`StopProcesses::without`].
const WILL_BE_DOWN: &str = "will be down";

/// The ids of the stores and of the members in some processes.
#[derive(Default)]
struct ProcessIds {
    stores: BTreeSet<u64>,
    members: BTreeSet<u64>,
}

/// The stores, or the members, that are stopped.
#[derive(Clone, Copy)]
enum Stopped<'a> {
    AnyOne,
    These(&'a BTreeSet<u64>),
}

/// A voter of a region or of placement's group.
#[derive(Clone, Copy)]
struct Voter<'a> {
    /// The id of its store or member.
    id: u64,
    /// Why the voter does not count towards a quorum.
    flaw: Option<&'static str>,
    /// The stores or members that the voter is cut off from, by its own report.
    unreachable: &'a [u64],
}

impl Voter<'_> {
    fn is_cut_off_from(&self, other: &Self) -> bool {
        self.unreachable.contains(&other.id) || other.unreachable.contains(&self.id)
    }
}

/// Why a group would have no quorum.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Cause {
    Flaw(u64, &'static str),
    Partition(u64, u64),
}

impl Stopped<'_> {
    /// Whether a group with these voters would lack a quorum, and has one of the stopped ones.
    fn costs_quorum(self, voters: &[Voter<'_>]) -> bool {
        match self {
            Self::AnyOne => voters.iter().any(|stopped| !can_elect(voters, |id| id == stopped.id)),
            Self::These(ids) => {
                voters.iter().any(|voter| ids.contains(&voter.id)) && !can_elect(voters, |id| ids.contains(&id))
            }
        }
    }
}

/// Whether one of the voters that remain reaches a majority.
fn can_elect(voters: &[Voter<'_>], is_stopped: impl Fn(u64) -> bool) -> bool {
    let remaining = || voters.iter().filter(|voter| voter.flaw.is_none() && !is_stopped(voter.id));
    remaining().any(|leader| remaining().filter(|voter| !leader.is_cut_off_from(voter)).count() > voters.len() / 2)
}

fn causes(voters: &[Voter<'_>]) -> Vec<Cause> {
    let flaws = voters.iter().filter_map(|voter| Some(Cause::Flaw(voter.id, voter.flaw?)));
    let healthy = || voters.iter().filter(|voter| voter.flaw.is_none());
    let pairs = healthy().flat_map(|one| healthy().map(move |other| (one, other)));
    let cut = pairs.filter(|(one, other)| one.id < other.id && one.is_cut_off_from(other));
    flaws.chain(cut.map(|(one, other)| Cause::Partition(one.id, other.id))).collect()
}

/// The first few `causes`, or `otherwise` if there are none.
fn describe(causes: &BTreeSet<Cause>, name: impl Fn(u64) -> String, otherwise: String) -> String {
    let text = |cause: &Cause| match *cause {
        Cause::Flaw(id, flaw) => format!("{} {flaw}", name(id)),
        Cause::Partition(one, other) => format!("{} and {} are partitioned", name(one), name(other)),
    };
    if causes.is_empty() { otherwise } else { listed(causes.iter().map(text), "; ") }
}

/// The reasons not to stop the processes now. Fails if an id is unknown.
pub(super) fn risks(lists: &ClusterLists, order: &StopProcesses) -> Result<Vec<Risk>, String> {
    let (stopped, without) = (resolve(lists, order.stopped.as_ref())?, resolve(lists, order.without.as_ref())?);
    let (stores, members) = match stopped.stores.is_empty() && stopped.members.is_empty() {
        true => (Stopped::AnyOne, Stopped::AnyOne),
        false => (Stopped::These(&stopped.stores), Stopped::These(&stopped.members)),
    };
    let mut risks = Vec::from_iter(risk_to_placement(lists, members, &without.members));
    if !matches!(stores, Stopped::These(ids) if ids.is_empty()) {
        if !knows_all_keys(lists) {
            let text = "some keys have no known leader; see `braid admin health`".to_owned();
            risks.push(RiskKind::UnknownRegions.error(text));
        }
        risks.extend(risk_to_regions(lists, stores, &without.stores));
    }
    Ok(risks)
}

/// Adds the member in the process of each store, and the store in the process of each member.
fn resolve(lists: &ClusterLists, processes: Option<&Processes>) -> Result<ProcessIds, String> {
    let Some(Processes { store_ids, member_ids }) = processes else { return Ok(ProcessIds::default()) };
    if let Some(id) = store_ids.iter().copied().map(StoreId).find(|id| !lists.stores.contains_key(id)) {
        return Err(format!("there is no store {id}; `braid admin store list` shows the stores"));
    }
    if let Some(id) = member_ids.iter().find(|id| lists.members.iter().all(|member| member.member_id != **id)) {
        return Err(format!("there is no member {id:016x}; `braid admin member list` shows the members"));
    }
    let mut ids =
        ProcessIds { stores: store_ids.iter().copied().collect(), members: member_ids.iter().copied().collect() };
    for (id, store) in &lists.stores {
        for member in lists.members.iter().filter(|member| is_in_process_of(store, member)) {
            // A removed store may have been replaced at its address.
            ids.members.extend((store_ids.contains(&id.0) && !is_removed(store)).then_some(member.member_id));
            ids.stores.extend(member_ids.contains(&member.member_id).then_some(id.0));
        }
    }
    Ok(ids)
}

fn risk_to_placement(lists: &ClusterLists, stopped: Stopped<'_>, without: &BTreeSet<u64>) -> Option<Risk> {
    let flaw = |member: &MemberState| {
        let flaws = [
            (!member.silent.is_empty(), "is unresponsive"),
            (!member.votes, "has no vote yet"),
            (member.lags, "lags"),
            (without.contains(&member.member_id), "will be down, but is still a member"),
            // Otherwise a rolling restart would go on until no server serves clients.
            (member.lacks_users, "serves no clients, because it has not loaded users and roles"),
        ];
        flaws.into_iter().find_map(|(applies, flaw)| applies.then_some(flaw)).or_else(|| disk_flaw(member.pace))
    };
    let voters: Vec<Voter<'_>> = lists
        .members
        .iter()
        .filter(|member| !member.learns)
        .map(|member| Voter { id: member.member_id, flaw: flaw(member), unreachable: &member.unreachable_members })
        .collect();
    stopped.costs_quorum(&voters).then(|| {
        let name = |id: u64| {
            let member = lists.members.iter().find(|member| member.member_id == id);
            member.map(|member| member.name.clone()).unwrap_or_default()
        };
        let has = format!("it has {}", counted(voters.len(), "voter", "voters"));
        let why = describe(&causes(&voters).into_iter().collect(), name, has);
        let risk = RiskKind::Quorum.error(format!("placement would have no quorum: {why}"));
        Risk { is_permanent: lists.members.len() < VOTERS_MIN, ..risk }
    })
}

fn risk_to_regions(lists: &ClusterLists, stopped: Stopped<'_>, without: &BTreeSet<u64>) -> Option<Risk> {
    let (mut regions, mut all_causes, mut depends_now) = (Vec::new(), BTreeSet::new(), false);
    for (region, report) in lists.reports() {
        let voter = |peer: &Peer| region_voter(lists, report, peer, without);
        let failing = |voters| Some(with_space(lists, voters)).filter(|voters| stopped.costs_quorum(voters));
        // While voters are being changed, the new and the old ones each need a majority.
        let new: Vec<Voter<'_>> = region.peers.iter().filter(|peer| !peer.learner).map(voter).collect();
        let old: Vec<Voter<'_>> = region.peers.iter().filter(|peer| peer.learner == peer.changing).map(voter).collect();
        let incoming = incoming_voters(lists, region, without);
        let next = next_voters(&new, &incoming);
        let now = [new, old].into_iter().find_map(failing);
        depends_now |= now.is_some();
        if let Some(voters) = now.or_else(|| next.into_iter().find_map(failing)) {
            regions.push((RegionId(region.id), voters.len()));
            all_causes.extend(causes(&voters));
            let receivers = voters.iter().filter(|voter| incoming.iter().any(|learner| learner.id == voter.id));
            all_causes.extend(receivers.map(|voter| Cause::Flaw(voter.id, "is receiving a replica")));
        }
    }
    let (first, voters) = regions.first()?;
    let has = format!("{first} has {}", counted(*voters, "voter", "voters"));
    let why = describe(&all_causes, |id| lists.title(StoreId(id)), has);
    let text =
        format!("{} would have no quorum, for example {first}: {why}", counted(regions.len(), "region", "regions"));
    let is_emptied =
        |id: &u64| lists.stores.get(&StoreId(*id)).is_some_and(|store| store.drain.is_some() || is_removed(store));
    let is_permanent = depends_now
        && lists.replicas < VOTERS_MIN
        && !matches!(stopped, Stopped::These(ids) if ids.iter().all(is_emptied));
    Some(Risk { regions: regions.len() as u32, is_permanent, ..RiskKind::Quorum.error(text) })
}

fn region_voter<'a>(lists: &'a ClusterLists, report: &RegionReport, peer: &Peer, without: &BTreeSet<u64>) -> Voter<'a> {
    let flaws = [(&report.down_peers, "has unresponsive replicas"), (&report.catching_up, "is catching up")];
    let flaw = flaws.into_iter().find_map(|(peers, flaw)| peers.contains(&peer.id).then_some(flaw));
    let voter = store_voter(lists, StoreId(peer.store_id), without);
    Voter { flaw: voter.flaw.or(flaw), ..voter }
}

/// A voter that is as healthy as its store.
fn store_voter<'a>(lists: &'a ClusterLists, id: StoreId, without: &BTreeSet<u64>) -> Voter<'a> {
    let Some(store) = lists.stores.get(&id) else {
        return Voter { id: id.0, flaw: Some("is unknown"), unreachable: &[] };
    };
    let flaws = [
        (is_removed(store), "is removed, and its replicas are not rebuilt yet"),
        (without.contains(&id.0), WILL_BE_DOWN),
        (store.state == "unreachable", "cannot be reached"),
        (!is_up(store) || store.seconds_since_heartbeat >= REPORT_AGE.as_secs(), "is unresponsive"),
        (store.stats.as_ref().is_some_and(|stats| stats.is_stopping), "is shutting down"),
    ];
    let flaw = flaws.into_iter().find_map(|(applies, flaw)| applies.then_some(flaw)).or_else(|| disk_flaw(store.pace));
    Voter { id: id.0, flaw, unreachable: &store.unreachable_stores }
}

/// A disk that is merely slow still lets a quorum form, and must not block maintenance for ever.
fn disk_flaw(pace: Option<StorePace>) -> Option<&'static str> {
    let pace = pace?;
    if pace.sync_ms >= STALLED_SYNC_MS {
        Some("has a stalled disk")
    } else {
        (pace.apply_lag_ms >= LAGGING_APPLY_MS).then_some("lags in applying writes")
    }
}

/// The learners of a region that may get a vote at any moment. A learner gets its vote only after it has caught up, so its lag is no flaw,
/// and a learner on a store that does not work stays a learner.
fn incoming_voters<'a>(lists: &'a ClusterLists, region: &Region, without: &BTreeSet<u64>) -> Vec<Voter<'a>> {
    let learners = region.peers.iter().filter(|peer| peer.learner && !peer.changing);
    let voters = learners.map(|peer| store_voter(lists, StoreId(peer.store_id), without));
    voters.filter(|voter| voter.flaw.is_none_or(|flaw| flaw == WILL_BE_DOWN)).collect()
}

/// The sets of voters that a region can have once `incoming` learners are added to its `voters`, or replace any of them.
fn next_voters<'a>(voters: &[Voter<'a>], incoming: &[Voter<'a>]) -> Vec<Vec<Voter<'a>>> {
    if incoming.is_empty() {
        return Vec::new();
    }
    let all = [voters, incoming].concat();
    let mut sets: Vec<Vec<Voter<'a>>> = vec![Vec::new()];
    for voter in &all {
        let with = sets.iter().filter(|set| set.len() < voters.len()).map(|set| [&set[..], &[*voter]].concat());
        let with: Vec<_> = with.collect();
        sets.extend(with);
    }
    sets.retain(|set| set.len() == voters.len());
    sets.push(all);
    sets
}

/// Discounts the voters on full stores, unless puts fail already: then a restart with a larger quota may be the remedy.
fn with_space<'a>(lists: &ClusterLists, mut voters: Vec<Voter<'a>>) -> Vec<Voter<'a>> {
    let lacks_space = |voter: &Voter<'_>| lists.stores.get(&StoreId(voter.id)).is_some_and(is_full);
    if voters.iter().filter(|voter| voter.flaw.is_none() && !lacks_space(voter)).count() > voters.len() / 2 {
        for voter in voters.iter_mut().filter(|voter| lacks_space(voter)) {
            voter.flaw = voter.flaw.or(Some("is full"));
        }
    }
    voters
}

/// Whether the regions cover all keys, and each has been reported by its leader.
fn knows_all_keys(lists: &ClusterLists) -> bool {
    let led = lists.regions.iter().filter(|state| state.leader_store != 0);
    let ranges: BTreeMap<_, _> = led
        .filter_map(|state| state.report.as_ref()?.region.as_ref())
        .map(|region| (&region.start[..], &region.end[..]))
        .collect();
    // Each range ends where the next one starts. An empty key is both the first and the last bound.
    let next_starts = ranges.keys().cycle().skip(1);
    ranges.keys().next().is_some_and(|start| start.is_empty())
        && ranges.values().zip(next_starts).all(|(end, start)| end == start)
        && lists.stores.values().all(|store| store.unknown.is_empty())
}

#[cfg(test)]
mod tests;
