//! The kinds of scenario, by name. A seed alone draws its kind, and most kinds are rare: about one seed in 40 is a flood. A name and a seed
//! together always give a scenario of that kind.

use crate::faults::{FaultScenario, PartialFailure};
use crate::presets::{self, Situation};
use crate::{SimSetup, disaster};

/// A kind of scenario that [`SimSetup::of`] can draw.
pub struct ScenarioKind {
    /// The value of `--kind`.
    pub name: &'static str,
    /// Turns a [mixed](SimSetup::mixed) setup into one of this kind.
    situation: Situation,
}

pub const KINDS: [ScenarioKind; 15] = [
    ScenarioKind { name: "mixed", situation: |setup| setup },
    ScenarioKind { name: "permissions", situation: |setup| SimSetup { rights: true, ..setup } },
    ScenarioKind { name: "long-outage", situation: presets::long_outage },
    ScenarioKind {
        name: "partial-failure",
        situation: |setup| presets::with_partial_failure(in_turn(&PartialFailure::ALL, setup.seed), setup),
    },
    ScenarioKind { name: "long-work", situation: presets::long_work },
    ScenarioKind { name: "small-disks", situation: presets::small_disks },
    ScenarioKind { name: "flood", situation: presets::flooded },
    ScenarioKind {
        name: "fault-scenario",
        situation: |setup| presets::with_fault_scenario(in_turn(&FaultScenario::ALL, setup.seed), setup),
    },
    ScenarioKind { name: "reused-ids", situation: presets::reused_ids },
    ScenarioKind { name: "slow-move", situation: presets::slow_move },
    ScenarioKind { name: "partitioned-follower", situation: presets::partitioned_follower },
    ScenarioKind { name: "scale-in", situation: presets::scale_in },
    ScenarioKind { name: "hidden-pause", situation: presets::any_hidden_pause },
    ScenarioKind {
        name: "long-distance",
        situation: |setup| presets::with_clockless_scenario(FaultScenario::LongDistance, setup),
    },
    ScenarioKind { name: "disaster", situation: disaster::preset },
];

impl ScenarioKind {
    /// # Errors
    /// No kind has this `name`. The message lists the names.
    pub fn named(name: &str) -> Result<&'static Self, String> {
        let kinds: &'static [Self] = &KINDS;
        kinds.iter().find(|kind| kind.name == name).ok_or_else(|| {
            format!("{name:?} is no kind of scenario; use one of: {}", KINDS.map(|kind| kind.name).join(", "))
        })
    }

    /// The scenario of this kind that `seed` decides.
    pub fn setup(&self, seed: u64) -> SimSetup {
        (self.situation)(SimSetup::mixed(seed))
    }
}

/// Consecutive seeds get all `choices`, one after the other.
fn in_turn<T: Copy>(choices: &[T], seed: u64) -> T {
    choices[(seed % choices.len() as u64) as usize]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_setup_that_a_seed_draws_belongs_to_a_named_kind() {
        for seed in 61..3_000 {
            let drawn = SimSetup::of(seed);
            // A seed draws which partial failure or fault scenario it has, whereas a kind takes them in turn.
            let is_named = drawn.handicap.is_some()
                || drawn.scenario.is_some_and(|scenario| FaultScenario::ALL.contains(&scenario))
                || KINDS.iter().any(|kind| kind.setup(seed) == drawn);
            assert!(is_named, "{drawn:?}");
        }
    }

    #[test]
    fn name_selects_the_kind_for_every_seed() {
        let flood = ScenarioKind::named("flood").unwrap();
        assert!((1..300).all(|seed| flood.setup(seed).flood.is_some()));
        let error = ScenarioKind::named("floods").err().unwrap();
        assert!(error.contains("\"floods\"") && error.contains("small-disks, flood, "), "{error}");
    }
}
