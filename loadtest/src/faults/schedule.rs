//! Selects the next fault and its members: each type equally often, in an order that depends on the seed. Pure.

use braid_judges::Random;

use super::FaultType;
use super::member_faults::stall::StallFault;
use crate::relay::RelayDirection;

/// The longest time that members run with empty directories, as a multiple of the other faults. Some are back before the cluster has
/// noticed, others when it has begun to replace them.
const EMPTY_MAX: u64 = 4;

/// A fault with all its random choices. Members are identified by their numbers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ScheduledFault {
    /// A request to braid's admin service.
    Order,
    /// See `member_faults::kill`.
    Kill(usize),
    /// See `member_faults::pause`.
    Pause(usize),
    /// See `member_faults::restart`.
    Restart(usize),
    /// See `member_faults::empty_data_dir`.
    EmptyFolder {
        /// The members, one after the other.
        members: Vec<usize>,
        /// For how long each, as a multiple of the other faults.
        times: u32,
    },
    /// See `member_faults::full_disk`.
    FullDisk {
        /// The member whose disk is full.
        member: usize,
        /// No free byte is left.
        wholly: bool,
    },
    /// See `member_faults::partition`.
    Cut(RelayDirection),
    /// See `member_faults::stall`.
    Stall(StallFault),
}

impl ScheduledFault {
    /// The members that it affects.
    pub fn members(&self) -> Vec<usize> {
        match self {
            Self::Order => Vec::new(),
            Self::Kill(member) | Self::Pause(member) | Self::Restart(member) | Self::FullDisk { member, .. } => {
                vec![*member]
            }
            Self::EmptyFolder { members, .. } => members.clone(),
            Self::Cut(way) => vec![way.from, way.to],
            Self::Stall(stall) => stall.members.clone(),
        }
    }
}

/// Selects faults.
#[derive(Debug)]
pub struct FaultSchedule {
    random: Random,
    faults: ShuffleBag<FaultType>,
    /// Members by number.
    members: ShuffleBag<usize>,
    /// From each member to every other one.
    ways: ShuffleBag<RelayDirection>,
}

/// Draws items in random order. Each comes once before any comes again.
#[derive(Debug)]
struct ShuffleBag<T> {
    all: Vec<T>,
    left: Vec<T>,
}

impl<T: Copy> ShuffleBag<T> {
    fn new(all: Vec<T>) -> Self {
        Self { all, left: Vec::new() }
    }

    /// The next one; none if there are no items.
    fn draw(&mut self, random: &mut Random) -> Option<T> {
        if self.left.is_empty() {
            self.left.clone_from(&self.all);
        }
        let count = self.left.len() as u64;
        (count > 0).then(|| self.left.swap_remove(random.below(count) as usize))
    }
}

impl FaultSchedule {
    /// Selects from these faults, for this many members.
    pub fn new(faults: Vec<FaultType>, members: usize, seed: u64) -> Self {
        let all = 0..members;
        let ways = all.clone().flat_map(|from| all.clone().map(move |to| RelayDirection { from, to }));
        let ways = ways.filter(|way| way.from != way.to).collect();
        let (faults, members) = (ShuffleBag::new(faults), ShuffleBag::new(all.collect()));
        Self { random: Random::new(seed, 3), faults, members, ways: ShuffleBag::new(ways) }
    }

    /// The next fault; none if there is none.
    pub fn draw(&mut self) -> Option<FaultType> {
        self.faults.draw(&mut self.random)
    }

    /// The details of a fault: the members it affects, and how; none if there is no member for it, or if they are not drawn.
    pub fn choose_targets(&mut self, fault: FaultType) -> Option<ScheduledFault> {
        match fault {
            FaultType::Split | FaultType::TransferLeader | FaultType::MovePeer => Some(ScheduledFault::Order),
            FaultType::Kill => self.member().map(ScheduledFault::Kill),
            FaultType::Pause => self.member().map(ScheduledFault::Pause),
            FaultType::Restart => self.member().map(ScheduledFault::Restart),
            FaultType::EmptyFolder => self.member().map(|first| self.empty_data_dirs(first)),
            FaultType::FullDisk => {
                self.member().map(|member| ScheduledFault::FullDisk { member, wholly: self.random.below(2) == 0 })
            }
            FaultType::Cut => self.ways.draw(&mut self.random).map(ScheduledFault::Cut),
            FaultType::BrokenLink | FaultType::HungDisk | FaultType::NoPlacement => None,
        }
    }

    fn member(&mut self) -> Option<usize> {
        self.members.draw(&mut self.random)
    }

    /// Half of the time a second member follows the first.
    fn empty_data_dirs(&mut self, first: usize) -> ScheduledFault {
        let times = 1 + self.random.below(EMPTY_MAX) as u32;
        let count = self.members.all.len();
        let mut members = vec![first];
        if count > 1 && self.random.below(2) == 0 {
            members.push((first + 1 + self.random.below(count as u64 - 1) as usize) % count);
        }
        ScheduledFault::EmptyFolder { members, times }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    fn schedule(seed: u64) -> FaultSchedule {
        FaultSchedule::new(FaultType::ALL.to_vec(), 3, seed)
    }

    #[test]
    fn every_fault_and_member_comes_equally_often_and_the_seed_decides_the_order() {
        let drawn = |seed| {
            let mut schedule = schedule(seed);
            let faults: Vec<_> = (0..4 * FaultType::ALL.len()).map(|_| schedule.draw().unwrap()).collect();
            let blows: Vec<_> = (0..9).map(|_| schedule.choose_targets(FaultType::Kill).unwrap()).collect();
            (faults, blows)
        };
        let (faults, blows) = drawn(1);
        assert!(FaultType::ALL.iter().all(|fault| faults.iter().filter(|drawn| *drawn == fault).count() == 4));
        assert!((0..3).all(|member| {
            blows.iter().filter(|scheduled_fault| **scheduled_fault == ScheduledFault::Kill(member)).count() == 3
        }));
        assert_eq!(drawn(1), (faults, blows));
        assert_ne!(drawn(1), drawn(2));
    }

    #[test]
    fn every_way_is_closed_equally_often() {
        let mut schedule = schedule(1);
        let ways: Vec<_> = (0..12).map(|_| schedule.choose_targets(FaultType::Cut).unwrap().members()).collect();
        assert!(ways.iter().all(|way| way[0] != way[1] && ways.iter().filter(|other| *other == way).count() == 2));
        assert_eq!(FaultSchedule::new(vec![FaultType::Cut], 1, 1).choose_targets(FaultType::Cut), None);
    }

    #[test]
    fn one_or_two_members_lose_their_folders_and_never_the_last() {
        let mut schedule = schedule(1);
        let mut hit = HashSet::new();
        for _ in 0..200 {
            let scheduled_fault = schedule.choose_targets(FaultType::EmptyFolder).unwrap();
            assert!(matches!(scheduled_fault, ScheduledFault::EmptyFolder { times: 1..=4, .. }), "{scheduled_fault:?}");
            hit.insert(scheduled_fault.members());
        }
        // Each of the three members alone, and followed by each of the others.
        assert_eq!(hit.len(), 9, "{hit:?}");
        assert!(hit.iter().all(|members| members.len() == 1 || members.len() == 2 && members[0] != members[1]));
    }

    #[test]
    fn disks_are_full_wholly_or_nearly() {
        let mut schedule = schedule(1);
        let blows: Vec<_> = (0..40).map(|_| schedule.choose_targets(FaultType::FullDisk).unwrap()).collect();
        for member in 0..3 {
            assert!(
                [true, false].into_iter().all(|wholly| blows.contains(&ScheduledFault::FullDisk { member, wholly }))
            );
        }
    }
}
