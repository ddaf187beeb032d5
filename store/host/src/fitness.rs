//! Whether a host can do the work of a leader (rule V1). Pure: time comes from the caller.
//!
//! | A leader needs | Sign of life | The host is unfit after this long without one |
//! |---|---|---|
//! | its log | each raft worker ticks | 1.5 s |
//! | its database | each apply thread takes a step, or has nothing to do | 3 s |
//! | the sequencer, if it is a store | an answer, or nothing to ask | 2 s |
//!
//! Hosts tell each other their fitness with every message about support. An unfit host hands its leaders to fit ones, and lets these
//! campaign first (`peer/unfit.rs`).
//!
//! Trouble that all hosts share must move no leaders, for example an election in placement. So a host is *unsure* long before another one
//! can be unfit for the same reason, and for a while after it has recovered. Leaders are not handed to unsure hosts.

use std::time::Duration;

use braid_proto::elections::{outlast, reach};
use braid_proto::pb::Fitness;
use braid_world::sabotage;
use parking_lot::Mutex;

use crate::support::Now;

/// A host is unsure once something has given no sign of life for this long.
const DOUBT: Duration = Duration::from_millis(400);
/// It stays so for this long afterwards, while others recover, too.
const PROBATION: Duration = Duration::from_millis(1_500);

/// Something that a leader needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Part {
    /// The log, as written by the raft worker with this index.
    Log(usize),
    /// The database, as written by the apply thread with this index.
    Apply(usize),
    /// Placement's sequencer.
    Sequencer,
}

impl Part {
    /// What is wrong if it has stalled, and what to do.
    pub fn complaint(self) -> &'static str {
        match self {
            Self::Log(_) => "this store cannot write its raft log: check its disk",
            Self::Apply(_) => "this store cannot write its database: check its disk",
            Self::Sequencer => {
                "this store gets no revisions: check that placement is up, and that the store reaches it"
            }
        }
    }

    fn timeout(self) -> Duration {
        outlast(Duration::from_millis(match self {
            Self::Log(_) => 1_500,
            Self::Apply(_) => 3_000,
            Self::Sequencer => 2_000,
        }))
    }
}

/// The signs of life of one host's parts. A part counts from its first one on.
#[derive(Debug, Default)]
pub struct Vitals(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// The last sign of life of each part.
    signs: Vec<(Part, Now)>,
    /// The host is at best unsure before this time.
    sure_from: Now,
}

impl Vitals {
    /// `part` has made progress, or has nothing to do.
    pub fn note(&self, part: Part, now: Now) {
        let state = &mut *self.0.lock();
        let Some((_, last)) = state.signs.iter_mut().find(|(known, _)| *known == part) else {
            return state.signs.push((part, now));
        };
        if now.since(std::mem::replace(last, now)) >= reach(DOUBT) {
            state.sure_from = now.plus(PROBATION);
        }
    }

    /// The part that makes the host unfit, if there is one. The log comes first, because all else waits for it.
    pub fn stalled(&self, now: Now) -> Option<Part> {
        let state = self.0.lock();
        let stalled = state.signs.iter().filter(|(part, last)| now.since(*last) >= part.timeout());
        stalled.map(|(part, _)| *part).min_by_key(|part| !matches!(part, Part::Log(_)))
    }

    /// The fitness of the host.
    pub fn fitness(&self, now: Now) -> Fitness {
        let is_stalled = self.stalled(now).is_some();
        sabotage!(V1, let is_stalled = false);
        if is_stalled {
            return Fitness::Unfit;
        }
        let state = self.0.lock();
        let is_unsure = now < state.sure_from || state.signs.iter().any(|(_, last)| now.since(*last) >= reach(DOUBT));
        if is_unsure { Fitness::Unsure } else { Fitness::Fit }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64) -> Now {
        Now(0).plus(Duration::from_millis(ms))
    }

    #[test]
    fn a_host_is_unsure_before_and_after_it_is_unfit() {
        let vitals = Vitals::default();
        let mut changes = Vec::new();
        for ms in (0..9_000).step_by(100) {
            vitals.note(Part::Log(0), at(ms));
            if !(1_001..5_000).contains(&ms) {
                vitals.note(Part::Sequencer, at(ms));
            }
            changes.push((ms, vitals.fitness(at(ms))));
        }
        changes.dedup_by_key(|(_, fitness)| *fitness);
        let (fit, unsure) = (Fitness::Fit, Fitness::Unsure);
        assert_eq!(changes, [(0, fit), (1_400, unsure), (3_000, Fitness::Unfit), (5_000, unsure), (6_500, fit)]);
    }

    #[test]
    fn a_host_that_does_not_say_how_it_is_gets_no_leaders_from_unfit_ones() {
        assert_eq!(braid_proto::pb::Support::default().fitness(), Fitness::Unsure);
    }

    #[test]
    fn one_worker_that_hangs_is_enough_and_is_named_first() {
        let vitals = Vitals::default();
        [Part::Apply(0), Part::Log(0), Part::Log(1)].into_iter().for_each(|part| vitals.note(part, at(0)));
        vitals.note(Part::Log(0), at(4_000));
        assert_eq!(vitals.stalled(at(4_000)), Some(Part::Log(1)));
        vitals.note(Part::Log(1), at(4_000));
        assert_eq!(vitals.stalled(at(4_000)), Some(Part::Apply(0)));
    }
}
