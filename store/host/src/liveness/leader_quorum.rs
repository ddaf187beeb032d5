//! Which voters can confirm that a leader still leads (rules O7, O8).
//!
//! A voter responds to a heartbeat with the number of its host's current stretch of support for the leader's host. That host ends the
//! stretch before the voter leaves the term (rule O9). So if the host later responds to a [round](super::rounds) with the same number, the
//! voter has not voted in a later term. If that holds for a quorum (in a joint configuration, of both sets of voters), no later term had a
//! leader when the round was sent. The leader's own vote counts for as long as its [`LeaderQuorum`] is published.
//!
//! The configuration is the one that the leader has applied. A candidate that can win has the entries of that configuration, and knows that
//! everything before the last of them is committed. So it counts votes by this configuration or by an adjacent one, and quorums of adjacent
//! configurations overlap.
//!
//! The methods that take the time are for failure detection, and prove nothing. `tests/specification/src/leadership.rs` models the rest.

use std::sync::Arc;

use braid_world::sabotage;

use crate::liveness::rounds::{Round, Supporters};
use crate::liveness::store_liveness::{MonotonicTime, Stretch, SupportCell};

/// Another peer of a leader's region. A peer without a vote does not count, but its stretch is kept, because it may get a vote.
#[derive(Clone)]
pub struct QuorumVoter {
    pub peer: u64,
    pub host: u64,
    /// The support from its host.
    pub cell: Arc<SupportCell>,
    /// The newest stretch in which it has responded to a heartbeat of this term.
    pub seen: Option<Stretch>,
    /// Whether it votes in the new set of voters.
    pub new: bool,
    /// Whether it votes in the old set of voters. Without a change in progress, the same as `new`.
    pub old: bool,
}

impl QuorumVoter {
    /// Whether it was in the leader's term during `stretch`, or later.
    fn was_seen_since(&self, stretch: Stretch) -> bool {
        self.seen.is_some_and(|seen| seen.incarnation == stretch.incarnation && seen.number >= stretch.number)
    }

    /// Whether it had not left the term when its host reported `stretch`.
    fn is_vouched_for(&self, stretch: Stretch) -> bool {
        stretch.is_numbered() && self.was_seen_since(stretch)
    }
}

/// The voters of a leader's term. Published as a whole.
#[derive(Clone, Default)]
pub struct LeaderQuorum {
    /// The term; 0: rounds confirm nothing, whatever the other fields say.
    pub term: u64,
    /// All peers except the leader itself.
    pub others: Vec<QuorumVoter>,
    /// Whether the leader itself votes in the new and in the old set.
    pub own: (bool, bool),
    /// A split or a freeze is proposed and not applied. Some keys may have another leader although the term has none (rule S2).
    pub has_range_change: bool,
}

impl LeaderQuorum {
    /// Whether a quorum has responded to `round`, or a later one, without having left the term.
    pub fn is_confirmed(&self, round: Round) -> bool {
        sabotage!(O8, return !self.has_range_change);
        !self.has_range_change
            && self.is_quorum(|voter| {
                let held = voter.cell.held();
                held.round >= round && voter.is_vouched_for(held.stretch)
            })
    }

    /// Whether the leader and its voter on `host`, which has reported `stretch`, are a quorum that had not left the term by then.
    pub fn is_confirmed_by(&self, host: u64, stretch: Stretch) -> bool {
        !self.has_range_change && self.is_quorum(|voter| voter.host == host && voter.is_vouched_for(stretch))
    }

    /// The fewest and nearest hosts whose responses would confirm the term. `None`: a round is unlikely to.
    pub fn supporters(&self, now: MonotonicTime) -> Option<Supporters> {
        if self.has_range_change {
            return None;
        }
        let candidate = |voter: &QuorumVoter| {
            let held = voter.cell.held();
            let counts = (voter.new || voter.old) && now < held.until && voter.is_vouched_for(held.stretch);
            Some((voter.cell.rank().filter(|_| counts)?, voter.host, held.stretch))
        };
        let mut candidates: Vec<_> = self.others.iter().filter_map(candidate).collect();
        candidates.sort_unstable();
        let (mut candidates, mut chosen) = (candidates.into_iter(), Supporters::default());
        while !self.is_quorum(|voter| chosen.contains(voter.host)) {
            let (_, host, stretch) = candidates.next()?;
            chosen.add(host, stretch);
        }
        Some(chosen)
    }

    /// Whether the hosts of a quorum have responded recently, and their voters were seen in their current stretches.
    pub fn has_quorum(&self, now: MonotonicTime) -> bool {
        self.is_quorum(|voter| {
            let held = voter.cell.held();
            now < held.until && voter.was_seen_since(held.stretch)
        })
    }

    /// Whether the hosts of a quorum have responded recently, even if their voters were not seen.
    pub fn has_support(&self, now: MonotonicTime) -> bool {
        !self.has_range_change && self.is_quorum(|voter| now < voter.cell.held().until)
    }

    /// Whether all voters whose hosts have responded recently were seen in their current stretches.
    pub fn all_seen(&self, now: MonotonicTime) -> bool {
        self.others.iter().filter(|voter| voter.new || voter.old).all(|voter| {
            let held = voter.cell.held();
            held.until <= now || voter.was_seen_since(held.stretch)
        })
    }

    /// Records a response to a heartbeat, from the accepted incarnation of the voter's host. True: it made a difference, and this must be published again.
    pub fn record_response(&mut self, peer: u64, stretch: Stretch) -> bool {
        let is_news = |voter: &&mut QuorumVoter| voter.peer == peer && !voter.was_seen_since(stretch);
        let Some(voter) = self.others.iter_mut().find(is_news) else { return false };
        voter.seen = Some(stretch);
        true
    }

    /// Whether the leader and the voters that `count` are a majority of both sets of voters.
    fn is_quorum(&self, counts: impl Fn(&QuorumVoter) -> bool) -> bool {
        // Those that count minus those that do not.
        let (mut new, mut old) = (i32::from(self.own.0), i32::from(self.own.1));
        for voter in &self.others {
            let weight = if counts(voter) { 1 } else { -1 };
            new += weight * i32::from(voter.new);
            old += weight * i32::from(voter.old);
        }
        self.term != 0 && new > 0 && old > 0
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::liveness::store_liveness::{SupportConfig, SupportTable};

    const NOW: MonotonicTime = MonotonicTime(1);

    /// Host 1 leads. The peer on each other host has that host's id.
    struct Group {
        holder: SupportTable,
        granters: Vec<SupportTable>,
        quorum: LeaderQuorum,
    }

    impl Group {
        /// Every host has granted support, after a round trip of ten milliseconds times its id.
        fn new(hosts: u64) -> Self {
            let table = |host| SupportTable::new(host, 1, SupportConfig::default());
            let (holder, granters) = (table(1), (2..=hosts).map(table).collect::<Vec<_>>());
            for ((host, request), granter) in holder.tick(2..=hosts, NOW).into_iter().zip(&granters) {
                let grant = granter.on_frame(1, 1, &request, NOW).unwrap();
                holder.on_frame(host, 1, &grant, NOW.plus(Duration::from_millis(10 * host)));
            }
            let voter =
                |host| QuorumVoter { peer: host, host, cell: holder.cell(host), seen: None, new: true, old: true };
            let others = (2..=hosts).map(voter).collect();
            let quorum = LeaderQuorum { term: 7, others, own: (true, true), has_range_change: false };
            Self { holder, granters, quorum }
        }

        fn granter(&self, host: u64) -> &SupportTable {
            &self.granters[host as usize - 2]
        }

        fn heartbeat(&mut self, host: u64) -> bool {
            self.quorum.record_response(host, self.granter(host).stretch_for(1))
        }

        fn respond(&self, host: u64, round: u64) {
            self.holder.on_round_response(host, 1, &self.granter(host).on_round(1, 1, round));
        }

        fn confirm_by(&mut self, hosts: &[u64]) {
            for host in hosts {
                self.heartbeat(*host);
                self.respond(*host, 1);
            }
        }

        fn supporters(&self) -> Option<Vec<u64>> {
            self.quorum.supporters(NOW).map(|chosen| (2..9).filter(|host| chosen.contains(*host)).collect())
        }
    }

    #[test]
    fn round_confirms_only_voters_seen_in_the_same_stretch() {
        let mut group = Group::new(3);
        group.respond(2, 1);
        assert!(!group.quorum.is_confirmed(Round(1)), "the voter was never seen in this term");
        assert!(group.heartbeat(2) && !group.heartbeat(2));
        assert!(group.quorum.is_confirmed(Round(1)));
        assert!(!group.quorum.is_confirmed(Round(2)), "an earlier response says nothing about a later round");

        group.granter(2).end_stretch(1);
        group.respond(2, 2);
        assert!(!group.quorum.is_confirmed(Round(2)), "the voter may have voted");
        assert!(group.quorum.has_support(NOW) && !group.quorum.has_quorum(NOW) && !group.quorum.all_seen(NOW));
        assert!(group.heartbeat(2), "it was a peer of another region");
        assert!(group.quorum.is_confirmed(Round(2)));
    }

    #[test]
    fn responses_from_before_a_restart_do_not_count_after_it() {
        let mut group = Group::new(3);
        group.confirm_by(&[2]);
        let before = group.granter(2).stretch_for(1);
        group.granters[0] = SupportTable::new(2, 2, SupportConfig::default());
        group.holder.on_frame(2, 2, &Default::default(), NOW);
        group.holder.on_round_response(2, 2, &group.granter(2).on_round(1, 1, 2));
        assert_eq!(group.granter(2).stretch_for(1).number, before.number);
        assert!(!group.quorum.is_confirmed(Round(2)));
        assert!(group.heartbeat(2));
        assert!(group.quorum.is_confirmed(Round(2)));
    }

    #[test]
    fn voter_before_its_first_round_lets_its_leader_rest_but_confirms_nothing() {
        let mut group = Group::new(2);
        let unnumbered = Stretch { incarnation: 1, number: 0 };
        group.quorum.record_response(2, unnumbered);
        assert!(group.quorum.has_quorum(NOW) && group.quorum.all_seen(NOW));
        assert!(!group.quorum.is_confirmed(Round(0)) && !group.quorum.is_confirmed_by(2, unnumbered));
        assert_eq!(group.supporters(), None);
    }

    #[test]
    fn nothing_is_confirmed_during_a_split_or_after_a_transfer() {
        let mut group = Group::new(3);
        group.confirm_by(&[2, 3]);
        let stretch = group.granter(2).stretch_for(1);
        assert!(group.quorum.is_confirmed_by(2, stretch));
        let splits = LeaderQuorum { has_range_change: true, ..group.quorum.clone() };
        for quorum in [splits, LeaderQuorum { term: 0, ..group.quorum }] {
            assert!(!quorum.is_confirmed(Round(1)) && !quorum.is_confirmed_by(2, stretch));
            assert!(quorum.supporters(NOW).is_none());
        }
    }

    #[test]
    fn rounds_go_to_the_nearest_quorum() {
        assert_eq!(Group::new(1).supporters(), Some(vec![]));
        let mut group = Group::new(5);
        group.confirm_by(&[5, 4, 3, 2]);
        assert_eq!(group.supporters(), Some(vec![2, 3]));
        assert!(!group.quorum.is_confirmed_by(2, group.granter(2).stretch_for(1)), "two of five");
        group.holder.cell(2).mark_late();
        assert_eq!(group.supporters(), Some(vec![3, 4]));
        (3..=4).for_each(|host| group.holder.cell(host).mark_late());
        assert_eq!(group.supporters(), None);
        group.respond(2, 2);
        assert_eq!(group.supporters(), Some(vec![2, 5]));
    }

    #[test]
    fn joint_configuration_needs_both_quorums_and_learners_count_nothing() {
        let mut group = Group::new(6);
        // Old voters 1 2 3, new ones 1 4 5.
        for voter in &mut group.quorum.others {
            (voter.old, voter.new) = (voter.host <= 3, (4..=5).contains(&voter.host));
        }
        group.confirm_by(&[2, 3, 6]);
        assert!(!group.quorum.is_confirmed(Round(1)), "the new voters are missing");
        group.confirm_by(&[4]);
        assert!(group.quorum.is_confirmed(Round(1)));
        group.quorum.own = (false, true);
        assert!(!group.quorum.is_confirmed(Round(1)), "a leader without a vote needs both others");
    }
}
