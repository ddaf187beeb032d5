//! Leases, users, roles and settings at each moment of a backup. They have no revisions, so they are read again and again.
//!
//! A file has the last reading in full, and the steps that lead back from there. So a reader that does not know of steps finds what belongs
//! to the backup's end.

use std::collections::{BTreeMap, HashSet};

use braid_control::pb::{RestorePart, RestoredLease, StepBack, UsersAndSettings};
use prost::Message as _;

use crate::manifest::Moment;

/// Beyond this, the oldest steps are dropped. They add up only while no backup can be written.
const STEP_BYTES_MAX: usize = 64 << 20;

/// The readings for one backup.
#[derive(Debug, Default)]
pub struct MetadataTimeline {
    moments: Vec<Moment>,
    metadata: RestorePart,
    step_bytes: usize,
}

impl MetadataTimeline {
    /// Adds what was read at `moment`, which is not before any other.
    pub fn add(&mut self, moment: Moment, read: &RestorePart) {
        // While nothing changes, the first and the last moment are enough.
        let same = self.moments.iter().rev().take(2).filter(|known| known.revision == moment.revision).count();
        if same == 2 && self.metadata.steps.last().is_none_or(|step| step.from as usize + 1 < self.moments.len()) {
            self.moments.pop();
        }
        let step = StepBack {
            from: self.moments.len() as u32,
            granted: without(&read.leases, &self.metadata.leases).iter().map(|lease| lease.id).collect(),
            ended: without(&self.metadata.leases, &read.leases),
            before: Some(users(&self.metadata)).filter(|before| *before != users(read)),
        };
        self.metadata = RestorePart { steps: std::mem::take(&mut self.metadata.steps), ..read.clone() };
        if step.from > 0 && step != (StepBack { from: step.from, ..StepBack::default() }) {
            self.step_bytes += step.encoded_len();
            self.metadata.steps.push(step);
        }
        self.moments.push(moment);
        self.shrink_to(STEP_BYTES_MAX);
    }

    pub fn moments(&self) -> &[Moment] {
        &self.moments
    }

    /// The content of the file.
    pub fn metadata(&self) -> &RestorePart {
        &self.metadata
    }

    pub fn step_bytes(&self) -> usize {
        self.step_bytes
    }

    fn shrink_to(&mut self, bytes: usize) {
        while self.step_bytes > bytes {
            let step = self.metadata.steps.remove(0);
            self.step_bytes -= step.encoded_len();
            self.moments[..step.from as usize].iter_mut().for_each(|moment| moment.read_by = None);
        }
    }
}

/// Users, roles and settings at the end of a backup whose file has `others`.
pub fn users(others: &RestorePart) -> UsersAndSettings {
    UsersAndSettings { users: others.users.clone(), settings: others.settings.clone() }
}

/// The same at the moment with this position in the manifest.
pub fn users_at(others: &RestorePart, position: usize) -> UsersAndSettings {
    steps_after(others, position).find_map(|step| step.before.clone()).unwrap_or_else(|| users(others))
}

/// The TTL of each lease at that moment.
pub fn leases_at(others: &RestorePart, position: usize) -> BTreeMap<i64, i64> {
    let mut leases: BTreeMap<i64, i64> = others.leases.iter().map(|lease| (lease.id, lease.ttl)).collect();
    for step in steps_after(others, position).rev() {
        for id in &step.granted {
            leases.remove(id);
        }
        leases.extend(step.ended.iter().map(|lease| (lease.id, lease.ttl)));
    }
    leases
}

fn steps_after(others: &RestorePart, position: usize) -> impl DoubleEndedIterator<Item = &StepBack> {
    others.steps.iter().filter(move |step| step.from as usize > position)
}

/// Those of `leases` that are not among `others`. An id can be granted again with another TTL.
fn without(leases: &[RestoredLease], others: &[RestoredLease]) -> Vec<RestoredLease> {
    let others: HashSet<(i64, i64)> = others.iter().map(|lease| (lease.id, lease.ttl)).collect();
    leases.iter().filter(|lease| !others.contains(&(lease.id, lease.ttl))).cloned().collect()
}

#[cfg(test)]
mod tests {
    use braid_control::pb::RestoredSetting;

    use super::*;

    fn read(leases: &[(i64, i64)], setting: &str) -> RestorePart {
        let leases = leases.iter().map(|&(id, ttl)| RestoredLease { id, ttl, ..RestoredLease::default() }).collect();
        let settings = vec![RestoredSetting { name: "name".to_owned(), value: setting.to_owned() }];
        RestorePart { leases, settings, ..RestorePart::default() }
    }

    #[test]
    fn every_reading_comes_back_until_its_step_is_dropped() {
        let idle = read(&[(1, 10), (2, 20)], "a");
        let all = [read(&[(1, 10)], "a"), idle.clone(), idle.clone(), idle, read(&[(1, 30)], "b"), read(&[], "a")];
        let mut timeline = MetadataTimeline::default();
        for (time, read) in (0..).zip(&all) {
            timeline.add(Moment { time, revision: 5, read_by: Some(5) }, read);
        }
        let known = |timeline: &MetadataTimeline| -> Vec<i64> {
            timeline.moments().iter().filter(|moment| moment.read_by.is_some()).map(|moment| moment.time).collect()
        };
        assert_eq!(known(&timeline), [0, 1, 4, 5]);
        for (position, moment) in timeline.moments().iter().enumerate() {
            let read = &all[moment.time as usize];
            assert_eq!(users_at(timeline.metadata(), position), users(read));
            assert_eq!(leases_at(timeline.metadata(), position), leases_at(read, 0));
        }
        timeline.shrink_to(timeline.step_bytes() - 1);
        assert_eq!(known(&timeline), [1, 4, 5]);
    }
}
