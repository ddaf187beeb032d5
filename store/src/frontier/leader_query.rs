//! What readers at a replica wait for, and how long, while it finds out how far its region is. Pure: the time is an argument.
//!
//! ```text
//!           join              answer             applied
//!   Known ───────► Requested ───────────► Behind ───────► Known, or Requested if more is wanted by then
//!                  │   ▲
//!        no answer │   │ another leader, or it has not been tried for a while
//!                  ▼   │
//!              Unresponsive
//! ```
//!
//! The leader is asked one question at a time, which serves all reads that joined before. In `Unresponsive` reads do not wait for long:
//! without a quorum they should get what is here, at once. The same is true in `Behind` once there has been no leader for a while.
//! A leader that is there, but cannot confirm the revision yet, has answered too.

use std::time::Duration;

use braid_proto::election_timing::plus_round_trips;
use braid_proto::id::{StoreId, Term};
use tokio::time::Instant;

/// How long a leader that seems to be up may take to answer. This is long because the machine may be busy, and a read that waits no longer
/// may miss what its client knows.
pub const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a read waits for a leader to be elected. A planned transfer takes less, even on a busy machine.
pub const LEADER_WAIT_MAX: Duration = Duration::from_millis(500);
/// How long a replica may take to apply the index in its leader's answer. After that, the leader is asked to read.
const APPLY_TIMEOUT: Duration = Duration::from_millis(20);
/// A leader that did not answer is tried again after this time.
const UNRESPONSIVE_FOR: Duration = Duration::from_secs(1);

/// Whether a replica covers the revision that a read needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FrontierCoverage {
    /// It does.
    Reached,
    /// It does not, but its leader answers, or there may soon be another one that does.
    Behind,
    /// No leader answers, so the replica cannot tell.
    NoLeader,
}

/// The term, and its leader if the replica knows one.
pub type TermAndLeader = (Term, Option<StoreId>);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct QueryWait {
    /// Start to ask the leader: nobody does.
    pub starts_query: bool,
    /// Wait for news until then.
    pub until: Instant,
    /// The result if there is no news until then.
    pub otherwise: FrontierCoverage,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum QueryStage {
    #[default]
    Known,
    Requested {
        since: Instant,
    },
    Unresponsive {
        since: Instant,
        tried: Instant,
        leader: TermAndLeader,
    },
    Behind {
        since: Instant,
        /// When a read first found that there is no leader any more.
        leaderless_since: Option<Instant>,
    },
}

#[derive(Debug, Default)]
pub struct LeaderQuery {
    stage: QueryStage,
    /// The highest revision that a read needs.
    wanted: i64,
    /// Whether the leader is being asked.
    runs: bool,
}

impl LeaderQuery {
    /// Adds a read that needs `revision`, which this replica may not cover yet.
    pub fn join(&mut self, revision: i64, leader: TermAndLeader, now: Instant) -> QueryWait {
        self.wanted = self.wanted.max(revision);
        match self.stage {
            QueryStage::Known => self.stage = QueryStage::Requested { since: now },
            QueryStage::Unresponsive { tried, leader: mute, .. }
                if mute != leader || (leader.1.is_some() && now >= tried + UNRESPONSIVE_FOR) =>
            {
                self.stage = QueryStage::Requested { since: now };
            }
            QueryStage::Requested { .. } | QueryStage::Unresponsive { .. } | QueryStage::Behind { .. } => {}
        }
        if let QueryStage::Behind { leaderless_since, .. } = &mut self.stage {
            *leaderless_since = if leader.1.is_some() { None } else { leaderless_since.or(Some(now)) };
        }
        let (until, otherwise) = match self.stage {
            QueryStage::Known => (now, FrontierCoverage::Reached),
            QueryStage::Requested { since } => (since + plus_round_trips(RESPONSE_TIMEOUT), FrontierCoverage::NoLeader),
            QueryStage::Unresponsive { since, .. } => (since + LEADER_WAIT_MAX, FrontierCoverage::NoLeader),
            // The index may have been lost with the leader that named it.
            QueryStage::Behind { leaderless_since: Some(since), .. } if now >= since + LEADER_WAIT_MAX => {
                (now, FrontierCoverage::NoLeader)
            }
            QueryStage::Behind { since, .. } => (since + APPLY_TIMEOUT, FrontierCoverage::Behind),
        };
        QueryWait { starts_query: !std::mem::replace(&mut self.runs, true), until, otherwise }
    }

    /// The revision to ask for now.
    pub fn wanted(&self) -> i64 {
        self.wanted
    }

    /// There is no leader, or it has not answered. If the search for one `ends` with that, the next read starts it again. This is one step,
    /// so that the reads that hear of it cannot take the search for one that goes on.
    pub fn on_no_response(&mut self, leader: TermAndLeader, now: Instant, ends: bool) {
        let since = match self.stage {
            QueryStage::Requested { since } => since,
            QueryStage::Unresponsive { since, leader: mute, .. } if mute == leader => since,
            QueryStage::Known | QueryStage::Unresponsive { .. } | QueryStage::Behind { .. } => now,
        };
        self.stage = QueryStage::Unresponsive { since, tried: now, leader };
        self.runs = !ends;
    }

    /// The leader has answered. Now the index in its answer has to be applied, or the leader itself has to get that far.
    pub fn on_response(&mut self, now: Instant) {
        self.stage = QueryStage::Behind { since: now, leaderless_since: None };
    }

    /// The leader has not got that far. The next read asks again.
    pub fn on_leader_behind(&mut self) {
        (self.stage, self.runs) = (QueryStage::Known, false);
    }

    /// The index is applied: everything up to `frontier` is here. Returns whether more is needed by now.
    pub fn applied(&mut self, frontier: i64, now: Instant) -> bool {
        self.runs = frontier < self.wanted;
        self.stage = if self.runs { QueryStage::Requested { since: now } } else { QueryStage::Known };
        self.runs
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEADER: TermAndLeader = (Term(7), Some(StoreId(2)));
    const NOBODY: TermAndLeader = (Term(7), None);

    fn at(ms: u64, begun: Instant) -> Instant {
        begun + Duration::from_millis(ms)
    }

    #[test]
    fn one_question_serves_all_who_came_before_and_another_one_the_rest() {
        let (mut query, begun) = (LeaderQuery::default(), Instant::now());
        let first = query.join(10, LEADER, begun);
        assert_eq!(
            first,
            QueryWait { starts_query: true, until: begun + RESPONSE_TIMEOUT, otherwise: FrontierCoverage::NoLeader }
        );
        assert!(!query.join(12, LEADER, at(1, begun)).starts_query);
        assert_eq!(query.wanted(), 12);
        query.on_response(at(2, begun));
        assert!(!query.join(14, LEADER, at(3, begun)).starts_query);
        assert!(query.applied(12, at(4, begun)), "14 is wanted by now");
        assert!(!query.applied(20, at(5, begun)));
        assert!(query.join(21, LEADER, at(6, begun)).starts_query);
    }

    #[test]
    fn who_is_behind_says_so_soon() {
        let (mut query, begun) = (LeaderQuery::default(), Instant::now());
        query.join(10, LEADER, begun);
        query.on_response(begun);
        let wait = query.join(11, LEADER, at(500, begun));
        assert_eq!(
            wait,
            QueryWait { starts_query: false, until: begun + APPLY_TIMEOUT, otherwise: FrontierCoverage::Behind }
        );
    }

    #[test]
    fn who_is_behind_does_not_wait_for_a_leader_that_is_lost() {
        let (mut query, begun) = (LeaderQuery::default(), Instant::now());
        query.join(10, LEADER, begun);
        query.on_response(begun);
        let lost = at(500, begun);
        assert_eq!(
            query.join(10, NOBODY, lost).otherwise,
            FrontierCoverage::Behind,
            "it asks the next leader, if there is one soon"
        );
        let later = lost + LEADER_WAIT_MAX;
        let wait = QueryWait { starts_query: false, until: later, otherwise: FrontierCoverage::NoLeader };
        assert_eq!(query.join(11, NOBODY, later), wait, "it gets what is here, at once");
        assert_eq!(query.join(11, LEADER, at(60_100, begun)).otherwise, FrontierCoverage::Behind);
    }

    #[test]
    fn without_a_leader_nobody_waits_but_the_first() {
        let (mut query, begun) = (LeaderQuery::default(), Instant::now());
        query.join(10, NOBODY, begun);
        query.on_no_response(NOBODY, at(1, begun), false);
        query.on_no_response(NOBODY, at(300, begun), true);
        let wait = query.join(10, NOBODY, at(60_000, begun));
        assert_eq!(
            wait,
            QueryWait { starts_query: true, until: begun + LEADER_WAIT_MAX, otherwise: FrontierCoverage::NoLeader }
        );
        // There is a leader again, so it makes sense to wait.
        let elected = at(60_100, begun);
        assert_eq!(query.join(10, LEADER, elected).until, elected + RESPONSE_TIMEOUT);
    }

    #[test]
    fn a_read_that_hears_of_the_end_of_a_search_begins_the_next_one() {
        let (mut query, begun) = (LeaderQuery::default(), Instant::now());
        query.join(10, LEADER, begun);
        let ended = at(1_001, begun);
        query.on_no_response(LEADER, ended, false);
        assert!(!query.join(10, LEADER, ended).starts_query, "it goes on");
        query.on_no_response(LEADER, ended, true);
        let elected = (Term(8), Some(StoreId(3)));
        let wait =
            QueryWait { starts_query: true, until: ended + RESPONSE_TIMEOUT, otherwise: FrontierCoverage::NoLeader };
        assert_eq!(query.join(10, elected, ended), wait);
    }

    #[test]
    fn a_leader_that_was_silent_gets_another_chance_after_a_while() {
        let (mut query, begun) = (LeaderQuery::default(), Instant::now());
        query.join(10, LEADER, begun);
        query.on_no_response(LEADER, at(1_000, begun), false);
        assert_eq!(query.join(10, LEADER, at(1_500, begun)).until, begun + LEADER_WAIT_MAX);
        let later = at(2_000, begun);
        assert_eq!(query.join(10, LEADER, later).until, later + RESPONSE_TIMEOUT);
    }
}
