//! Tells how old the saved changes are while `braid backup follow` catches up. Changes have no times, so this remembers the cluster's
//! revision at each save, until that revision is saved too. Pure.

use std::collections::VecDeque;

use braid_archive::manifest::Moment;

/// Further moments are dropped, so the lag seems higher than it is. At the default interval, that takes a lag of over five hours.
const MOMENTS_MAX: usize = 4_096;

#[derive(Default)]
pub struct Backlog {
    /// Moments of the cluster that are not saved yet, oldest first.
    unsaved: VecDeque<Moment>,
}

impl Backlog {
    /// Notes a backup that ends with `saved`. Returns the newest moment of the cluster that it completes, if any.
    pub fn on_saved(&mut self, saved: Moment, is_behind: bool) -> Option<Moment> {
        if !is_behind {
            self.unsaved.clear();
            return Some(saved);
        }
        if self.unsaved.len() < MOMENTS_MAX {
            self.unsaved.extend(saved.read_by.map(|revision| Moment { revision, ..saved }));
        }
        let count = self.unsaved.partition_point(|moment| moment.revision <= saved.revision);
        self.unsaved.drain(..count).next_back()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn saved_revision_has_the_time_at_which_the_cluster_was_there() {
        let mut backlog = Backlog::default();
        let mut save = |time, revision, newest, is_behind| {
            let reached = backlog.on_saved(Moment { time, revision, read_by: Some(newest) }, is_behind);
            reached.map(|moment| (moment.time, moment.revision))
        };
        assert_eq!(save(5, 10, 100, true), None);
        assert_eq!(save(10, 90, 110, true), None);
        assert_eq!(save(15, 115, 120, true), Some((10, 110)));
        assert_eq!(save(20, 130, 131, false), Some((20, 130)));
        assert_eq!(save(25, 135, 140, true), None, "the lag never goes back to an older moment");
    }
}
