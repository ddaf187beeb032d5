//! The last known state of the cluster, and its age. Everything is kept until there is a newer version.

use std::time::{Duration, Instant};

use super::poll::{OverviewStats, RegionsScreenStats, ScreenStats, TopQueryResult};
use crate::cluster::health::{HealthView, UNKNOWN};
use crate::member::MemberListView;
use crate::table::span;

/// Figures older than this are marked as old, because two queries have brought nothing new.
const STALE_AFTER: Duration = Duration::from_secs(5);

/// A value with its age.
pub struct Dated<T> {
    /// When it arrived.
    pub at: Instant,
    pub what: T,
}

#[derive(Default)]
pub struct LastState {
    pub health: Option<Dated<(HealthView, MemberListView)>>,
    pub overview: Option<Dated<OverviewStats>>,
    pub places: Option<Dated<RegionsScreenStats>>,
    /// Why no endpoint answers; `None` if one does.
    pub silence: Option<String>,
    /// Why there are no newer figures, although an endpoint answers.
    pub missing: Option<String>,
}

impl LastState {
    /// Updates the state with `seen`, received at `now`.
    pub fn update(&mut self, seen: TopQueryResult, now: Instant) {
        match seen {
            TopQueryResult::Unanswered(why) => self.silence = Some(why),
            TopQueryResult::Health(health, members) => {
                self.silence = None;
                self.health = Some(Dated { at: now, what: (health, members) });
            }
            TopQueryResult::Figures(Err(why)) => self.missing = Some(why),
            TopQueryResult::Figures(Ok(figures)) => {
                self.missing = None;
                match figures {
                    ScreenStats::Overview(what) => self.overview = Some(Dated { at: now, what }),
                    ScreenStats::Regions(what) => self.places = Some(Dated { at: now, what }),
                }
            }
        }
    }

    /// The message at `now` for figures that arrived `at` a time: their age and the reason. `None` if they are current.
    pub fn age(&self, at: Option<Instant>, now: Instant) -> Option<String> {
        let why = match (&self.silence, &self.missing) {
            (Some(_), _) => "no endpoint responds",
            (None, Some(why)) => why,
            // The answer is still on its way.
            (None, None) if at.is_none_or(|at| now.duration_since(at) < STALE_AFTER) => return None,
            (None, None) => "waiting for a response",
        };
        Some(match at {
            Some(at) => format!("These figures are from {} ago: {why}", span(now.duration_since(at).as_secs())),
            None => format!("There are no figures yet: {why}"),
        })
    }

    /// The exit code of `braid admin health`. Missing figures count as no answer.
    pub fn code(&self) -> u8 {
        match &self.health {
            Some(health) if self.silence.is_none() && self.missing.is_none() => health.what.0.code(),
            _ => UNKNOWN,
        }
    }
}

#[cfg(test)]
pub mod tests {
    use braid_control::pb::{HealthFinding, MemberState};

    use super::*;

    /// An endpoint answers with these findings and figures.
    pub fn somebody(findings: &[(&str, &str)], figures: Result<ScreenStats, String>) -> [TopQueryResult; 2] {
        let finding = |(severity, text): &(&str, &str)| HealthFinding {
            severity: (*severity).to_owned(),
            text: (*text).to_owned(),
            ..HealthFinding::default()
        };
        let member = |member_id: u64| MemberState {
            member_id,
            name: format!("n{member_id}"),
            peer_addr: format!("10.0.0.{member_id}:2380"),
            leads: member_id == 1,
            votes: true,
            ..MemberState::default()
        };
        let health = HealthView::new(findings.iter().map(finding).collect());
        [
            TopQueryResult::Health(health, MemberListView::from([1, 2, 3].map(member).to_vec())),
            TopQueryResult::Figures(figures),
        ]
    }

    impl LastState {
        /// Takes the health and then the figures.
        pub fn take_all(&mut self, seen: [TopQueryResult; 2], now: Instant) {
            seen.into_iter().for_each(|seen| self.update(seen, now));
        }
    }

    fn overview() -> ScreenStats {
        ScreenStats::Overview(OverviewStats {
            stores: Vec::new(),
            revision: 7,
            operators: 0,
            waits_for: Vec::new(),
            calls: Err(String::new()),
        })
    }

    #[test]
    fn what_was_known_stays_and_says_its_age() {
        let (mut known, begun) = (LastState::default(), Instant::now());
        let at = |seconds| begun + Duration::from_secs(seconds);
        assert_eq!(known.code(), 2, "nothing is known");
        known.take_all(somebody(&[], Ok(overview())), at(0));
        let age = |known: &LastState, seconds| known.age(known.overview.as_ref().map(|known| known.at), at(seconds));
        assert_eq!((known.code(), age(&known, 4)), (0, None));
        let slow = "These figures are from 9 s ago: waiting for a response";
        assert_eq!(age(&known, 9).as_deref(), Some(slow));

        known.update(TopQueryResult::Unanswered("http://a:1: Connection refused".to_owned()), at(10));
        assert_eq!(age(&known, 12).as_deref(), Some("These figures are from 12 s ago: no endpoint responds"));
        assert_eq!(known.code(), 2);

        known.take_all(somebody(&[("error", "x")], Err("placement has no leader".to_owned())), at(20));
        assert_eq!(age(&known, 130).as_deref(), Some("These figures are from 2 min ago: placement has no leader"));
        assert_eq!(known.age(None, at(20)).as_deref(), Some("There are no figures yet: placement has no leader"));

        known.take_all(somebody(&[("warning", "x")], Ok(overview())), at(30));
        assert_eq!((known.code(), age(&known, 31)), (1, None));
    }
}
