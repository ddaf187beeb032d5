//! Reads the logs of servers that were started here. If one reports a broken invariant, that is a violation, whatever clients saw.

use std::fs::File;
use std::io::{BufRead, BufReader};

use anyhow::Context;
use braid_judges::Violation;
use braid_world::invariant;

use super::targets::FaultTargets;
use crate::process::ChildProcess;

/// How many lines of one server are printed.
const LINES_SHOWN_MAX: usize = 20;

/// Every line that reports a broken invariant, up to a limit for each process.
pub fn broken_invariants(targets: &FaultTargets) -> anyhow::Result<Vec<Violation>> {
    let FaultTargets::Own(cluster) = targets else { return Ok(Vec::new()) };
    let processes = cluster.members.iter().chain(&cluster.stores).map(|member| &member.process);
    processes.map(of_process).collect::<anyhow::Result<Vec<_>>>().map(|violations| violations.concat())
}

/// The same for one process.
pub fn of_process(process: &ChildProcess) -> anyhow::Result<Vec<Violation>> {
    let path = &process.spec().log;
    let log = File::open(path).with_context(|| format!("cannot read the log {}", path.display()))?;
    let name = &process.spec().name;
    let mut violations = Vec::new();
    for line in BufReader::new(log).split(b'\n') {
        let line = line.with_context(|| format!("cannot read the log {}", path.display()))?;
        let line = String::from_utf8_lossy(&line);
        if line.contains(invariant::MARK) && violations.len() < LINES_SHOWN_MAX {
            violations.push(Violation { property: "invariant", text: format!("{name} says: {line}") });
        }
    }
    Ok(violations)
}
