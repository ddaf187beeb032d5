//! The sequencer's client as a value: its input is requests and answers, its output one numbering request at a time.
//!
//! ```text
//!  in                                                out
//!  request(above, count, done)  ┐                  ┌ a NumberRequest to send, from next(now), or to send again, from repeat()
//!  on_response(NumberResponse)    ├─ RevisionBatcher ┤ Assigned: a block for each caller, in order of arrival
//!  give_up()                    ┘                  └ callers that get no number: expired, given up, or drained at the end
//! ```
//!
//! 1. Requests queue in order of arrival.
//! 2. When none is outstanding, all waiting requests become one numbering request, with the next `seq` (rule Q1: an answer serves only
//!    requests that arrived before the question was sent).
//! 3. The answer's block is divided in queue order: a request for numbers gets the next ones, a request for a bound gets the last one
//!    before it.
//! 4. If there is no answer, the same request is repeated with the same `seq` (rule N5), to whichever member is the sequencer by then.
//! 5. At its deadline, a request is given up: its callers learn that they certainly have no number, the next request gets the next `seq`,
//!    and a late answer is ignored (N6). Callers that have waited too long behind it get an error, too. No number was requested for them,
//!    so they leave no hole.
//! 6. If the sequencer refuses because permissions have changed, the callers that older ones have authorised get no number (rule A1). The
//!    others are first in the next request.
//! 7. Numbers that a sequencer may have assigned, and that have not arrived, are added up for [`RevisionBatcher::take_lost`].
//!
//! It has no clock and no connections; the shell provides both.

use std::collections::VecDeque;
use std::time::Duration;

use braid_proto::pb::{NumberRequest, NumberResponse, number_response::Refusal};
use braid_world::sabotage;
use thiserror::Error;
use tokio::time::Instant;

mod possible_holes;
use possible_holes::PossibleHoles;

/// How many requests may wait while one is outstanding. Further ones are rejected.
pub const WAITING_MAX: usize = 65_536;
/// The most numbers that one request asks for. The rest waits for the next one.
pub const COUNT_MAX: u32 = 1 << 20;
/// The least time that a request gets, however long its callers have waited for the previous one. So a caller waits at most for the
/// request timeout plus this.
const LAST_CHANCE: Duration = Duration::from_secs(1);

/// Consecutive revisions for one caller.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RevisionBlock {
    /// Epoch of the sequencer that assigned them.
    pub epoch: u64,
    /// The last revision before them: they are `base + 1 ..= base + count`. If `count` is 0, `base` is a bound.
    pub base: i64,
    pub count: u32,
    /// Newest compacted revision; 0: none.
    pub compacted: i64,
    /// The current version of users and roles.
    pub auth_version: u64,
}

/// Why a caller gets no number. Either none was assigned, or it will never be used.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum RevisionRequestError {
    /// No sequencer answered in time.
    #[error("no sequencer responded in time{0}")]
    TimedOut(String),
    /// Too many requests are waiting, or this one asks for too many numbers.
    #[error("too many requests are waiting for the sequencer")]
    Overloaded,
    /// Users or roles have changed since one of the caller's writes was authorised.
    #[error("users or roles have changed")]
    OutdatedAuth,
    #[error("the process is stopping")]
    Stopped,
}

/// What an answer means for the outstanding request.
#[derive(Debug, PartialEq, Eq)]
pub enum ResponseOutcome<D> {
    /// These callers get their blocks, in this order.
    Assigned(Vec<(D, RevisionBlock)>),
    /// Outdated permissions have authorised these callers, so they get no number. The others wait for the next request.
    OutdatedAuth(Vec<D>),
    /// Ask again: the leader at this address, if it is not empty.
    NotLeader(String),
    /// Ask again after a moment.
    Busy,
    /// The sequencer is behind what this client has heard (rule N3). Ask again, but report it.
    Behind(String),
    /// The request will never be answered, for this reason. Give it up.
    Stale(String),
    /// This does not answer the outstanding request, or comes from a sequencer that was replaced.
    Ignored,
}

/// What to do now.
#[derive(Debug, PartialEq, Eq)]
pub struct BatcherAction<D> {
    /// These callers have waited too long and get no number. None was requested for them.
    pub expired: Vec<D>,
    /// Send this and wait for its answer.
    pub request: Option<NumberRequest>,
}

impl<D> BatcherAction<D> {
    pub fn is_nothing(&self) -> bool {
        self.expired.is_empty() && self.request.is_none()
    }
}

#[derive(Debug)]
struct RevisionWaiter<D> {
    count: u32,
    /// Its numbers must be greater than this.
    above: i64,
    /// The oldest version of users and roles that has authorised one of its writes.
    auth_version: Option<u64>,
    /// See [`RevisionBatcher::probe`].
    is_probe: bool,
    done: D,
    arrived: Instant,
}

#[derive(Debug)]
struct OutstandingBatch<D> {
    seq: u64,
    count: u32,
    above: i64,
    /// The oldest of its callers' versions.
    auth_version: Option<u64>,
    deadline: Instant,
    callers: Vec<RevisionWaiter<D>>,
    possible_holes: PossibleHoles,
}

/// See the steps above. `D` is what a caller gets its answer through.
#[derive(Debug)]
pub struct RevisionBatcher<D> {
    client_id: u64,
    cluster_id: u64,
    request_timeout: Duration,
    /// `seq` of the newest request. Never reused.
    seq: u64,
    /// The newest in any answer. Neither goes back.
    seen_epoch: u64,
    seen_revision: i64,
    /// In order of arrival. At most [`WAITING_MAX`].
    waiting: VecDeque<RevisionWaiter<D>>,
    outstanding: Option<OutstandingBatch<D>>,
    /// See [`Self::take_lost`].
    lost: u64,
}

impl<D> RevisionBatcher<D> {
    /// Creates a client that has heard nothing. `client_id` is drawn at random whenever a process starts. So the incarnation, which the
    /// protocol has for clients that keep their id, is always 1.
    pub fn new(client_id: u64, cluster_id: u64, request_timeout: Duration) -> Self {
        Self {
            client_id,
            cluster_id,
            request_timeout,
            seq: 0,
            seen_epoch: 0,
            seen_revision: 0,
            waiting: VecDeque::new(),
            outstanding: None,
            lost: 0,
        }
    }

    /// Newest epoch and revision in any answer.
    pub fn max_seen_revision(&self) -> (u64, i64) {
        (self.seen_epoch, self.seen_revision)
    }

    /// Takes in what other processes have heard, so that the next request reports it (rule N3). Does nothing while a request is
    /// outstanding: its numbers may have been assigned earlier, and its answer must not be taken for that of a replaced sequencer.
    pub fn observe_revision(&mut self, epoch: u64, revision: i64) {
        if self.outstanding.is_none() {
            self.seen_epoch = self.seen_epoch.max(epoch);
            self.seen_revision = self.seen_revision.max(revision);
        }
    }

    pub fn outstanding(&self) -> Option<u64> {
        self.outstanding.as_ref().map(|outstanding| outstanding.seq)
    }

    /// When to give up the outstanding request.
    pub fn deadline(&self) -> Option<Instant> {
        self.outstanding.as_ref().map(|outstanding| outstanding.deadline)
    }

    /// Queues a request for numbers greater than `above`, which may not have been assigned yet; 0 means the next ones. Requests that are
    /// sent together with it get greater ones, too. Returns `done` if too many requests are waiting, or if `count` is more than one answer
    /// can have. The caller gets no number if its `auth_version` is outdated.
    pub fn request(
        &mut self,
        above: i64,
        count: u32,
        auth_version: Option<u64>,
        done: D,
        now: Instant,
    ) -> Result<(), D> {
        if self.waiting.len() >= WAITING_MAX || count > COUNT_MAX {
            return Err(done);
        }
        self.waiting.push_back(RevisionWaiter { count, above, auth_version, is_probe: false, done, arrived: now });
        Ok(())
    }

    /// Queues a request for some revision that was assigned, which need not be a bound.
    pub fn probe(&mut self, done: D, now: Instant) -> Result<(), D> {
        self.request(0, 0, None, done, now)?;
        self.waiting.back_mut().expect("just queued").is_probe = true;
        Ok(())
    }

    /// The numbering request to send now, if none is outstanding and callers are waiting.
    pub fn next(&mut self, now: Instant) -> BatcherAction<D> {
        if self.outstanding.is_some() {
            return BatcherAction { expired: Vec::new(), request: None };
        }
        let mut expired = Vec::new();
        while self.waiting.front().is_some_and(|waiting| waiting.arrived + self.request_timeout <= now) {
            expired.extend(self.waiting.pop_front().map(|waiting| waiting.done));
        }
        let Some(oldest) = self.waiting.front().map(|waiting| waiting.arrived) else {
            return BatcherAction { expired, request: None };
        };
        let mut callers = Vec::with_capacity(self.waiting.len());
        let (mut count, mut above) = (0, 0);
        while let Some(waiting) = self.waiting.front() {
            if count + waiting.count > COUNT_MAX {
                break;
            }
            count += waiting.count;
            above = above.max(waiting.above);
            callers.extend(self.waiting.pop_front());
        }
        self.seq += 1;
        let deadline = (oldest + self.request_timeout).max(now + LAST_CHANCE.min(self.request_timeout));
        self.outstanding = Some(OutstandingBatch {
            seq: self.seq,
            count,
            above,
            auth_version: callers.iter().filter_map(|caller| caller.auth_version).min(),
            deadline,
            callers,
            possible_holes: PossibleHoles::default(),
        });
        BatcherAction { expired, request: self.repeat() }
    }

    /// The outstanding request, to send it again.
    pub fn repeat(&self) -> Option<NumberRequest> {
        let outstanding = self.outstanding.as_ref()?;
        Some(NumberRequest {
            client_id: self.client_id,
            incarnation: 1,
            seq: outstanding.seq,
            count: outstanding.count,
            heard_epoch: self.seen_epoch,
            heard_revision: self.seen_revision,
            cluster_id: self.cluster_id,
            above: outstanding.above,
            auth_version: outstanding.auth_version,
            support: None,
            is_probe: outstanding.callers.iter().all(|caller| caller.is_probe),
        })
    }

    pub fn on_response(&mut self, answer: &NumberResponse) -> ResponseOutcome<D> {
        let mut outstanding = match self.outstanding.take() {
            Some(outstanding) if outstanding.seq == answer.seq => outstanding,
            other => {
                self.outstanding = other;
                self.on_no_response();
                return ResponseOutcome::Ignored;
            }
        };
        if answer.withheld {
            outstanding.possible_holes.on_withheld(answer.epoch);
        }
        let answered = match &answer.refusal {
            Some(Refusal::NotLeader(leader)) => ResponseOutcome::NotLeader(leader.clone()),
            Some(Refusal::Busy(_)) => ResponseOutcome::Busy,
            Some(Refusal::Behind(why)) => ResponseOutcome::Behind(why.clone()),
            Some(Refusal::Stale(why)) => ResponseOutcome::Stale(why.clone()),
            Some(Refusal::OutdatedAuth(current)) => return self.on_outdated_auth(outstanding, *current),
            // From a sequencer that was replaced, as this client already knows, or a block of another size.
            None if answer.epoch < self.seen_epoch
                || answer.base < self.seen_revision
                || answer.count != outstanding.count =>
            {
                outstanding.possible_holes.unanswered();
                ResponseOutcome::Ignored
            }
            None => {
                self.lost +=
                    u64::from(outstanding.count) * outstanding.possible_holes.before(answer.epoch, self.seen_epoch);
                self.seen_epoch = answer.epoch;
                self.seen_revision = answer.base + i64::from(answer.count);
                let mut callers = outstanding.callers;
                sabotage!(Q1, {
                    let readers =
                        (0..self.waiting.len()).rev().filter(|at| self.waiting[*at].count == 0).collect::<Vec<_>>();
                    callers.splice(0..0, readers.into_iter().filter_map(|at| self.waiting.remove(at)));
                });
                return ResponseOutcome::Assigned(split_block(callers, answer));
            }
        };
        self.outstanding = Some(outstanding);
        answered
    }

    /// The sequencer has assigned nothing for `refused`, because users and roles have the `current` version.
    fn on_outdated_auth(&mut self, refused: OutstandingBatch<D>, current: u64) -> ResponseOutcome<D> {
        self.lost += u64::from(refused.count) * refused.possible_holes.all();
        let is_outdated = |caller: &RevisionWaiter<D>| caller.auth_version.is_some_and(|version| version < current);
        let (outdated, others): (Vec<_>, Vec<_>) = refused.callers.into_iter().partition(is_outdated);
        others.into_iter().rev().for_each(|caller| self.waiting.push_front(caller));
        ResponseOutcome::OutdatedAuth(outdated.into_iter().map(|caller| caller.done).collect())
    }

    /// The outstanding request may have reached a sequencer, and its answer will not arrive.
    pub fn on_no_response(&mut self) {
        if let Some(outstanding) = &mut self.outstanding {
            outstanding.possible_holes.unanswered();
        }
    }

    /// The most revisions that have become holes since the last call.
    pub fn take_lost(&mut self) -> u64 {
        std::mem::take(&mut self.lost)
    }

    /// Gives up the outstanding request, and returns its callers. They get no number.
    pub fn give_up(&mut self) -> Vec<D> {
        let Some(OutstandingBatch { count, callers, possible_holes: doubts, .. }) = self.outstanding.take() else {
            return Vec::new();
        };
        self.lost += u64::from(count) * doubts.all();
        callers.into_iter().map(|caller| caller.done).collect()
    }

    /// Removes and returns all callers when the client stops.
    pub fn drain(&mut self) -> Vec<D> {
        self.on_no_response();
        let mut all = self.give_up();
        all.extend(self.waiting.drain(..).map(|waiting| waiting.done));
        all
    }
}

fn split_block<D>(callers: Vec<RevisionWaiter<D>>, answer: &NumberResponse) -> Vec<(D, RevisionBlock)> {
    let mut base = answer.base;
    let blocks = callers.into_iter().map(|caller| {
        let block = RevisionBlock {
            epoch: answer.epoch,
            base,
            count: caller.count,
            compacted: answer.compacted,
            auth_version: answer.auth_version,
        };
        base += i64::from(caller.count);
        (caller.done, block)
    });
    blocks.collect()
}

#[cfg(test)]
mod tests;
