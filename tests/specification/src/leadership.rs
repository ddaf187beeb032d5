//! A leader answers only once it is confirmed (rules O7, O8, O9, Q1, Q2, N3, S2).
//!
//! The model has no clock. Any action may happen after any number of others, so every process may pause anywhere for any time.
//!
//! There are three voters: the *leader* of the first term, one *voter* whose host it asks, and a third. The third votes for a successor
//! whenever it can, and never responds to the leader, which is the worst that it could do. So a successor is elected as soon as the leader or
//! the voter leaves the term. It then acknowledges one write. The leader serves one request, and is wrong if it answers although that write
//! belongs in the answer:
//!
//! - A region's read or frontier must include the write if the *bound* does, the revision that it is answered at.
//! - The sequencer's numbers must be above the write if that was acknowledged before the request arrived at any server.
//!
//! A message stays in the network until a newer one of its kind replaces it, so it may be lost, late or duplicated. Changes of membership
//! are left to raft's argument, see `store/host/src/liveness/leader_quorum.rs`. Raft's messages are not modelled either: which of them show that
//! a leader has handed over or stepped down is decided and tested in `store/host/src/liveness/vote_guard.rs`.

use stateright::{Model, Property};

/// The name of the safety property.
pub const NO_STALE_ANSWER: &str = "no answer misses the successor's write";
/// The name of the property that shows that the model can answer at all.
pub const ANSWERS: &str = "the leader answers";

/// One round before the request and one for it.
const ROUNDS_MAX: u8 = 2;

/// The rule, or a variant of it, under one kind of event.
#[derive(Clone, Copy, Debug)]
pub struct Leadership {
    pub role: Role,
    pub evidence: Evidence,
    pub event: Event,
    /// The clause that is switched off.
    pub without: Option<Clause>,
}

/// What the leader leads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    Region,
    Sequencer,
}

/// What the leader takes as its confirmation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Evidence {
    /// A round that is sent after the bound was taken.
    RoundAfterBound,
    /// A round that is sent after the request has arrived, beside the request for the bound.
    RoundAfterArrival,
    /// The request has arrived at the voter's server, which forwards it with its own stretch.
    Forwarded,
}

/// What may happen besides an election.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event {
    /// The voter's host also ends a stretch for a peer of another region.
    OtherRegion,
    Restart,
    Transfer,
    Split,
}

/// The parts of the rule.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Clause {
    /// O9: a host ends its stretch before one of its peers leaves the term.
    EndStretch,
    /// O8: the response to a heartbeat has the stretch of a moment at which the voter was in the term.
    ReportInTerm,
    /// O8: a voter counts only if it was seen in the stretch that its host reports, or in a later one.
    CompareStretches,
    /// O8: the stretches of two incarnations are unrelated.
    CompareIncarnations,
    /// Q1: only a round that is sent later counts.
    LaterRound,
    /// O8: the leader's own vote is checked when it answers.
    OwnVote,
    /// O7: no round confirms a leader that has told another peer to take over.
    GiveUpOnTransfer,
    /// S2: no round confirms a leader between proposing and applying a split.
    SuspendOnSplit,
    /// Q2: a confirmation is used again only for revisions that were assigned before it.
    ReuseUpToRevision,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// The voter responds to a heartbeat (O8, `RaftPeer::report_stretch`).
    RespondToHeartbeat,
    /// O8, `LeaderQuorum::record_response`.
    ReceiveHeartbeatResponse,
    /// For a caller, or with a request for support (`Rounds::begin`).
    SendRound,
    /// The voter's host responds to this round (O8, `SupportTable::on_round`).
    RespondToRound(u8),
    /// `SupportTable::on_round_response`.
    ReceiveRoundResponse,
    /// The voter votes or campaigns in a later term (O9, `RaftPeer::end_stretch_if_left`).
    VoterLeaves,
    /// The leader votes in a later term (`RaftPeer::end_leadership`).
    LeaderLeaves,
    /// `SupportTable::end_stretch`, for a peer of another region.
    EndOtherStretch,
    /// The voter's host forgets its stretches, and whom the voter followed.
    Restart,
    /// O7, `RaftPeer::give_up_quorum`.
    Transfer,
    /// S2, `RaftPeer::begin_range_change`. The other replicas may apply it at once, and elect a leader for the new region.
    ProposeSplit,
    /// The successor, or the leader of the new region, gets a revision and acknowledges its write.
    SuccessorWrites,
    /// The request arrives at a server. The voter's server reads its stretch (N3, `LocalSequencer::support`).
    Arrive,
    /// A region's leader gets its bound (Q2), or the sequencer reads its counter (N3).
    TakeBound,
    /// Q1, `Rounds::next_round`.
    TakeRound,
    /// O8, `LeaderQuorum::is_confirmed` and `LeaderQuorum::is_confirmed_by`.
    Answer,
    /// Another read takes a bound, and is answered without a round (Q2, `RegionPeer::response_at`).
    ReadAgain,
}

#[derive(Clone, Copy, Debug, Default, Hash, PartialEq, Eq, PartialOrd, Ord)]
struct Stretch {
    incarnation: u8,
    number: u8,
}

#[derive(Clone, Debug, Default, Hash, PartialEq, Eq)]
pub struct State {
    voter: Voter,
    leader: Leader,
    heartbeat_response: Option<Stretch>,
    round_response: Option<(u8, Stretch)>,
    has_successor_written: bool,
    request: Request,
    is_stale: bool,
}

#[derive(Clone, Debug, Default, Hash, PartialEq, Eq)]
struct Voter {
    stretch: Stretch,
    /// It has responded to a heartbeat since its host started.
    follows: bool,
    has_left: bool,
}

#[derive(Clone, Debug, Default, Hash, PartialEq, Eq)]
struct Leader {
    rounds_sent: u8,
    /// A stretch in which the voter has responded to a heartbeat.
    seen: Option<Stretch>,
    /// The newest stretch and round that the voter's host has reported.
    held: Option<(Stretch, u8)>,
    has_left: bool,
    has_transferred: bool,
    has_proposed_split: bool,
}

/// `arrival` and `bound` say whether the successor had written by then.
#[derive(Clone, Debug, Default, Hash, PartialEq, Eq)]
struct Request {
    arrival: Option<bool>,
    bound: Option<bool>,
    forwarded: Option<Stretch>,
    round: Option<u8>,
    is_answered: bool,
}

impl Leadership {
    fn has(&self, clause: Clause) -> bool {
        self.without != Some(clause)
    }

    fn is_enabled(&self, state: &State, action: Action) -> bool {
        let State { voter, leader, request, .. } = state;
        match action {
            Action::RespondToHeartbeat => !voter.has_left || !self.has(Clause::ReportInTerm),
            Action::ReceiveHeartbeatResponse => state.heartbeat_response.is_some(),
            Action::SendRound => leader.rounds_sent < ROUNDS_MAX,
            Action::RespondToRound(round) => round <= leader.rounds_sent,
            Action::ReceiveRoundResponse => state.round_response.is_some(),
            Action::VoterLeaves => !voter.has_left,
            Action::LeaderLeaves => !leader.has_left,
            Action::EndOtherStretch => self.event == Event::OtherRegion && voter.stretch.number == 0,
            Action::Restart => self.event == Event::Restart && voter.stretch.incarnation == 0,
            Action::Transfer => self.event == Event::Transfer && !leader.has_left,
            Action::ProposeSplit => self.event == Event::Split && !leader.has_left,
            Action::SuccessorWrites => voter.has_left || leader.has_left || leader.has_proposed_split,
            Action::Arrive => request.arrival.is_none(),
            Action::TakeBound => request.arrival.is_some() && request.bound.is_none(),
            Action::TakeRound => {
                request.round.is_none()
                    && match self.evidence {
                        Evidence::RoundAfterBound => request.bound.is_some(),
                        Evidence::RoundAfterArrival => request.arrival.is_some(),
                        Evidence::Forwarded => false,
                    }
            }
            Action::Answer => request.bound.is_some() && !request.is_answered && self.is_confirmed(state),
            Action::ReadAgain => {
                let is_same_bound = request.bound == Some(state.has_successor_written);
                self.role == Role::Region
                    && request.is_answered
                    && (is_same_bound || !self.has(Clause::ReuseUpToRevision))
            }
        }
    }

    /// The rule itself.
    fn is_confirmed(&self, State { leader, request, .. }: &State) -> bool {
        let is_void = (leader.has_left && self.has(Clause::OwnVote))
            || (leader.has_transferred && self.has(Clause::GiveUpOnTransfer))
            || (leader.has_proposed_split && self.has(Clause::SuspendOnSplit));
        let by_round = leader.held.zip(request.round).filter(|((_, responded), wanted)| responded >= wanted);
        let reported = request.forwarded.or(by_round.map(|((stretch, _), _)| stretch));
        !is_void
            && leader.seen.zip(reported).is_some_and(|(seen, reported)| {
                (seen.incarnation == reported.incarnation || !self.has(Clause::CompareIncarnations))
                    && (seen.number >= reported.number || !self.has(Clause::CompareStretches))
            })
    }

    fn apply(&self, state: &mut State, action: Action) {
        let State { voter, leader, request, .. } = state;
        match action {
            Action::RespondToHeartbeat => (voter.follows, state.heartbeat_response) = (true, Some(voter.stretch)),
            Action::ReceiveHeartbeatResponse => leader.seen = state.heartbeat_response,
            Action::SendRound => leader.rounds_sent += 1,
            Action::RespondToRound(round) => state.round_response = Some((round, voter.stretch)),
            Action::ReceiveRoundResponse => {
                leader.held = match (leader.held, state.round_response) {
                    (Some((held, newest)), Some((round, stretch))) if held.incarnation == stretch.incarnation => {
                        Some((held.max(stretch), newest.max(round)))
                    }
                    (held, response) => held.max(response.map(|(round, stretch)| (stretch, round))),
                }
            }
            Action::VoterLeaves => {
                // A transfer ends no stretch, so that it does not disturb the other regions of the two hosts.
                let ends = voter.follows && !leader.has_transferred && self.has(Clause::EndStretch);
                voter.stretch.number += u8::from(ends);
                voter.has_left = true;
            }
            Action::LeaderLeaves => leader.has_left = true,
            Action::EndOtherStretch => voter.stretch.number += 1,
            Action::Restart => (voter.stretch, voter.follows) = (Stretch { incarnation: 1, number: 0 }, false),
            Action::Transfer => leader.has_transferred = true,
            Action::ProposeSplit => leader.has_proposed_split = true,
            Action::SuccessorWrites => state.has_successor_written = true,
            Action::Arrive => {
                request.arrival = Some(state.has_successor_written);
                request.forwarded = (self.evidence == Evidence::Forwarded).then_some(voter.stretch);
            }
            Action::TakeBound => request.bound = Some(state.has_successor_written),
            Action::TakeRound => request.round = Some(leader.rounds_sent + u8::from(self.has(Clause::LaterRound))),
            Action::Answer => {
                request.is_answered = true;
                state.is_stale |= Some(true)
                    == match self.role {
                        Role::Region => request.bound,
                        Role::Sequencer => request.arrival,
                    };
            }
            Action::ReadAgain => state.is_stale |= state.has_successor_written,
        }
    }
}

impl Model for Leadership {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![State::default()]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        use Action::*;
        let messages = [RespondToHeartbeat, ReceiveHeartbeatResponse, SendRound, ReceiveRoundResponse];
        let events = [VoterLeaves, LeaderLeaves, EndOtherStretch, Restart, Transfer, ProposeSplit, SuccessorWrites];
        let request = [Arrive, TakeBound, TakeRound, Answer, ReadAgain];
        let all = messages.into_iter().chain((1..=ROUNDS_MAX).map(RespondToRound)).chain(events).chain(request);
        actions.extend(all.filter(|action| self.is_enabled(state, *action)));
    }

    fn next_state(&self, state: &State, action: Action) -> Option<State> {
        let mut next = state.clone();
        self.apply(&mut next, action);
        (next != *state).then_some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::<Self>::always(NO_STALE_ANSWER, |_, state| !state.is_stale),
            Property::<Self>::sometimes(ANSWERS, |_, state| state.request.is_answered),
        ]
    }
}

#[cfg(test)]
mod tests {
    use stateright::Checker;

    use super::*;

    const EVENTS: [Event; 4] = [Event::OtherRegion, Event::Restart, Event::Transfer, Event::Split];

    /// The shortest way to a stale answer, if there is one.
    fn counterexample(role: Role, evidence: Evidence, event: Event, without: Option<Clause>) -> Option<Vec<Action>> {
        let checker = Leadership { role, evidence, event, without }.checker().spawn_bfs().join();
        assert!(checker.discovery(ANSWERS).is_some(), "the model never answers");
        checker.discovery(NO_STALE_ANSWER).map(|path| path.into_actions())
    }

    fn assert_safe(role: Role, evidence: Evidence) {
        for event in EVENTS {
            assert_eq!(counterexample(role, evidence, event, None), None, "{role:?}, {evidence:?}, {event:?}");
        }
    }

    #[test]
    fn round_after_the_bound_confirms_a_region() {
        assert_safe(Role::Region, Evidence::RoundAfterBound);
    }

    #[test]
    fn sequencer_is_confirmed_by_any_evidence_from_after_the_arrival() {
        assert_safe(Role::Sequencer, Evidence::RoundAfterArrival);
        assert_safe(Role::Sequencer, Evidence::Forwarded);
    }

    /// The value would be linearizable, but its header would name a revision whose writes it lacks.
    #[test]
    fn region_is_not_confirmed_by_evidence_from_before_its_bound() {
        for evidence in [Evidence::RoundAfterArrival, Evidence::Forwarded] {
            let actions = counterexample(Role::Region, evidence, Event::OtherRegion, None).expect("a stale answer");
            let at = |wanted| actions.iter().position(|action| *action == wanted).expect("a step of it");
            assert!(at(Action::Arrive) < at(Action::SuccessorWrites), "{actions:?}");
            assert!(at(Action::SuccessorWrites) < at(Action::TakeBound), "{actions:?}");
        }
    }

    #[test]
    fn each_clause_is_needed() {
        for (clause, event, needs) in [
            (Clause::EndStretch, Event::OtherRegion, Action::VoterLeaves),
            (Clause::ReportInTerm, Event::OtherRegion, Action::VoterLeaves),
            (Clause::CompareStretches, Event::OtherRegion, Action::VoterLeaves),
            (Clause::CompareIncarnations, Event::Restart, Action::Restart),
            (Clause::LaterRound, Event::OtherRegion, Action::VoterLeaves),
            (Clause::OwnVote, Event::OtherRegion, Action::LeaderLeaves),
            (Clause::GiveUpOnTransfer, Event::Transfer, Action::Transfer),
            (Clause::SuspendOnSplit, Event::Split, Action::ProposeSplit),
            (Clause::ReuseUpToRevision, Event::OtherRegion, Action::ReadAgain),
        ] {
            let actions = counterexample(Role::Region, Evidence::RoundAfterBound, event, Some(clause));
            assert!(actions.as_ref().is_some_and(|actions| actions.contains(&needs)), "{clause:?}: {actions:?}");
        }
    }
}
