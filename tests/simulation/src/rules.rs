//! The rules of `docs/protocol.md`, each with the way in which simulated servers can be made to break it.

use crate::faults::FaultScenario;
use crate::planted_bugs::PlantedBug;
use crate::presets::{
    broken_connections, broken_link, changing_permissions, compaction_during_reads, contended_keys,
    crashes_during_txns, cut_locks, cut_off, deposed, hanging_disk, hidden_pauses, inherited_leases, late_leases,
    late_revisions, late_rows, late_shares, leases, long_reads, long_work, no_placement, one_way, outage,
    partitioned_leaders, power_cuts, raft_backpressure, restarts, split_locks, stuck, with_clockless_scenario,
    with_fault_scenario,
};
use crate::{SimSetup, placement_recovery, programs, run};

/// The number of requests in a seed's programs.
const REQUESTS: u64 = 300;

/// Texts of which a finding must contain one. Which of several a seed shows depends on who reads first.
type Symptoms = &'static [&'static str];

/// A client is shown data that does not fit its revision.
const WRONG: Symptoms =
    &["wrong answer", "wrong list", "stale read", "lost write", "repeated write", "split transaction", "snapshot:"];
const HOLES: Symptoms = &["uncounted holes"];
const WAITS: Symptoms = &["clients still wait"];
const KEPT_WAITING: Symptoms = &["kept waiting"];
const OUT_OF_REACH: Symptoms = &["out of reach"];
/// A leader that was replaced has answered.
const DEPOSED: Symptoms =
    &["stale read", "real time", "wrong answer", "lost event", "revoked lease", "inverted revisions"];
/// A replica finds that a write was evaluated on other data than it has.
const SUPERSEDES: Symptoms = &["supersedes"];
/// A region deletes a key that it does not have.
const NO_SUCH_KEY: &str = "a key is removed from a bucket that has none";
/// A random program gets another response than from the model.
const UNLIKE_ETCD: &str = "the cluster differs";

/// One rule.
#[derive(Clone, Copy, Debug)]
pub struct ProtocolRule {
    /// Its name on the page.
    pub name: &'static str,
    /// How it is broken.
    pub breach: Breach,
    /// Makes the situation frequent in which the breach matters. `None`: it is frequent anyway.
    situation: Option<fn(SimSetup) -> SimSetup>,
    /// What shows that it is broken.
    symptoms: Symptoms,
}

/// How a rule is broken.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Breach {
    /// At the line that keeps it ([`braid_world::sabotage`]).
    Line,
    /// By a part of each server that is replaced by a wrong one.
    Part(PlantedBug),
    /// At the line that keeps it, in [`placement_recovery`].
    Recovery,
}

const fn line(name: &'static str, symptoms: Symptoms) -> ProtocolRule {
    ProtocolRule { name, breach: Breach::Line, situation: None, symptoms }
}

const fn part(name: &'static str, bug: PlantedBug, symptoms: Symptoms) -> ProtocolRule {
    ProtocolRule { name, breach: Breach::Part(bug), situation: None, symptoms }
}

const fn recovery(name: &'static str, symptoms: Symptoms) -> ProtocolRule {
    ProtocolRule { name, breach: Breach::Recovery, situation: None, symptoms }
}

/// A rule that only matters in a situation that is rare.
const fn rare(name: &'static str, situation: fn(SimSetup) -> SimSetup, symptoms: Symptoms) -> ProtocolRule {
    ProtocolRule { name, breach: Breach::Line, situation: Some(situation), symptoms }
}

/// All rules, each with its symptoms.
pub const RULES: [ProtocolRule; 76] = [
    line("R1", &["repeated write", "repeated revision"]),
    part("R2", PlantedBug::Prefetches, &["real time"]),
    rare("R3", restarts, HOLES),
    line("R4", &["snapshot:", UNLIKE_ETCD]),
    part("R5", PlantedBug::OldRead, &["real time"]),
    line("R6", &["frontier_heard"]),
    line("N1", &["real time"]),
    rare("N2", late_revisions, &["frontier_said"]),
    rare("N3", |setup| with_clockless_scenario(FaultScenario::PausedSequencer, setup), &["inverted revisions"]),
    line("N4", WAITS),
    rare("N5", broken_connections, HOLES),
    line("N6", &["uncounted holes", UNLIKE_ETCD]),
    line("N7", &["which nobody has reached"]),
    part("O1", PlantedBug::DoneTwice, &["repeated write"]),
    line("O2", &["lost write", "cannot be merged"]),
    rare("O3", raft_backpressure, SUPERSEDES),
    rare("O4", partitioned_leaders, WRONG),
    line("O5", &["wrong answer"]),
    line("O6", SUPERSEDES),
    rare("O7", deposed, DEPOSED),
    rare("O8", |setup| with_clockless_scenario(FaultScenario::PausedRegionLeader, setup), DEPOSED),
    rare("O9", hidden_pauses, DEPOSED),
    rare("Q1", late_revisions, &["real time"]),
    rare("Q2", cut_off, WRONG),
    rare("Q3", late_rows, &["frontier_read"]),
    rare("Q4", stuck, &["is missing at the same server"]),
    rare("Q5", compaction_during_reads, &["is told that it is compacted"]),
    rare("Q6", long_reads, WRONG),
    rare("M1", contended_keys, WRONG),
    line("M2", SUPERSEDES),
    rare("M3", one_way, WRONG),
    line("M4", &["split transaction"]),
    part("M5", PlantedBug::LockTwice, WRONG),
    rare("M6", crashes_during_txns, WAITS),
    line("M7", &["split transaction", "frontier_said"]),
    rare("M8", long_work, WRONG),
    line("M9", &["wrong answer", UNLIKE_ETCD]),
    line("M10", SUPERSEDES),
    rare("F1", |setup| with_clockless_scenario(FaultScenario::PausedRegionLeader, setup), &["lost event"]),
    line("F2", &["frontier_said"]),
    line("F3", &["frontier_heard", "lost event"]),
    rare("F4", late_shares, &["lost event"]),
    part("F5", PlantedBug::LostEvent, &["lost event"]),
    rare("F6", late_revisions, &["lost event"]),
    line("F7", &["header ahead"]),
    rare("S1", cut_locks, &["lost event", "in the middle of it", NO_SUCH_KEY]),
    rare("S2", stuck, DEPOSED),
    rare("S3", split_locks, &["lost event", "split transaction", NO_SUCH_KEY]),
    line("S4", &["cannot be merged"]),
    line("K1", &["destroyed replica"]),
    rare("K2", outage, &["has no quorum without it"]),
    rare("K3", |setup| with_fault_scenario(FaultScenario::Handover, setup), &["false advice"]),
    recovery("G1", &["lost guard"]),
    recovery("G2", &["repeated revision", "older placement", "a put takes for ever"]),
    recovery("G3", &["older placement", "repeated revision", "two leaders"]),
    recovery("G4", &["two leaders"]),
    rare("L1", leases, &["only some keys of lease"]),
    rare("L2", late_leases, &["had ended at"]),
    rare("L3", leases, &["before its time"]),
    rare("L4", inherited_leases, &["before its time"]),
    rare("L5", |setup| with_fault_scenario(FaultScenario::LateRevocation, setup), &["living lease"]),
    recovery("L6", &["outage counted"]),
    recovery("L7", &["renewed after a loss"]),
    rare("C1", power_cuts, &["forgotten boundary"]),
    line("C2", &["compaction:", UNLIKE_ETCD]),
    line("C3", &[UNLIKE_ETCD]),
    rare("A1", changing_permissions, &["rights:"]),
    rare("A2", |setup| with_clockless_scenario(FaultScenario::CutOffProxy, setup), &["no login"]),
    rare("V1", no_placement, KEPT_WAITING),
    rare("V2", hanging_disk, KEPT_WAITING),
    rare("V3", broken_link, KEPT_WAITING),
    rare("V4", |setup| with_fault_scenario(FaultScenario::FailingStore, setup), &["missed outage"]),
    rare("P1", |setup| with_fault_scenario(FaultScenario::FailedNode, setup), OUT_OF_REACH),
    rare("P2", |setup| with_fault_scenario(FaultScenario::ReusedAddress, setup), OUT_OF_REACH),
    rare("P3", |setup| with_fault_scenario(FaultScenario::SlowDns, setup), OUT_OF_REACH),
    rare("P4", |setup| with_fault_scenario(FaultScenario::LateWrite, setup), &["late write"]),
];

impl ProtocolRule {
    /// What `seed` finds in the same clusters if the rule is kept: nothing, or a fault of the product.
    pub fn kept(&self, seed: u64) -> Option<String> {
        self.find(seed, false, |findings| !findings.is_empty())
    }

    /// What `seed` finds in clusters that break the rule; `None`: none of its symptoms.
    pub fn noticed(&self, seed: u64) -> Option<String> {
        self.find(seed, true, |findings| self.symptoms.iter().any(|symptom| findings.contains(symptom)))
    }

    /// Runs this rule's cluster, and then random programs if these may show the breach. Returns the first report whose findings count.
    fn find(&self, seed: u64, is_broken: bool, counts: impl Fn(&str) -> bool) -> Option<String> {
        let broken = is_broken.then_some(self.name);
        let setup = match (self.breach, self.situation) {
            (Breach::Recovery, _) => {
                let report = placement_recovery::run(seed, broken);
                return counts(&report.findings()).then(|| report.to_string());
            }
            (Breach::Part(bug), _) => SimSetup { bug: is_broken.then_some(bug), ..SimSetup::with(bug, seed) },
            (Breach::Line, Some(situation)) => SimSetup { broken, ..situation(SimSetup::of(seed)) },
            (Breach::Line, None) => SimSetup { broken, ..SimSetup::of(seed) },
        };
        // Most breaches show only between leaders on different servers, so leaders must not gather.
        let report = run(SimSetup { cpu: None, ..setup });
        if counts(&report.findings()) {
            return Some(report.to_string());
        }
        tracing::debug!(seed, findings = report.findings(), "none of these findings counts");
        if !self.symptoms.contains(&UNLIKE_ETCD) {
            return None;
        }
        let report = programs::run(&programs::ProgramsSetup { broken, ..programs::ProgramsSetup::of(seed, REQUESTS) });
        report.outcome.as_ref().is_err_and(|why| counts(why)).then(|| report.to_string())
    }
}
