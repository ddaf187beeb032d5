//! The planner as a conversation: the scripts beside this file tell what it does about a cluster, see [`braid_scripts`].
//!
//! ```text
//! stores join: s1 s2 s3
//! regions of 16 MiB: s1,s2,s3 s2,s3,s4        r1, r2 and so on, each with its replicas; the first one leads
//! s2 dies
//! 30 s pass
//! what about repair?                          what this scheduler says
//! ```
//!
//! The answers are the planner's orders to the leaders of regions. Each plan begins with the scheduler, the region and the reason.

use std::collections::BTreeMap;

use super::sim::config;
use super::*;
use crate::{PlannerConfig, ReportedLoad, SchedulerKind};

#[test]
fn the_scripts_say_what_happens() {
    braid_scripts::check("src/tests/scripts", start, step);
}

/// An empty cluster. In larger ones, a few regions for each store would be too few to be merged.
fn start() -> Sim {
    let mut sim = Sim::new(PlannerConfig { regions_per_store_min: 0, ..config() }, 1);
    sim.orders = Some(Vec::new());
    sim
}

fn step(sim: &mut Sim, line: &str) -> Vec<String> {
    let words: Vec<&str> = line.split_whitespace().collect();
    match words[..] {
        ["stores", "join:", ref stores @ ..] => {
            stores.iter().for_each(|store| sim.add_store(number(store), BTreeMap::new(), 1.0));
        }
        ["regions", "of", mib, "MiB:", ref places @ ..] => {
            let stores = |place: &str| place.split(',').map(number).collect::<Vec<u64>>();
            let bytes = number(mib) << 20;
            sim.add_regions(places.len(), |_, at| (stores(places[at]), bytes, ReportedLoad::default()));
        }
        [store, "dies"] => sim.kill(number(store)),
        [seconds, "s", "pass"] => (0..number(seconds)).for_each(|_| sim.tick()),
        ["what", "about", kind] => {
            let kind = SchedulerKind::named(kind.trim_end_matches('?')).expect("a scheduler");
            return vec![format!("{kind}: {}", sim.status(kind))];
        }
        _ => panic!("there is no step {line}"),
    }
    ordered(sim)
}

/// The orders since the last step. The first one of each operator comes after its reason.
fn ordered(sim: &mut Sim) -> Vec<String> {
    let orders = sim.orders.replace(Vec::new()).unwrap_or_default();
    let (operators, mut last, mut lines) = (sim.planner.operators(), None, Vec::new());
    for order in orders {
        if last.replace(order.operator) != Some(order.operator) {
            let ended = || operators.ended(order.operator).map(|ended| &ended.operator);
            let operator = operators.under_way(order.operator).or_else(ended).expect("a known operator");
            lines.push(format!("{} {}: {}", operator.plan.by, operator.plan.region, operator.plan.why));
        }
        lines.push(format!("placement -> {}: {}", order.leader, order.step));
    }
    lines
}

/// The number in a word such as `30` or `s2`.
fn number(word: &str) -> u64 {
    word.trim_start_matches('s').parse().unwrap_or_else(|_| panic!("there is no number in {word}"))
}
