//! The regions whose followers do not know yet of everything committed. They are told together, when the worker's commits pause. Pure.

use std::time::Duration;

use crate::by_region::{RegionSet, take_in_order};
use crate::support::Now;

/// How long the pause has to be for each region, because each costs messages that its next entry would save.
const PAUSE: Duration = Duration::from_millis(3);
const PAUSE_MAX: Duration = Duration::from_millis(100);

#[derive(Default)]
pub(super) struct Untold {
    regions: RegionSet,
    last_commit: Now,
}

impl Untold {
    /// The leader of `region` has committed entries.
    pub fn add(&mut self, region: u64, now: Now) {
        self.regions.insert(region);
        self.last_commit = now;
    }

    /// When followers are told, unless more is committed until then.
    pub fn due(&self) -> Option<Now> {
        let pause = PAUSE.saturating_mul(self.regions.len() as u32).min(PAUSE_MAX);
        (!self.regions.is_empty()).then(|| self.last_commit.plus(pause))
    }

    /// The regions to tell now.
    pub fn take_due(&mut self, now: Now) -> Vec<u64> {
        if self.due().is_some_and(|due| due <= now) { take_in_order(&mut self.regions) } else { Vec::new() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nobody_is_told_while_commits_continue_and_everybody_after_a_pause() {
        let (mut untold, mut now) = (Untold::default(), Now(0));
        for region in 0..1_000 {
            now = now.plus(PAUSE / 2);
            assert!(untold.take_due(now).is_empty());
            untold.add(region, now);
        }
        assert_eq!((untold.take_due(now.plus(PAUSE_MAX)).len(), untold.due()), (1_000, None));
        untold.add(7, now);
        assert_eq!(untold.due(), Some(now.plus(PAUSE)));
    }
}
