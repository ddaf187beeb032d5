//! A watch has exactly the events up to its frontier, through leader changes and a split (rules R6, N2, O2, F1, F3, F4, S3).
//!
//! One watch covers three keys. Region 0 has keys 0 and 1, and region 1 has key 2. A split moves key 1 to the new region 2.
//!
//! The proxy begins a *follow* at each region's leader, which sends events and *frontiers* over an ordered stream. A frontier promises that
//! all events up to its revision have been sent. The proxy keeps the highest frontier for each key. The lowest of those is the watch's
//! frontier, up to which the proxy releases events to its client in the order of their revisions.
//!
//! ```text
//!  Lock ─► Request ─► Assign ─► Receive ─► Apply ─► Deliver      a write; only a transaction over two regions locks and delivers
//!                                            │ event   │ event
//!                          Flush ─ frontier ─┴─────────┴─► stream ─► Take ─► the proxy
//! ```
//!
//! A write *holds* its region's frontier below every revision that it may still get. The sequencer is one counter ([`crate::sequencer`]).
//!
//! Left out: values, and the primary's responses that raise a lock's floor, which [`crate::commit`] checks for reads. Also one frontier for
//! all regions of a store (F2), flow control and history on disk (F5), the start of a watch (F6), and responses to the client (F7). The
//! proxy's events are a set here, so the model cannot show duplicates.

use stateright::{Model, Property};

#[cfg(test)]
mod tests;

pub const EXACT: &str = "the watch has exactly the events up to its frontier";
pub const MONOTONIC: &str = "the watch's frontier never goes back";
pub const CATCHES_UP: &str = "the watch passes all writes after all faults";

const KEYS: [usize; 3] = [0, 1, 2];
const REGIONS: [usize; 3] = [0, 1, 2];

#[derive(Clone, Debug)]
pub struct Watch {
    pub writes: Vec<Plan>,
    pub leader_changes_max: u8,
    pub splits: bool,
    /// The clause that is switched off.
    pub without: Option<Clause>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Plan {
    /// The key whose region requests the write's revision.
    pub key: usize,
    /// A key in another region, which the write locks first, and changes when its share is delivered.
    pub locked_key: Option<usize>,
}

/// The parts of the rules.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Clause {
    /// F1, N2: a write that waits for its number holds the frontier at what its store had heard when it asked.
    HoldForRequested,
    /// F1: a write with a number holds the frontier below it until it is applied.
    HoldForUnapplied,
    /// F1: a lock holds the frontier at its floor.
    HoldForLocks,
    /// F1: a store samples what it has heard before it looks at a region's holds.
    SampleFirst,
    /// F1: a frontier is at most what was heard before its leader was last confirmed.
    Confirm,
    /// F1: a frontier is queued after the events that it covers.
    FrontierAfterEvents,
    /// F1: after a split, a region promises nothing until its follows have ended.
    HoldForSplit,
    /// O2: a new leader promises nothing before it has applied its predecessor's entries.
    ApplyLogFirst,
    /// S3: a lock goes to the half that has its key.
    MoveLocks,
    /// F3: a key without a follow keeps its frontier, and delays the watch.
    WaitForEveryKey,
    /// F4: a follow continues from the frontier, not from the last event.
    ResumeAtFrontier,
    /// R6: the proxy ignores a frontier below one that it has.
    KeepHighest,
}

/// Writes are named by their index in [`Watch::writes`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// M7, `Evaluator::lock`.
    Lock(usize),
    /// The write's region asks for a number (N2, `LeaderState::start_batches`).
    Request(usize),
    /// `Sequencer::prepare`. Other stores may hear of the number, or of a later one, before the write's region does.
    Assign(usize),
    /// The number arrives, and the entry is proposed (`Pipeline::on_revisions`).
    Receive(usize),
    /// The entry is committed and applied, and its event is queued (`RegionMachine::apply`).
    Apply(usize),
    /// The share is applied in the region of the lock, and its event is queued (M6, `Evaluator::commit`).
    Deliver(usize),
    /// The proxy begins a follow at a region's current leader, which first sends past events (F4, `store/src/watch/catch_up.rs`).
    BeginFollow(usize),
    /// What F1 forbids: a store looks at a region's holds, and samples what it has heard only for the next `Flush`.
    LookEarly(usize),
    /// A store that has heard this revision queues a frontier (F1, `Pipeline::frontiers`, `store/src/watch/advance_frontier.rs`).
    Flush { region: usize, heard: u8 },
    /// The proxy takes the next message of a region's stream (F3, R6, `proxy/src/watch/merge/feed_messages.rs`).
    Take(usize),
    /// A region gets a new leader, whose log may have the proposed entries (O1, O2). The old one keeps its follow, and does not know.
    ChangeLeader { region: usize, keeps_entries: bool },
    /// Region 0 is split while it has no write in flight (S1, S3, `Pipeline::drop_split_off_locks`).
    Split,
    /// The proxy's follow ends after a split, or the proxy leaves a leader that has been replaced. Queued messages are lost.
    EndFollow(usize),
}

#[derive(Clone, Debug, Default, Hash, PartialEq, Eq)]
pub struct State {
    counter: u8,
    writes: Vec<Write>,
    /// By region.
    follows: [Option<Follow>; 3],
    is_split: bool,
    leader_changes: u8,
    /// At the proxy, by key: the highest frontier, and one bit for the revision of each event.
    frontiers: [u8; 3],
    events: [u8; 3],
    has_gone_back: bool,
}

#[derive(Clone, Copy, Debug, Default, Hash, PartialEq, Eq)]
struct Write {
    stage: Stage,
    /// The floor of its lock, while it has one.
    lock: Option<u8>,
}

#[derive(Clone, Copy, Debug, Default, Hash, PartialEq, Eq)]
enum Stage {
    #[default]
    Idle,
    Requested {
        floor: u8,
    },
    Assigned {
        floor: u8,
        revision: u8,
    },
    Proposed(u8),
    /// In the log of a new leader, which has not applied it yet.
    Inherited(u8),
    Applied(u8),
    Delivered(u8),
    Lost,
}

#[derive(Clone, Debug, Default, Hash, PartialEq, Eq)]
struct Follow {
    /// Whether it covers each key.
    keys: [bool; 3],
    stream: Vec<Message>,
    /// The last frontier that was queued.
    promised: u8,
    /// Set if its leader has been replaced.
    old_leader: Option<OldLeader>,
    /// The result of [`Action::LookEarly`].
    early_hold: Option<u8>,
}

/// What a leader knew when it was replaced.
#[derive(Clone, Copy, Debug, Hash, PartialEq, Eq)]
struct OldLeader {
    hold: u8,
    /// No confirmation succeeds later, so this is the newest revision that one can cover.
    confirmed: u8,
}

#[derive(Clone, Copy, Debug, Hash, PartialEq, Eq)]
enum Message {
    Event { key: usize, revision: u8 },
    Frontier(u8),
}

impl State {
    fn region_of(&self, key: usize) -> usize {
        [0, if self.is_split { 2 } else { 0 }, 1][key]
    }

    fn keys_of(&self, region: usize) -> [bool; 3] {
        KEYS.map(|key| self.region_of(key) == region)
    }

    fn is_followed(&self, key: usize) -> bool {
        self.follows.iter().flatten().any(|follow| follow.keys[key])
    }

    fn queue_event(&mut self, key: usize, revision: u8) {
        let follow = self.follows[self.region_of(key)].as_mut();
        if let Some(follow) = follow.filter(|follow| follow.old_leader.is_none()) {
            follow.stream.push(Message::Event { key, revision });
        }
    }
}

/// The protocol. A method that returns `None` finds its action disabled, and its changes are discarded.
impl Watch {
    fn has(&self, clause: Clause) -> bool {
        self.without != Some(clause)
    }

    fn apply(&self, state: &mut State, action: Action) -> Option<()> {
        match action {
            Action::Lock(index)
            | Action::Request(index)
            | Action::Assign(index)
            | Action::Receive(index)
            | Action::Apply(index)
            | Action::Deliver(index) => {
                self.advance_write(state, index, action)?;
            }
            Action::BeginFollow(region) => self.follow(state, region)?,
            Action::LookEarly(region) => {
                require(!self.has(Clause::SampleFirst))?;
                let hold = self.hold(state, region);
                state.follows[region].as_mut()?.early_hold = Some(hold);
            }
            Action::Flush { region, heard } => self.flush(state, region, heard)?,
            Action::Take(region) => self.take(state, region)?,
            Action::ChangeLeader { region, keeps_entries } => self.change_leader(state, region, keeps_entries)?,
            Action::Split => {
                require(self.splits && self.writes_in_flight(state, 0).next().is_none())?;
                state.is_split = true;
            }
            Action::EndFollow(region) => {
                let keys = state.keys_of(region);
                state.follows[region].take_if(|follow| follow.old_leader.is_some() || follow.keys != keys)?;
            }
        }
        Some(())
    }

    fn advance_write(&self, state: &mut State, index: usize, action: Action) -> Option<()> {
        let (Plan { key, locked_key }, Write { stage, lock }) = (self.writes[index], state.writes[index]);
        let lacks_lock = locked_key.is_some() && lock.is_none();
        state.writes[index].stage = match (action, stage) {
            (Action::Lock(_), Stage::Idle) if lacks_lock => {
                state.writes[index].lock = Some(state.counter);
                Stage::Idle
            }
            (Action::Request(_), Stage::Idle) if !lacks_lock => Stage::Requested { floor: state.counter },
            (Action::Assign(_), Stage::Requested { floor }) => {
                state.counter += 1;
                Stage::Assigned { floor, revision: state.counter }
            }
            (Action::Receive(_), Stage::Assigned { revision, .. }) => Stage::Proposed(revision),
            (Action::Apply(_), Stage::Proposed(revision) | Stage::Inherited(revision)) => {
                state.queue_event(key, revision);
                Stage::Applied(revision)
            }
            (Action::Deliver(_), Stage::Applied(revision)) => {
                state.queue_event(locked_key?, revision);
                state.writes[index].lock = None;
                Stage::Delivered(revision)
            }
            _ => return None,
        };
        Some(())
    }

    /// The stages of the writes that `region` has begun, and has neither applied nor lost.
    fn writes_in_flight(&self, state: &State, region: usize) -> impl Iterator<Item = Stage> {
        let writes = state.writes.iter().zip(&self.writes).filter(move |(_, plan)| state.region_of(plan.key) == region);
        let stages = writes.map(|(write, _)| write.stage);
        stages.filter(|stage| !matches!(stage, Stage::Idle | Stage::Applied(_) | Stage::Delivered(_) | Stage::Lost))
    }

    /// The highest frontier that the writes and locks known to the current leader of `region` allow (F1, `Pipeline::frontiers`).
    fn hold(&self, state: &State, region: usize) -> u8 {
        let writes = self.writes_in_flight(state, region).filter_map(|stage| match stage {
            Stage::Requested { floor } | Stage::Assigned { floor, .. } if self.has(Clause::HoldForRequested) => {
                Some(floor)
            }
            Stage::Proposed(revision) if self.has(Clause::HoldForUnapplied) => Some(revision - 1),
            _ => None,
        });
        let knows_locks = self.has(Clause::HoldForLocks) && (region != 2 || self.has(Clause::MoveLocks));
        let locks = state.writes.iter().zip(&self.writes).filter_map(|(write, plan)| {
            write.lock.filter(|_| knows_locks && plan.locked_key.is_some_and(|key| state.region_of(key) == region))
        });
        writes.chain(locks).min().unwrap_or(u8::MAX)
    }

    /// The key and revision of every event that a region has applied.
    fn applied_events(&self, state: &State) -> impl Iterator<Item = (usize, u8)> {
        state
            .writes
            .iter()
            .zip(&self.writes)
            .flat_map(|(write, plan)| match write.stage {
                Stage::Applied(revision) => [Some((plan.key, revision)), None],
                Stage::Delivered(revision) => [Some((plan.key, revision)), plan.locked_key.map(|key| (key, revision))],
                _ => [None, None],
            })
            .flatten()
    }

    fn follow(&self, state: &mut State, region: usize) -> Option<()> {
        let keys = state.keys_of(region);
        let own_keys = || KEYS.into_iter().filter(|key| keys[*key]);
        let is_ready = !self.writes_in_flight(state, region).any(|stage| matches!(stage, Stage::Inherited(_)));
        require(own_keys().all(|key| !state.is_followed(key)) && (is_ready || !self.has(Clause::ApplyLogFirst)))?;
        let frontier = own_keys().map(|key| state.frontiers[key]).min()?;
        let last_event = own_keys().filter_map(|key| state.events[key].checked_ilog2()).max().unwrap_or(0) as u8;
        let after = if self.has(Clause::ResumeAtFrontier) { frontier } else { frontier.max(last_event) };
        let past = self.applied_events(state).filter(|(key, revision)| keys[*key] && *revision > after);
        let stream = past.map(|(key, revision)| Message::Event { key, revision }).collect();
        state.follows[region] = Some(Follow { keys, stream, ..Follow::default() });
        Some(())
    }

    fn flush(&self, state: &mut State, region: usize, heard: u8) -> Option<()> {
        let (hold, keys) = (self.hold(state, region), state.keys_of(region));
        let follow = state.follows[region].as_mut()?;
        let frontier = heard.min(match follow.old_leader {
            Some(old) if self.has(Clause::Confirm) => old.hold.min(old.confirmed),
            Some(old) => old.hold,
            None if follow.keys != keys && self.has(Clause::HoldForSplit) => return None,
            None => follow.early_hold.take().unwrap_or(hold),
        });
        require(frontier > follow.promised)?;
        follow.promised = frontier;
        let position = if self.has(Clause::FrontierAfterEvents) { follow.stream.len() } else { 0 };
        follow.stream.insert(position, Message::Frontier(frontier));
        Some(())
    }

    fn take(&self, state: &mut State, region: usize) -> Option<()> {
        let before = self.frontier(state);
        let follow = state.follows[region].as_mut().filter(|follow| !follow.stream.is_empty())?;
        match follow.stream.remove(0) {
            Message::Event { key, revision } => state.events[key] |= 1 << revision,
            Message::Frontier(frontier) => {
                for key in KEYS.into_iter().filter(|key| follow.keys[*key]) {
                    let kept = if self.has(Clause::KeepHighest) { state.frontiers[key] } else { 0 };
                    state.frontiers[key] = frontier.max(kept);
                }
            }
        }
        state.has_gone_back |= self.frontier(state) < before;
        Some(())
    }

    fn change_leader(&self, state: &mut State, region: usize, keeps_entries: bool) -> Option<()> {
        let keys = state.keys_of(region);
        require(state.leader_changes < self.leader_changes_max && keys.contains(&true))?;
        state.leader_changes += 1;
        let hold = self.hold(state, region);
        if let Some(follow) = &mut state.follows[region] {
            // A leader that has applied the split remains bound by it.
            let hold = if follow.keys == keys { hold } else { 0 };
            follow.old_leader.get_or_insert(OldLeader { hold, confirmed: state.counter });
        }
        for (write, _) in state.writes.iter_mut().zip(&self.writes).filter(|(_, plan)| keys[plan.key]) {
            match write.stage {
                Stage::Proposed(revision) if keeps_entries => write.stage = Stage::Inherited(revision),
                // The transaction is over, so its lock may end at once (M3).
                Stage::Requested { .. } | Stage::Assigned { .. } | Stage::Proposed(_) => {
                    *write = Write { stage: Stage::Lost, lock: None }
                }
                _ => {}
            }
        }
        Some(())
    }

    /// The watch's frontier (F3, `min_frontier` in `proxy/src/watch/merge/range_pieces.rs`).
    fn frontier(&self, state: &State) -> u8 {
        let keys = KEYS.into_iter().filter(|key| state.is_followed(*key) || self.has(Clause::WaitForEveryKey));
        keys.map(|key| state.frontiers[key]).min().unwrap_or(0)
    }

    /// Whether the proxy's events up to the frontier are those of the committed writes, including shares that are not yet delivered. This
    /// holds in every later state too, so no write may commit below the frontier.
    fn is_exact(&self, state: &State) -> bool {
        let mut committed = [0_u8; 3];
        for (write, plan) in state.writes.iter().zip(&self.writes) {
            if let Stage::Applied(revision) | Stage::Delivered(revision) = write.stage {
                [plan.key].into_iter().chain(plan.locked_key).for_each(|key| committed[key] |= 1 << revision);
            }
        }
        let up_to_frontier = (2 << self.frontier(state)) - 1;
        KEYS.into_iter().all(|key| state.events[key] & up_to_frontier == committed[key] & up_to_frontier)
    }
}

fn require(condition: bool) -> Option<()> {
    condition.then_some(())
}

impl Model for Watch {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        let mut state = State { writes: vec![Write::default(); self.writes.len()], ..State::default() };
        for region in [0, 1] {
            self.follow(&mut state, region).expect("nothing prevents the first follows");
        }
        vec![state]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        use Action::*;
        for index in 0..self.writes.len() {
            actions.extend([Lock, Request, Assign, Receive, Apply, Deliver].map(|action| action(index)));
        }
        for region in REGIONS {
            actions.extend([BeginFollow, LookEarly, Take, EndFollow].map(|action| action(region)));
            actions.extend((1..=state.counter).map(|heard| Flush { region, heard }));
            actions.extend([false, true].map(|keeps_entries| ChangeLeader { region, keeps_entries }));
        }
        actions.push(Split);
    }

    fn next_state(&self, state: &State, action: Action) -> Option<State> {
        let mut next = state.clone();
        self.apply(&mut next, action)?;
        (next != *state).then_some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(EXACT, Self::is_exact),
            Property::<Self>::always(MONOTONIC, |_, state| !state.has_gone_back),
            Property::<Self>::sometimes(CATCHES_UP, |model, state| {
                let had_all_faults = state.is_split == model.splits && state.leader_changes == model.leader_changes_max;
                let is_committed = |write: &Write| matches!(write.stage, Stage::Applied(_) | Stage::Delivered(_));
                had_all_faults && state.writes.iter().all(is_committed) && model.frontier(state) == state.counter
            }),
        ]
    }
}
