//! Through failovers, the sequencer acts like one counter (rules R1, R2, R5, N3, N4, Q1).
//!
//! Each term of placement's raft group has one *sequencer*. It assigns revisions from a counter in memory, up to the end of a *window*,
//! which it has first committed to placement's log. A write asks for a *number*, which raises the counter. A read asks for a *bound*, the
//! counter's current value. A sequencer that has been replaced does not know it, and continues to receive requests.
//!
//! A request is answered in two steps: the sequencer *prepares* the response from its counter, and *releases* it once it is confirmed as the
//! leader. [`crate::leadership`] shows how that confirmation works; here it succeeds only if no later term has begun.
//!
//! Left out: blocks of several numbers, repeated requests (N5), the count of holes (R3), and a placement that is restored from a copy (G2).

use stateright::{Model, Property};

pub const UNIQUE: &str = "no revision is used twice";
pub const REAL_TIME: &str = "revisions follow real time";
pub const FAILS_OVER: &str = "sequencers of two terms assign numbers";

/// The size of a window.
const WINDOW: u8 = 2;

#[derive(Clone, Debug)]
pub struct Sequencing {
    pub requests: Vec<Kind>,
    pub terms_max: usize,
    /// The clause that is switched off.
    pub without: Option<Clause>,
}

/// What a request asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Number,
    Bound,
}

/// The parts of the rules.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Clause {
    /// N3: a sequencer releases a response only if it is confirmed after the request was made.
    Confirm,
    /// N4: a new sequencer starts above all windows in the log, including those that its member had not applied before the election.
    ApplyLogFirst,
    /// N4: a window is committed before its numbers are used.
    CommitWindow,
    /// N4: a sequencer that records its last revision assigns nothing afterwards.
    StopBeforeHandover,
    /// Q1: a read does not share a request for a bound that was sent before the read arrived.
    OwnBound,
}

/// Sequencers are named by their term, and requests by their index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// A new term begins (N4, `Sequencer::begin`). Its member may not have applied the log's last entry yet.
    Elect { lags: bool },
    /// The newest sequencer commits its next window (N4, `Sequencer::next_window` and `Sequencer::on_window`).
    CommitWindow,
    /// The newest sequencer commits its last revision, so that the next one leaves no hole (N4, `Sequencer::stop`).
    HandOver,
    /// A client's request arrives at a store or proxy (`RevisionBatcher::request`).
    Arrive(usize),
    /// N3, `Sequencer::prepare`.
    Prepare { request: usize, term: usize },
    /// N3, `Sequencer::release`. The response reaches the client.
    Release(usize),
    /// What Q1 forbids in `RevisionBatcher::request`: a read takes the response that another read is waiting for.
    Share { request: usize, with: usize },
}

#[derive(Clone, Debug, Hash, PartialEq, Eq)]
pub struct State {
    /// Where a new sequencer starts, according to placement's log.
    logged_end: u8,
    /// The value of `logged_end` before the log's last entry.
    previous_end: u8,
    /// By term.
    sequencers: Vec<Sequencer>,
    requests: Vec<Request>,
}

#[derive(Clone, Copy, Debug, Default, Hash, PartialEq, Eq)]
struct Sequencer {
    /// The last revision that was assigned or skipped.
    counter: u8,
    /// The end of its committed window. `None` before its first window.
    window_end: Option<u8>,
    has_handed_over: bool,
}

#[derive(Clone, Copy, Debug, Default, Hash, PartialEq, Eq)]
struct Request {
    /// The highest revision that any client had been told when the request arrived. `None` before it arrives.
    told_before: Option<u8>,
    /// The term of the sequencer that has prepared the response, and the revision in it.
    response: Option<(usize, u8)>,
    is_released: bool,
}

impl State {
    /// The index, term and revision of each request that has been answered.
    fn released(&self) -> impl Iterator<Item = (usize, usize, u8)> {
        let released = self.requests.iter().enumerate().filter(|(_, request)| request.is_released);
        released.filter_map(|(index, request)| request.response.map(|(term, revision)| (index, term, revision)))
    }

    fn log(&mut self, end: u8) {
        self.previous_end = std::mem::replace(&mut self.logged_end, end);
    }
}

impl Sequencing {
    fn has(&self, clause: Clause) -> bool {
        self.without != Some(clause)
    }

    fn is_enabled(&self, state: &State, action: Action) -> bool {
        let newest_term = state.sequencers.len() - 1;
        let newest = state.sequencers[newest_term];
        let is_waiting = |request: usize| {
            state.requests[request].told_before.is_some() && state.requests[request].response.is_none()
        };
        match action {
            Action::Elect { .. } => state.sequencers.len() < self.terms_max,
            Action::CommitWindow => {
                !newest.has_handed_over && newest.window_end.is_none_or(|end| end <= newest.counter + WINDOW / 2)
            }
            Action::HandOver => !newest.has_handed_over && newest.window_end.is_some(),
            Action::Arrive(request) => state.requests[request].told_before.is_none(),
            Action::Prepare { request, term } => {
                let sequencer = state.sequencers[term];
                let revision = sequencer.counter + u8::from(self.requests[request] == Kind::Number);
                is_waiting(request)
                    && (sequencer.window_end.is_some_and(|end| revision <= end) || !self.has(Clause::CommitWindow))
                    && (!sequencer.has_handed_over || !self.has(Clause::StopBeforeHandover))
            }
            Action::Release(request) => {
                let response = state.requests[request].response;
                response.is_some_and(|(term, _)| term == newest_term || !self.has(Clause::Confirm))
            }
            Action::Share { request, with } => {
                let is_under_way = state.requests[with].response.is_some() && !state.requests[with].is_released;
                let are_reads = [request, with].map(|index| self.requests[index]) == [Kind::Bound; 2];
                !self.has(Clause::OwnBound) && are_reads && is_waiting(request) && is_under_way
            }
        }
    }

    fn apply(&self, state: &mut State, action: Action) {
        let newest_term = state.sequencers.len() - 1;
        match action {
            Action::Elect { lags } => {
                let is_behind = lags && !self.has(Clause::ApplyLogFirst);
                let counter = if is_behind { state.previous_end } else { state.logged_end };
                state.sequencers.push(Sequencer { counter, ..Sequencer::default() });
            }
            Action::CommitWindow => {
                let end = state.sequencers[newest_term].counter + WINDOW;
                state.sequencers[newest_term].window_end = Some(end);
                state.log(end);
            }
            Action::HandOver => {
                state.sequencers[newest_term].has_handed_over = true;
                state.log(state.sequencers[newest_term].counter);
            }
            Action::Arrive(request) => {
                let told = state.released().map(|(_, _, revision)| revision).max();
                state.requests[request].told_before = Some(told.unwrap_or(0));
            }
            Action::Prepare { request, term } => {
                state.sequencers[term].counter += u8::from(self.requests[request] == Kind::Number);
                state.requests[request].response = Some((term, state.sequencers[term].counter));
            }
            Action::Release(request) => state.requests[request].is_released = true,
            Action::Share { request, with } => state.requests[request].response = state.requests[with].response,
        }
    }

    /// The term and revision of each number that has been released.
    fn numbers(&self, state: &State) -> Vec<(usize, u8)> {
        let numbers = state.released().filter(|(index, ..)| self.requests[*index] == Kind::Number);
        numbers.map(|(_, term, revision)| (term, revision)).collect()
    }

    /// R1.
    fn are_numbers_unique(&self, state: &State) -> bool {
        let numbers = self.numbers(state);
        (0..numbers.len()).all(|index| numbers[..index].iter().all(|(_, earlier)| *earlier != numbers[index].1))
    }

    /// R2 and R5: a number is above every revision that was returned before its request, and a bound is not below any of those.
    fn follows_real_time(&self, state: &State) -> bool {
        state.released().all(|(index, _, revision)| match self.requests[index] {
            Kind::Number => Some(revision) > state.requests[index].told_before,
            Kind::Bound => Some(revision) >= state.requests[index].told_before,
        })
    }
}

impl Model for Sequencing {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        let (sequencers, requests) = (vec![Sequencer::default()], vec![Request::default(); self.requests.len()]);
        vec![State { logged_end: 0, previous_end: 0, sequencers, requests }]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        use Action::*;
        actions.extend([Elect { lags: false }, Elect { lags: true }, CommitWindow, HandOver]);
        for request in 0..self.requests.len() {
            actions.extend([Arrive(request), Release(request)]);
            actions.extend((0..state.sequencers.len()).map(|term| Prepare { request, term }));
            actions.extend((0..self.requests.len()).map(|with| Share { request, with }));
        }
        actions.retain(|action| self.is_enabled(state, *action));
    }

    fn next_state(&self, state: &State, action: Action) -> Option<State> {
        let mut next = state.clone();
        self.apply(&mut next, action);
        (next != *state).then_some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(UNIQUE, Self::are_numbers_unique),
            Property::always(REAL_TIME, Self::follows_real_time),
            Property::<Self>::sometimes(FAILS_OVER, |model, state| {
                model.numbers(state).windows(2).any(|pair| pair[0].0 != pair[1].0)
            }),
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::Kind::{Bound, Number};
    use super::*;
    use crate::search::{assert_fails, assert_holds};

    fn model(without: Option<Clause>) -> Sequencing {
        Sequencing { requests: vec![Number, Number, Bound, Bound], terms_max: 2, without }
    }

    #[test]
    fn revisions_are_unique_and_follow_real_time_through_a_failover() {
        assert_holds(model(None));
    }

    #[test]
    fn each_clause_of_the_sequencer_is_needed() {
        let is_election = |action: &Action| matches!(action, Action::Elect { .. });
        assert_fails(model(Some(Clause::Confirm)), REAL_TIME, is_election);
        assert_fails(model(Some(Clause::ApplyLogFirst)), UNIQUE, |action| *action == Action::Elect { lags: true });
        assert_fails(model(Some(Clause::CommitWindow)), UNIQUE, is_election);
        assert_fails(model(Some(Clause::StopBeforeHandover)), UNIQUE, |action| *action == Action::HandOver);
        assert_fails(model(Some(Clause::OwnBound)), REAL_TIME, |action| matches!(action, Action::Share { .. }));
    }

    /// For `make explore`.
    mod checkers {
        use super::*;

        #[test]
        fn three_numbers_and_three_sequencers() {
            assert_holds(Sequencing { requests: vec![Number, Number, Number, Bound], terms_max: 3, without: None });
        }
    }
}
