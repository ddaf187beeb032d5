//! What readers at a replica wait for, and how long, while it finds out how far its region is. Pure: the time is an argument.
//!
//! ```text
//!           join              answer             applied
//!   Known ───────► Asked ───────────────► Behind ───────► Known, or Asked if more is wanted by then
//!                  │   ▲
//!        no answer │   │ another leader, or it has not been tried for a while
//!                  ▼   │
//!                  Mute
//! ```
//!
//! The leader is asked one question at a time, which serves all reads that joined before. In `Mute` reads do not wait for long: without a
//! quorum they should get what is here, at once. The same is true in `Behind` once there has been no leader for a while.
//! A leader that is there, but cannot confirm the revision yet, has answered too.

use std::time::Duration;

use braid_proto::id::{StoreId, Term};
use tokio::time::Instant;

/// How long a leader that seems to be up may take to answer. This is long because the machine may be busy, and a read that waits no longer
/// may miss what its client knows.
pub const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a read waits for a leader to be elected. A planned transfer takes less, even on a busy machine.
pub const LEADER_WAIT_MAX: Duration = Duration::from_millis(500);
/// How long a replica may take to apply the index in its leader's answer. After that, the leader is asked to read.
const APPLY_TIMEOUT: Duration = Duration::from_millis(20);
/// A leader that did not answer is tried again after this time.
const MUTE_FOR: Duration = Duration::from_secs(1);

/// Whether a replica covers the revision that a read needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Near {
    /// It does.
    Reached,
    /// It does not, but its leader answers, or there may soon be another one that does.
    Behind,
    /// No leader answers, so the replica cannot tell.
    NoLeader,
}

/// The term, and its leader if the replica knows one.
pub type Leader = (Term, Option<StoreId>);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Wait {
    /// Start to ask the leader: nobody does.
    pub ask: bool,
    /// Wait for news until then.
    pub until: Instant,
    /// The result if there is no news until then.
    pub otherwise: Near,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Stage {
    #[default]
    Known,
    Asked {
        since: Instant,
    },
    Mute {
        since: Instant,
        tried: Instant,
        leader: Leader,
    },
    Behind {
        since: Instant,
        /// When a read first found that there is no leader any more.
        leaderless_since: Option<Instant>,
    },
}

#[derive(Debug, Default)]
pub struct LeaderQuery {
    stage: Stage,
    /// The highest revision that a read needs.
    wanted: i64,
    /// Whether the leader is being asked.
    runs: bool,
}

impl LeaderQuery {
    /// Adds a read that needs `revision`, which this replica may not cover yet.
    pub fn join(&mut self, revision: i64, leader: Leader, now: Instant) -> Wait {
        self.wanted = self.wanted.max(revision);
        match self.stage {
            Stage::Known => self.stage = Stage::Asked { since: now },
            Stage::Mute { tried, leader: mute, .. }
                if mute != leader || (leader.1.is_some() && now >= tried + MUTE_FOR) =>
            {
                self.stage = Stage::Asked { since: now };
            }
            Stage::Asked { .. } | Stage::Mute { .. } | Stage::Behind { .. } => {}
        }
        if let Stage::Behind { leaderless_since, .. } = &mut self.stage {
            *leaderless_since = if leader.1.is_some() { None } else { leaderless_since.or(Some(now)) };
        }
        let (until, otherwise) = match self.stage {
            Stage::Known => (now, Near::Reached),
            Stage::Asked { since } => (since + ANSWER_TIMEOUT, Near::NoLeader),
            Stage::Mute { since, .. } => (since + LEADER_WAIT_MAX, Near::NoLeader),
            // The index may have been lost with the leader that named it.
            Stage::Behind { leaderless_since: Some(since), .. } if now >= since + LEADER_WAIT_MAX => {
                (now, Near::NoLeader)
            }
            Stage::Behind { since, .. } => (since + APPLY_TIMEOUT, Near::Behind),
        };
        Wait { ask: !std::mem::replace(&mut self.runs, true), until, otherwise }
    }

    /// The revision to ask for now.
    pub fn wanted(&self) -> i64 {
        self.wanted
    }

    /// There is no leader, or it has not answered. If the search for one `ends` with that, the next read starts it again. This is one step,
    /// so that the reads that hear of it cannot take the search for one that goes on.
    pub fn unanswered(&mut self, leader: Leader, now: Instant, ends: bool) {
        let since = match self.stage {
            Stage::Asked { since } => since,
            Stage::Mute { since, leader: mute, .. } if mute == leader => since,
            Stage::Known | Stage::Mute { .. } | Stage::Behind { .. } => now,
        };
        self.stage = Stage::Mute { since, tried: now, leader };
        self.runs = !ends;
    }

    /// The leader has answered. Now the index in its answer has to be applied, or the leader itself has to get that far.
    pub fn answered(&mut self, now: Instant) {
        self.stage = Stage::Behind { since: now, leaderless_since: None };
    }

    /// The leader has not got that far. The next read asks again.
    pub fn put_off(&mut self) {
        (self.stage, self.runs) = (Stage::Known, false);
    }

    /// The index is applied: everything up to `frontier` is here. Returns whether more is needed by now.
    pub fn applied(&mut self, frontier: i64, now: Instant) -> bool {
        self.runs = frontier < self.wanted;
        self.stage = if self.runs { Stage::Asked { since: now } } else { Stage::Known };
        self.runs
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEADER: Leader = (Term(7), Some(StoreId(2)));
    const NOBODY: Leader = (Term(7), None);

    fn at(ms: u64, begun: Instant) -> Instant {
        begun + Duration::from_millis(ms)
    }

    #[test]
    fn one_question_serves_all_who_came_before_and_another_one_the_rest() {
        let (mut query, begun) = (LeaderQuery::default(), Instant::now());
        let first = query.join(10, LEADER, begun);
        assert_eq!(first, Wait { ask: true, until: begun + ANSWER_TIMEOUT, otherwise: Near::NoLeader });
        assert!(!query.join(12, LEADER, at(1, begun)).ask);
        assert_eq!(query.wanted(), 12);
        query.answered(at(2, begun));
        assert!(!query.join(14, LEADER, at(3, begun)).ask);
        assert!(query.applied(12, at(4, begun)), "14 is wanted by now");
        assert!(!query.applied(20, at(5, begun)));
        assert!(query.join(21, LEADER, at(6, begun)).ask);
    }

    #[test]
    fn who_is_behind_says_so_soon() {
        let (mut query, begun) = (LeaderQuery::default(), Instant::now());
        query.join(10, LEADER, begun);
        query.answered(begun);
        let wait = query.join(11, LEADER, at(500, begun));
        assert_eq!(wait, Wait { ask: false, until: begun + APPLY_TIMEOUT, otherwise: Near::Behind });
    }

    #[test]
    fn who_is_behind_does_not_wait_for_a_leader_that_is_lost() {
        let (mut query, begun) = (LeaderQuery::default(), Instant::now());
        query.join(10, LEADER, begun);
        query.answered(begun);
        let lost = at(500, begun);
        assert_eq!(
            query.join(10, NOBODY, lost).otherwise,
            Near::Behind,
            "it asks the next leader, if there is one soon"
        );
        let later = lost + LEADER_WAIT_MAX;
        let wait = Wait { ask: false, until: later, otherwise: Near::NoLeader };
        assert_eq!(query.join(11, NOBODY, later), wait, "it gets what is here, at once");
        assert_eq!(query.join(11, LEADER, at(60_100, begun)).otherwise, Near::Behind);
    }

    #[test]
    fn without_a_leader_nobody_waits_but_the_first() {
        let (mut query, begun) = (LeaderQuery::default(), Instant::now());
        query.join(10, NOBODY, begun);
        query.unanswered(NOBODY, at(1, begun), false);
        query.unanswered(NOBODY, at(300, begun), true);
        let wait = query.join(10, NOBODY, at(60_000, begun));
        assert_eq!(wait, Wait { ask: true, until: begun + LEADER_WAIT_MAX, otherwise: Near::NoLeader });
        // There is a leader again, so it makes sense to wait.
        let elected = at(60_100, begun);
        assert_eq!(query.join(10, LEADER, elected).until, elected + ANSWER_TIMEOUT);
    }

    #[test]
    fn a_read_that_hears_of_the_end_of_a_search_begins_the_next_one() {
        let (mut query, begun) = (LeaderQuery::default(), Instant::now());
        query.join(10, LEADER, begun);
        let ended = at(1_001, begun);
        query.unanswered(LEADER, ended, false);
        assert!(!query.join(10, LEADER, ended).ask, "it goes on");
        query.unanswered(LEADER, ended, true);
        let elected = (Term(8), Some(StoreId(3)));
        let wait = Wait { ask: true, until: ended + ANSWER_TIMEOUT, otherwise: Near::NoLeader };
        assert_eq!(query.join(10, elected, ended), wait);
    }

    #[test]
    fn a_leader_that_was_silent_gets_another_chance_after_a_while() {
        let (mut query, begun) = (LeaderQuery::default(), Instant::now());
        query.join(10, LEADER, begun);
        query.unanswered(LEADER, at(1_000, begun), false);
        assert_eq!(query.join(10, LEADER, at(1_500, begun)).until, begun + LEADER_WAIT_MAX);
        let later = at(2_000, begun);
        assert_eq!(query.join(10, LEADER, later).until, later + ANSWER_TIMEOUT);
    }
}
