//! Leader leases that rest on support between stores (rules O7, O8).
//!
//! A leader has a lease in a term at a given moment if two conditions hold for a quorum of its voters, its own store included (in a joint
//! configuration, also for a quorum of the old voters): the voter's store supports this store at that moment, *and* the voter was seen in
//! this term during the current uninterrupted stretch of that support. Both are needed:
//!
//! 1. A voter that responds to a heartbeat in term t while its store's promise holds elects nobody else until the promise has ended
//!    ([`crate::liveness::vote_guard`]).
//! 2. Support that lapses and is granted again proves nothing for t, because the voter may have voted in between. So a response counts only
//!    if its heartbeat was sent after the current stretch began. Heartbeats contain the time when they were sent, and responses return it.
//! 3. For the holder, support ends earlier than for the granter (it counts from sending, not from receiving, and subtracts a margin for
//!    clock rates). So if support is uninterrupted here, it is uninterrupted there.
//!
//! The configuration is the one that the leader has applied. A candidate that can win has the entries of that configuration, and knows that
//! everything before the last of them is committed. So it counts votes by this configuration or by an adjacent one, and quorums of adjacent
//! configurations overlap.
//!
//! The basis of a lease rarely changes, and is published as a whole. Whether the lease holds is computed by each caller, from the clock.

use std::sync::Arc;

use braid_world::sabotage;

use crate::liveness::store_liveness::{MonotonicTime, SupportCell};

/// The voter was in the leader's term at some moment after `sent`, in the incarnation `incarnation` of its store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VoterAck {
    /// When the heartbeat that it responded to was sent.
    pub sent: MonotonicTime,
    /// Incarnation of the voter's store.
    pub incarnation: u64,
}

/// Another peer of a leader's region. A peer without a vote does not count, but when it was seen is kept, because it may get a vote.
#[derive(Clone)]
pub struct LeaseVoter {
    pub peer: u64,
    /// The support from its store.
    pub cell: Arc<SupportCell>,
    /// When it was last seen in this term, if that made a difference.
    pub seen: Option<VoterAck>,
    /// Whether it votes in the new set of voters.
    pub new: bool,
    /// Whether it votes in the old set of voters. Without a change in progress, the same as `new`.
    pub old: bool,
}

impl LeaseVoter {
    /// When its support for the term ends; `MonotonicTime(0)`: it does not support the term. `cycles`: see [`SupportCell::held_at`].
    fn until(&self, cycles: u64) -> MonotonicTime {
        let held = self.cell.held_at(cycles);
        match self.seen {
            Some(seen) if seen.incarnation == held.incarnation && held.since <= seen.sent => held.until,
            _ => MonotonicTime(0),
        }
    }
}

/// What a leader's lease depends on. Replaced as a whole.
#[derive(Clone, Default)]
pub struct LeaseBasis {
    /// The term; 0: there is no lease, whatever the other fields say.
    pub term: u64,
    /// All peers except the leader itself.
    pub others: Vec<LeaseVoter>,
    /// Whether the leader itself votes in the new and in the old set.
    pub own: (bool, bool),
    /// There is no lease from this time on, because a split is in progress (rule S2). `None`: there is no split.
    pub cap: Option<MonotonicTime>,
}

impl LeaseBasis {
    /// When the lease ends if nothing changes; exclusive.
    pub fn until(&self) -> MonotonicTime {
        if self.term == 0 {
            return MonotonicTime(0);
        }
        let cap = self.cap.unwrap_or(MonotonicTime(u64::MAX));
        sabotage!(O8, return cap);
        let cycles = SupportCell::cycles();
        self.quorum(|voter| voter.until(cycles)).min(cap)
    }

    /// The latest time that a quorum of both sets of voters reaches, if each voter lasts until `end`.
    fn quorum(&self, end: impl Fn(&LeaseVoter) -> MonotonicTime) -> MonotonicTime {
        let of = |votes: &dyn Fn(&LeaseVoter) -> bool, own: bool| {
            let mut ends: Vec<MonotonicTime> = self.others.iter().filter(|voter| votes(voter)).map(&end).collect();
            // The leader's own store always counts, if the leader has a vote.
            ends.extend(own.then_some(MonotonicTime(u64::MAX)));
            ends.sort_unstable_by(|a, b| b.cmp(a));
            ends.get(ends.len() / 2).copied().unwrap_or_default()
        };
        let new = of(&|voter| voter.new, self.own.0);
        // The usual case: one set of voters.
        if self.own.0 == self.own.1 && self.others.iter().all(|voter| voter.new == voter.old) {
            return new;
        }
        new.min(of(&|voter| voter.old, self.own.1))
    }

    /// Whether the stores of a quorum support the leader's store at `now`, even if the voters were not seen.
    pub fn has_quorum(&self, now: MonotonicTime) -> bool {
        self.term != 0 && self.cap.is_none() && self.quorum(|voter| voter.cell.held().until) > now
    }

    /// Whether all voters whose stores support this one at `now` have been seen since that support began.
    pub fn all_seen(&self, now: MonotonicTime) -> bool {
        let cycles = SupportCell::cycles();
        let mut voters = self.others.iter().filter(|voter| voter.new || voter.old);
        voters.all(|voter| voter.cell.held_at(cycles).until <= now || voter.until(cycles) > now)
    }

    /// Records a response. True: it made a difference, and the basis must be published.
    pub fn record_ack(&mut self, peer: u64, seen: VoterAck) -> bool {
        let Some(voter) = self.others.iter_mut().find(|voter| voter.peer == peer) else { return false };
        if voter.seen.is_some_and(|old| old.incarnation > seen.incarnation) {
            return false;
        }
        let held = voter.cell.held();
        let counts = |seen: &VoterAck| seen.incarnation == held.incarnation && held.since <= seen.sent;
        if voter.seen.as_ref().is_some_and(counts) {
            return false;
        }
        voter.seen = Some(seen);
        true
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::liveness::store_liveness::{SupportConfig, SupportTable};

    const MS: u64 = 1_000_000;

    fn at(ms: u64) -> MonotonicTime {
        MonotonicTime(ms * MS)
    }

    fn config() -> SupportConfig {
        SupportConfig {
            period: Duration::from_millis(800),
            margin: Duration::from_millis(20),
            interval: Duration::from_millis(1),
            grace: Duration::ZERO,
        }
    }

    /// The granter responds at once to a request sent at `ms`.
    fn renew(holder: &SupportTable, granter: &SupportTable, granter_id: u64, granter_incarnation: u64, ms: u64) {
        let (_, request) = holder.tick([granter_id].into_iter(), at(ms)).pop().unwrap();
        let grant = granter.on_frame(1, 1, &request, at(ms)).unwrap();
        holder.on_frame(granter_id, granter_incarnation, &grant, at(ms));
    }

    fn leader(holder: &SupportTable, stores: &[u64]) -> LeaseBasis {
        let voter = |store: &u64| {
            let cell = holder.cell(*store);
            LeaseVoter { peer: store * 10, cell, seen: None, new: true, old: true }
        };
        LeaseBasis { term: 7, others: stores.iter().map(voter).collect(), own: (true, true), cap: None }
    }

    #[test]
    fn a_quorum_of_seen_supporters_makes_the_lease() {
        let holder = SupportTable::new(1, 1, config());
        let (two, three) = (SupportTable::new(2, 5, config()), SupportTable::new(3, 6, config()));
        let mut basis = leader(&holder, &[2, 3]);
        renew(&holder, &two, 2, 5, 1000);
        renew(&holder, &three, 3, 6, 1100);
        assert_eq!(basis.until(), MonotonicTime(0));
        assert!(basis.record_ack(20, VoterAck { sent: at(1000), incarnation: 5 }));
        assert_eq!(basis.until(), at(1780));
        assert!(basis.has_quorum(at(1200)) && !basis.all_seen(at(1200)), "the third voter was not seen yet");
        assert!(basis.record_ack(30, VoterAck { sent: at(1150), incarnation: 6 }));
        assert_eq!(basis.until(), at(1880));
        assert!(basis.has_quorum(at(1200)) && basis.all_seen(at(1200)));
        assert!(
            basis.has_quorum(at(1790)) && basis.all_seen(at(1790)),
            "a store that does not respond need not be seen"
        );
        assert!(!basis.has_quorum(at(1880)));
        basis.cap = Some(at(1300));
        assert_eq!(basis.until(), at(1300));
        assert!(!basis.has_quorum(at(1200)), "a split is in progress");
        basis.term = 0;
        assert_eq!(basis.until(), MonotonicTime(0));
    }

    #[test]
    fn support_that_lapsed_needs_the_voter_to_be_seen_again() {
        let holder = SupportTable::new(1, 1, config());
        let two = SupportTable::new(2, 5, config());
        let mut basis = leader(&holder, &[2, 3]);
        renew(&holder, &two, 2, 5, 1000);
        basis.record_ack(20, VoterAck { sent: at(1001), incarnation: 5 });
        renew(&holder, &two, 2, 5, 1500);
        assert_eq!(basis.until(), at(2280));
        renew(&holder, &two, 2, 5, 3000);
        assert_eq!(basis.until(), MonotonicTime(0));
        assert!(basis.record_ack(20, VoterAck { sent: at(2999), incarnation: 5 }));
        assert_eq!(basis.until(), MonotonicTime(0));
        assert!(basis.record_ack(20, VoterAck { sent: at(3001), incarnation: 5 }));
        assert_eq!(basis.until(), at(3780));
    }

    #[test]
    fn answers_of_an_earlier_start_do_not_count_for_the_next() {
        let holder = SupportTable::new(1, 1, config());
        let mut basis = leader(&holder, &[2, 3]);
        renew(&holder, &SupportTable::new(2, 5, config()), 2, 5, 1000);
        basis.record_ack(20, VoterAck { sent: at(1001), incarnation: 5 });
        renew(&holder, &SupportTable::new(2, 6, config()), 2, 6, 1100);
        assert_eq!(basis.until(), MonotonicTime(0));
        assert!(basis.record_ack(20, VoterAck { sent: at(1101), incarnation: 6 }));
        assert!(!basis.record_ack(20, VoterAck { sent: at(1200), incarnation: 5 }));
        assert_eq!(basis.until(), at(1880));
    }

    #[test]
    fn a_single_voter_always_has_its_lease_and_four_need_three() {
        let holder = SupportTable::new(1, 1, config());
        assert_eq!(leader(&holder, &[]).until(), MonotonicTime(u64::MAX));
        let (two, three) = (SupportTable::new(2, 5, config()), SupportTable::new(3, 6, config()));
        let mut four = leader(&holder, &[2, 3, 4]);
        renew(&holder, &two, 2, 5, 1000);
        four.record_ack(20, VoterAck { sent: at(1001), incarnation: 5 });
        assert_eq!(four.until(), MonotonicTime(0));
        renew(&holder, &three, 3, 6, 1000);
        four.record_ack(30, VoterAck { sent: at(1001), incarnation: 6 });
        assert_eq!(four.until(), at(1780));
    }

    #[test]
    fn a_joint_configuration_needs_both_quorums_and_learners_count_nothing() {
        let holder = SupportTable::new(1, 1, config());
        let tables: Vec<SupportTable> = (2..=5).map(|id| SupportTable::new(id, 5, config())).collect();
        let mut basis = leader(&holder, &[2, 3, 4, 5]);
        // Old voters 1 2 3, new ones 1 4 5.
        for voter in &mut basis.others {
            (voter.old, voter.new) = (voter.peer <= 30, voter.peer > 30);
        }
        let support = |basis: &mut LeaseBasis, store: u64| {
            renew(&holder, &tables[store as usize - 2], store, 5, 1000);
            basis.record_ack(store * 10, VoterAck { sent: at(1001), incarnation: 5 });
        };
        support(&mut basis, 2);
        support(&mut basis, 3);
        assert_eq!(basis.until(), MonotonicTime(0), "the new voters are missing");
        assert!(!basis.has_quorum(at(1200)));
        support(&mut basis, 4);
        assert_eq!(basis.until(), at(1780));
        assert!(basis.has_quorum(at(1200)));
        // The change is complete: 2 and 3 are learners, and one of the new voters is enough together with the leader.
        basis.others.iter_mut().for_each(|voter| voter.old = voter.new);
        assert_eq!(basis.until(), at(1780));
        basis.others.iter_mut().for_each(|voter| (voter.old, voter.new) = (voter.peer == 50, voter.peer == 50));
        assert_eq!(basis.until(), MonotonicTime(0), "learners do not count, even if they were seen");
        basis.own = (true, false);
        basis.others.iter_mut().for_each(|voter| (voter.old, voter.new) = (voter.peer <= 40, voter.peer == 40));
        assert_eq!(basis.until(), at(1780), "three old voters without the leader, two new ones with it");
    }
}
