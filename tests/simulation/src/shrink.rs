//! Reduces a failing setup to as few clients, faults and orders as possible, which makes it easier to debug.

use crate::run::{SimReport, run};
use crate::setup::SimSetup;

/// The report of the smallest setup that still fails with the seed of `failing`.
pub fn shrink(failing: SimSetup) -> SimReport {
    let mut least = run(failing);
    'smaller: loop {
        for candidate in smaller(&least.setup) {
            let report = run(candidate);
            if !report.is_ok() {
                least = report;
                continue 'smaller;
            }
        }
        return least;
    }
}

/// Setups that are a little smaller, the largest reductions first.
fn smaller(setup: &SimSetup) -> Vec<SimSetup> {
    let with = |change: &dyn Fn(&mut SimSetup)| {
        let mut changed = setup.clone();
        change(&mut changed);
        changed
    };
    let mut candidates = vec![
        with(&|setup| setup.faults = None),
        with(&|setup| setup.ambush = None),
        with(&|setup| setup.orders = None),
        with(&|setup| setup.compactions = None),
        with(&|setup| setup.leases = false),
        with(&|setup| (setup.lists, setup.races, setup.relays) = (false, false, false)),
        with(&|setup| setup.late = None),
        with(&|setup| setup.slow_disks.clear()),
        with(&|setup| setup.separate = false),
        with(&|setup| setup.pods = false),
        with(&|setup| setup.interrupts = false),
        with(&|setup| setup.file_crashes = false),
        with(&|setup| setup.lost_folders = false),
        with(&|setup| setup.copies = false),
        with(&|setup| setup.drift = false),
        with(&|setup| setup.cpu = None),
        with(&|setup| setup.watchers = 0),
        with(&|setup| setup.cuts.clear()),
        with(&|setup| (setup.servers, setup.favourite) = (3, setup.favourite.filter(|server| *server <= 3))),
        with(&|setup| setup.clients = setup.clients.div_ceil(2)),
        with(&|setup| setup.requests = setup.requests.div_ceil(2)),
        with(&|setup| setup.clients = (setup.clients - 1).max(1)),
        with(&|setup| setup.requests = (setup.requests - 1).max(1)),
    ];
    candidates.retain(|candidate| candidate != setup);
    candidates
}
