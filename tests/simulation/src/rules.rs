//! The rules of `docs/protocol.md`, each with the way in which simulated servers can be made to break it.

use crate::planted::Bug;
use crate::situations::{
    broken_connections, changing_rights, crowded, cut_locks, cut_off, deposed, ended, hasty, late_leases, late_numbers,
    late_rows, late_shares, leases, long_reads, no_room, one_way, outage, overtaken, power_cuts, restarts, stuck,
};
use crate::{Setup, programs, run};

/// The number of requests in a seed's programs.
const REQUESTS: u64 = 300;

/// One rule.
#[derive(Clone, Copy, Debug)]
pub struct Rule {
    /// Its name on the page.
    pub name: &'static str,
    /// How it is broken.
    pub breach: Breach,
    /// Makes the situation frequent in which the breach matters. `None`: it is frequent anyway.
    situation: Option<fn(Setup) -> Setup>,
    /// The seed with which the search for it begins.
    first: u64,
}

/// How a rule is broken.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Breach {
    /// At the line that keeps it ([`braid_proto::world::breaks`]).
    Line,
    /// By a part of each server that is replaced by a wrong one.
    Part(Bug),
}

const fn line(name: &'static str) -> Rule {
    Rule { name, breach: Breach::Line, situation: None, first: 1 }
}

const fn part(name: &'static str, bug: Bug) -> Rule {
    Rule { name, breach: Breach::Part(bug), situation: None, first: 1 }
}

/// A rule that only matters in a situation that is rare.
const fn rare(name: &'static str, situation: fn(Setup) -> Setup) -> Rule {
    Rule { name, breach: Breach::Line, situation: Some(situation), first: 1 }
}

/// All rules, each with the first seed that has noticed its breach.
pub const RULES: [Rule; 56] = [
    line("R1"),
    part("R2", Bug::NumbersAhead),
    rare("R3", restarts),
    line("R4"),
    part("R5", Bug::OldRead),
    line("R6"),
    line("N1"),
    rare("N2", late_numbers),
    part("N3", Bug::OldBound),
    line("N4").since(5),
    rare("N5", broken_connections),
    line("N6"),
    line("N7").since(3),
    part("O1", Bug::DoneTwice),
    line("O2").since(3),
    rare("O3", no_room),
    rare("O4", hasty).since(58),
    line("O5").since(6),
    line("O6"),
    rare("O7", deposed),
    rare("O8", cut_off),
    rare("Q1", late_numbers),
    rare("Q2", cut_off).since(3),
    rare("Q3", late_rows).since(2),
    rare("Q4", stuck),
    rare("Q5", overtaken).since(4),
    rare("Q6", long_reads).since(3),
    rare("M1", crowded),
    line("M2"),
    rare("M3", one_way),
    line("M4"),
    part("M5", Bug::LockTwice).since(3),
    rare("M6", ended).since(3),
    line("M7"),
    line("M8").since(40),
    line("M9"),
    part("F1", Bug::HastyPromise),
    line("F2"),
    line("F3").since(14),
    rare("F4", late_shares),
    part("F5", Bug::LostEvent),
    rare("F6", late_numbers).since(2),
    rare("S1", cut_locks).since(5),
    rare("S2", stuck),
    rare("S3", cut_locks).since(5),
    line("S4").since(3),
    line("K1").since(5),
    rare("K2", outage),
    rare("L1", leases),
    rare("L2", late_leases),
    rare("L3", leases).since(2),
    line("L4").since(3),
    rare("C1", power_cuts),
    line("C2"),
    line("C3"),
    rare("A1", changing_rights),
];

impl Rule {
    const fn since(self, first: u64) -> Self {
        Self { first, ..self }
    }

    /// The first of so many seeds that notices the breach, and what it finds.
    pub fn search(&self, seeds: u64) -> Option<(u64, String)> {
        (self.first..self.first + seeds).find_map(|seed| Some((seed, self.noticed(seed)?)))
    }

    /// What `seed` finds in the cluster that makes this rule's situation frequent, if the rule is kept: nothing, or a fault of the product.
    pub fn kept(&self, seed: u64) -> Option<String> {
        let report = run((self.situation?)(Setup::of(seed)));
        (!report.is_well()).then(|| report.to_string())
    }

    /// What `seed` finds in a cluster that breaks the rule, or by asking it random programs; `None`: nothing.
    pub fn noticed(&self, seed: u64) -> Option<String> {
        if let Breach::Part(bug) = self.breach {
            return Some(run(Setup::with(bug, seed)))
                .filter(|report| !report.is_well())
                .map(|report| report.to_string());
        }
        let broken = Some(self.name);
        if let Some(situation) = self.situation {
            let report = run(Setup { broken, ..situation(Setup::of(seed)) });
            return (!report.is_well()).then(|| report.to_string());
        }
        let report = run(Setup { broken, ..Setup::of(seed) });
        if !report.is_well() {
            return Some(report.to_string());
        }
        let report = programs::run(&programs::Setup { broken, ..programs::Setup::of(seed, REQUESTS) });
        report.outcome.is_err().then(|| report.to_string())
    }
}
