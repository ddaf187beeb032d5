//! Which failures a cluster survives, computed from where the voters of its regions and of placement's group are.
//!
//! Each kind of failure domain is judged separately: zones, racks, machines, and single processes. A voter that is down counts as lost
//! already. A voter whose domain is unknown counts as lost with every domain.

use std::collections::BTreeMap;

use braid_control::pb::{DomainTolerance, FaultTolerance};
use braid_proto::id::{PeerId, StoreId};
use braid_proto::text::counted;

use crate::failure_domains::{self, HOST, Labels};
use crate::map::{RegionMap, RegionView};

/// The narrowest kind of domain. As a label, it has the process's name.
const PROCESS: &str = "process";

/// A store or a member of placement's group.
#[derive(Clone, Debug)]
pub struct Process {
    labels: Labels,
    is_up: bool,
}

impl Process {
    /// `location` is the result of [`crate::locations::Machines::locate`].
    pub fn new(name: String, mut location: Labels, is_up: bool) -> Self {
        location.insert(PROCESS.to_owned(), name);
        Self { labels: location, is_up }
    }
}

/// What the regions of `map` survive together with placement's voting `members`. Voters on other stores than `stores` count as lost.
pub fn evaluate(map: &RegionMap, stores: &BTreeMap<StoreId, Process>, members: &[Process]) -> FaultTolerance {
    let mut labels = map.location_labels().to_vec();
    labels.extend((!labels.iter().any(|label| label == HOST)).then(|| HOST.to_owned()));
    labels.push(PROCESS.to_owned());
    let everyone = || stores.values().chain(members).map(|process| &process.labels);
    let differ_by = |label: &String| failure_domains::distinguishes(label, everyone());
    let is_one_machine = !labels[..labels.len() - 1].iter().any(differ_by);

    let mut counts: BTreeMap<Vec<Voter>, u32> = BTreeMap::new();
    map.regions().for_each(|region| *counts.entry(voters(region)).or_default() += 1);
    let regions: Vec<(RaftGroup<'_>, u32)> =
        counts.iter().map(|(voters, count)| (RaftGroup::of_region(voters, stores), *count)).collect();
    let placement = RaftGroup::of_members(members);
    let is_judged = |label: &String| label == PROCESS || differ_by(label) || (label == HOST && !is_one_machine);
    let paths = (1..=labels.len()).map(|depth| &labels[..depth]).filter(|path| path.last().is_some_and(is_judged));
    let verdicts: Vec<Verdict> = paths.map(|path| judge(path, &regions, &placement)).collect();
    let machine = everyone().find_map(|labels| labels.get(HOST)).filter(|_| is_one_machine);
    FaultTolerance {
        summary: summary(&verdicts, machine),
        domains: verdicts.into_iter().map(|verdict| verdict.domain).collect(),
    }
}

/// A voter's store, and whether it votes before and after a change of voters. Without a change, it does both. The store is invalid if the
/// voter does not respond to its leader.
type Voter = (StoreId, [bool; 2]);

fn voters(region: &RegionView) -> Vec<Voter> {
    let all = region.peers().iter().map(|peer| {
        let is_down = region.reported.down.contains(&PeerId(peer.id));
        let store = if is_down { StoreId::INVALID } else { StoreId(peer.store_id) };
        (store, [peer.learner == peer.changing, !peer.learner])
    });
    let mut voters: Vec<Voter> = all.filter(|(_, votes)| votes.contains(&true)).collect();
    voters.sort_unstable();
    voters
}

/// A set of a group's voters, with one bit for each.
type VoterSet = u32;

fn voter_set(included: impl Iterator<Item = bool>) -> VoterSet {
    included.zip(0..VoterSet::BITS).map(|(is_included, bit)| VoterSet::from(is_included) << bit).sum()
}

struct RaftGroup<'a> {
    /// `None`: it is lost.
    voters: Vec<Option<&'a Labels>>,
    /// The group needs a majority of each. They differ during joint consensus.
    electorates: [VoterSet; 2],
}

impl<'a> RaftGroup<'a> {
    fn of_region(voters: &[Voter], stores: &'a BTreeMap<StoreId, Process>) -> Self {
        let running = |id: &StoreId| stores.get(id).filter(|store| store.is_up).map(|store| &store.labels);
        Self {
            voters: voters.iter().map(|(id, _)| running(id)).collect(),
            electorates: [0, 1].map(|side| voter_set(voters.iter().map(|(_, votes)| votes[side]))),
        }
    }

    fn of_members(members: &'a [Process]) -> Self {
        Self {
            voters: members.iter().map(|member| member.is_up.then_some(&member.labels)).collect(),
            electorates: [voter_set(members.iter().map(|_| true)); 2],
        }
    }

    fn stops_without(&self, lost: VoterSet) -> bool {
        self.electorates.iter().any(|all| 2 * (all & !lost).count_ones() <= all.count_ones())
    }

    /// The voters that may be missing after the loss of any domain: those that are lost already, and those without the label.
    fn uncertain(&self, label: &str) -> VoterSet {
        voter_set(self.voters.iter().map(|voter| voter.is_none_or(|labels| !labels.contains_key(label))))
    }

    /// The known domains of its voters, each with the voters that may be in it. A domain is given as its values of the labels in `path`.
    fn domains(&self, path: &[String], label: &str) -> BTreeMap<Vec<Option<&'a String>>, VoterSet> {
        let known = self.voters.iter().copied().flatten().filter(|labels| labels.contains_key(label));
        let domain = |one: &'a Labels| {
            let shares =
                |other: &Option<&Labels>| other.is_some_and(|other| failure_domains::may_share(path, one, other));
            (path.iter().map(|label| one.get(label)).collect(), voter_set(self.voters.iter().map(shares)))
        };
        known.map(domain).collect()
    }

    /// Whether the loss of `count` of these domains, in addition to the voters in `lost`, can stop it.
    fn can_stop(&self, lost: VoterSet, domains: &[VoterSet], count: u32) -> bool {
        let with = |(at, domain): (usize, &VoterSet)| self.can_stop(lost | domain, &domains[at + 1..], count - 1);
        self.stops_without(lost) || (count > 0 && domains.iter().enumerate().any(with))
    }

    /// How many domains may fail at once.
    fn failures(&self, path: &[String], label: &str) -> u32 {
        let (lost, domains) = (self.uncertain(label), Vec::from_iter(self.domains(path, label).into_values()));
        (1..VoterSet::BITS).take_while(|count| !self.can_stop(lost, &domains, *count)).count() as u32
    }
}

/// The result for one kind of domain.
struct Verdict {
    domain: DomainTolerance,
    /// Some member of placement's group is in an unknown domain.
    has_unlocated_member: bool,
}

fn judge(path: &[String], regions: &[(RaftGroup<'_>, u32)], placement: &RaftGroup<'_>) -> Verdict {
    let label = path.last().map_or(PROCESS, String::as_str);
    let of_placement = placement.failures(path, label);
    let (mut failures, mut stopped_by_any, mut stopped_by) = (of_placement, 0, BTreeMap::<_, u32>::new());
    for (group, count) in regions {
        failures = failures.min(group.failures(path, label));
        let uncertain = group.uncertain(label);
        if group.stops_without(uncertain) {
            stopped_by_any += count;
            continue;
        }
        for (domain, voters) in group.domains(path, label) {
            if group.stops_without(uncertain | voters) {
                *stopped_by.entry(domain).or_default() += count;
            }
        }
    }
    let worst = stopped_by.into_iter().rev().max_by_key(|(_, count)| *count);
    let domain = DomainTolerance {
        kind: if label == HOST { "machine" } else { label }.to_owned(),
        failures,
        worst: worst.as_ref().and_then(|(domain, _)| *domain.last()?).cloned().unwrap_or_default(),
        regions_stopped: stopped_by_any + worst.map_or(0, |(_, count)| count),
        stops_placement: of_placement == 0,
    };
    Verdict {
        domain,
        has_unlocated_member: placement.voters.iter().flatten().any(|labels| !labels.contains_key(label)),
    }
}

/// Says what is survived, and what the loss of a wider domain would stop. `machine` is the only one, if there is only one.
fn summary(verdicts: &[Verdict], machine: Option<&String>) -> String {
    let (mut survived, mut most) = (Vec::new(), 0);
    for DomainTolerance { kind, failures, .. } in verdicts.iter().map(|verdict| &verdict.domain) {
        if *failures > most {
            most = *failures;
            survived.push(match (most, kind.ends_with('s')) {
                (1, _) => format!("any one {kind}"),
                (_, true) => format!("any {most} {kind}es"),
                (_, false) => format!("any {most} {kind}s"),
            });
        }
    }
    let mut parts = vec![match survived.is_empty() {
        true => "tolerates no failure".to_owned(),
        false => format!("survives the loss of {}", survived.join(", or ")),
    }];
    // The loss of a process is worth naming only if there is no wider domain.
    let wider = &verdicts[..verdicts.len().saturating_sub(1).max(1)];
    parts.extend(wider.iter().filter(|verdict| verdict.domain.failures == 0).map(describe_loss));
    parts.extend(machine.map(|machine| format!("everything runs on one machine, {machine}")));
    parts.join("; ")
}

fn describe_loss(Verdict { domain, has_unlocated_member }: &Verdict) -> String {
    let DomainTolerance { kind, worst, regions_stopped, stops_placement, .. } = domain;
    if *regions_stopped == 0 {
        return match has_unlocated_member {
            true => {
                format!("regions survive the loss of any one {kind}, but the {kind} of a placement member is unknown")
            }
            false => format!("regions survive the loss of any one {kind}, but the placement group does not"),
        };
    }
    let lost = if worst.is_empty() { format!("one {kind}") } else { format!("{kind} {worst}") };
    let placement =
        if *stops_placement { format!(", and one {kind} can stop the placement group") } else { String::new() };
    format!("the loss of {lost} can stop {}{placement}", counted(*regions_stopped, "region", "regions"))
}

#[cfg(test)]
mod tests {
    use braid_proto::pb::{Peer, Region, RegionEpoch};

    use super::*;
    use crate::ReportedRegion;

    /// Each word is a process: its zone or `-`, its machine, and `!` if it is down.
    fn processes(words: &str) -> impl Iterator<Item = Process> {
        words.split(' ').enumerate().map(|(at, word)| {
            let labels = [("zone", &word[..1]), (HOST, &word[1..2])].into_iter().filter(|(_, value)| *value != "-");
            let labels = labels.map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
            Process::new(format!("n{at}"), labels, !word.ends_with('!'))
        })
    }

    /// The summary for one region with these peers.
    fn summary_of(peers: Vec<Peer>, stores: &str, members: &str) -> String {
        let mut map = RegionMap::new(vec!["zone".to_owned(), HOST.to_owned()]);
        let region = Region { id: 1, epoch: Some(RegionEpoch { conf_ver: 1, version: 1 }), peers, ..Region::default() };
        map.on_leader_report(ReportedRegion { region, leader: PeerId(1), ..ReportedRegion::default() }, 0);
        let stores = (1..).map(StoreId).zip(processes(stores)).collect();
        evaluate(&map, &stores, &Vec::from_iter(processes(members))).summary
    }

    #[test]
    fn the_summary_names_what_is_survived_and_what_is_not() {
        let one_machine = "survives the loss of any one machine";
        for (stores, members, expected) in [
            ("a1 b2 c3", "a1 b2 c3", "survives the loss of any one zone".to_owned()),
            ("a1 a2 b3 b4 c5", "a1 a2 b3 b4 c5", "survives the loss of any one zone, or any 2 machines".to_owned()),
            ("-1 -2 -3 -4 -5", "-1 -2 -3", one_machine.to_owned()),
            ("-1 -2 -3 -4 -5!", "-1 -2 -3 -4 -5", one_machine.to_owned()),
            ("a1 b2 -4", "a1 b2 c3", format!("{one_machine}; the loss of zone a can stop 1 region")),
            (
                "-1 -1 -2",
                "-1 -2 -3",
                "survives the loss of any one process; the loss of machine 1 can stop 1 region".to_owned(),
            ),
            (
                "-1 -1 -1",
                "-1 -1 -1",
                "survives the loss of any one process; everything runs on one machine, 1".to_owned(),
            ),
            (
                "-1 -2 -3",
                "-1",
                "tolerates no failure; regions survive the loss of any one machine, but the placement group does not"
                    .to_owned(),
            ),
            (
                "a1 b2 c3",
                "-4 -5 -6",
                format!(
                    "{one_machine}; regions survive the loss of any one zone, but the zone of a placement member is unknown"
                ),
            ),
        ] {
            let peers = (1..=stores.split(' ').count() as u64).map(|id| Peer::voter(id, id)).collect();
            assert_eq!(summary_of(peers, stores, members), expected, "{stores}");
        }
    }

    #[test]
    fn a_change_of_voters_needs_the_old_majority_too() {
        let changing = |peer| Peer { changing: true, ..peer };
        let peers =
            vec![Peer::voter(1, 1), changing(Peer::learner(2, 2)), Peer::voter(3, 3), changing(Peer::voter(4, 4))];
        assert!(summary_of(peers, "-1 -1 -2 -3", "-1 -2 -3").ends_with("the loss of machine 1 can stop 1 region"));
    }
}
