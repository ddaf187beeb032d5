//! Evaluates the work in the queue. Each piece of work becomes an item, is answered, or waits for something.
//!
//! This file handles requests of clients. `two_phase` and `leases` handle the work for transactions over several regions and for leases.

use braid_common::budget::{MemoryCharge, RunningCharge};
use braid_proto::error::{CORRUPT, EtcdStatus};
use braid_proto::key::KeyRange;
use braid_proto::pb::{Refusal, region_response};
use braid_proto::queue_limits::{PARKED_MAX, QueueClass};

use super::barrier::Barrier;
use super::leader_state::LeaderState;
use super::queue::{AwaitedWrite, QueuedCommand};
use super::responses::{busy, error, memory_in_use, reject, reply, reply_if_leader, too_large};
use super::unproposed::{EvaluatedItem, RevisionSource};
use super::{BatchId, Command, CrossTermState, Effect, LeaseCommand, in_flight_bytes_max};
use crate::epoch;
use crate::eval::{self, EvalContext, EvalLeases, EvalOutcome, WaitFor};
use crate::view::{BaseView, Damaged, OverlayView};

pub struct Evaluator<'a, R, W> {
    pub leader_state: &'a mut LeaderState<R, W>,
    /// The state that outlives it.
    pub cross_term: &'a mut CrossTermState<R>,
    /// The applied data.
    pub base: &'a dyn BaseView,
    /// The newest revision that this process has heard of.
    pub max_seen_revision: i64,
    pub effects: &'a mut Vec<Effect<R, W>>,
}

impl<R, W> Evaluator<'_, R, W> {
    /// Evaluates the queue until it is empty, or cannot continue. Work that needs data which cannot be read delays nobody.
    pub fn run(&mut self) -> Result<(), Damaged> {
        let is_stopped = self.leader_state.barrier.as_ref().is_some_and(Barrier::stops_evaluation);
        let mut all_read = Ok(());
        while !is_stopped
            && self.leader_state.unproposed.bytes() + self.cross_term.entries.bytes()
                < in_flight_bytes_max(&self.cross_term.budget)
            && let Some(mut head) = self.leader_state.queue.pop()
        {
            let (contended, position, before) = (head.contended.take(), head.position, self.leader_state.locks.len());
            all_read = all_read.and(self.evaluate(head));
            if let Some(keys) = contended.filter(|_| self.leader_state.locks.len() == before) {
                self.leader_state.queue.unpark_behind(position, *keys, &self.leader_state.locks);
            }
        }
        all_read
    }

    fn evaluate(&mut self, mut head: QueuedCommand<R>) -> Result<(), Damaged> {
        if head.was_parked
            && let Some(to) = &mut head.to
        {
            (self.cross_term.on_unparked)(to, self.cross_term.wait_times());
        }
        let needs_caller = matches!(
            head.command,
            Command::Evaluate(_) | Command::LastAgent(_) | Command::Lease(LeaseCommand::Keys { .. })
        );
        if needs_caller && head.to.as_ref().is_some_and(self.cross_term.is_cancelled) {
            // With a slow disk, most clients may give up before it is their turn. Their requests would delay those who still wait.
            return Ok(());
        }
        let is_served = head.epoch.is_some_and(|epoch| epoch::serves(&self.cross_term.region, epoch));
        if head.to.is_some() && !is_served {
            self.reject(head.to, self.cross_term.epoch_mismatch());
            return Ok(());
        }
        let mut head = match head {
            QueuedCommand { to, command: Command::Restore(request), .. } => return self.restore(to, request),
            QueuedCommand { to, command: Command::Load(rows), .. } => return self.load(to, rows),
            head => head,
        };
        // Restored data is not in the overlay, so nothing else may be evaluated before it is applied.
        if self.leader_state.restored > self.leader_state.applied {
            self.block(head, AwaitedWrite::Applied(self.leader_state.restored));
            return Ok(());
        }
        let request = match &head.command {
            Command::Evaluate(request) => request,
            Command::Lease(_) => return self.evaluate_lease(head),
            _ => return self.evaluate_two_phase(head),
        };
        if !self.leader_state.locks.is_empty() {
            let accesses = request.accesses();
            if self.leader_state.locks.conflict_with(&accesses) {
                match self.leader_state.locks.any(|lock| lock.hides_read_range(&accesses)) {
                    true => self.reject(head.to, too_large()),
                    false => self.park(head, accesses),
                }
                return Ok(());
            }
        }
        let running_charge = RunningCharge::for_write(&self.cross_term.budget, request.encoded_len());
        let context = EvalContext {
            running_charge: Some(&running_charge),
            leases: EvalLeases { attached: Some(self.leader_state.attached.known()), missing: &head.missing },
            max_seen_revision: self.max_seen_revision,
            max_seen_is_fresh: head.is_bounded,
            compacted: self.cross_term.compacted,
            effect_changes_max: eval::entry_changes_max(),
            records_read_max: eval::eval_records_max(),
            ..EvalContext::default()
        };
        let evaluated = eval::evaluate(request, &self.view(), &context);
        let (lacked, charge) = (running_charge.lacked(), running_charge.settle());
        let evaluated = self.readable(&mut head.to, evaluated)?;
        match lacked {
            Some(bytes) if self.cross_term.budget.may_fit(bytes) => self.reject(head.to, memory_in_use()),
            Some(_) => self.reply(head.to, region_response::Result::Error(self.cross_term.budget.rejection())),
            None => self.on_evaluated(head, evaluated, charge),
        }
        Ok(())
    }

    fn on_evaluated(&mut self, head: QueuedCommand<R>, mut evaluated: EvalOutcome, mut charge: MemoryCharge) {
        if let EvalOutcome::Read { response, .. } | EvalOutcome::Write { response, .. } = &mut evaluated {
            charge.attach_to_result(response);
        }
        match evaluated {
            EvalOutcome::Wait(WaitFor::Lease(lease)) => self.request_registration(head, lease),
            EvalOutcome::Wait(WaitFor::Revision(seq)) => self.block(head, AwaitedWrite::Revision(seq)),
            EvalOutcome::Wait(WaitFor::Applied(seq)) => self.block(head, AwaitedWrite::Applied(seq)),
            EvalOutcome::Wait(WaitFor::Bound) => self.await_bound(head),
            EvalOutcome::TooLarge => self.reject(head.to, too_large()),
            EvalOutcome::Fail { error, depends_on } => {
                self.push_bound(head.to, region_response::Result::Error(error), depends_on);
            }
            EvalOutcome::Read { response, depends_on } => self.push_bound(head.to, response, depends_on),
            EvalOutcome::Write { changes, response, depends_on } => {
                let seq = self.cross_term.next_seq();
                self.leader_state.overlay.push(seq, self.max_seen_revision, &changes);
                let item = EvaluatedItem::new(head.to, response, seq);
                self.leader_state.push(EvaluatedItem {
                    revision_source: RevisionSource::Own,
                    changes,
                    depends_on,
                    _charge: charge,
                    ..item
                });
            }
        }
    }

    pub fn block(&mut self, head: QueuedCommand<R>, awaited: AwaitedWrite) {
        let has_happened = match awaited {
            AwaitedWrite::Revision(seq) => {
                self.leader_state.revisions.contains(seq) || seq <= self.leader_state.applied
            }
            AwaitedWrite::Applied(seq) => seq <= self.leader_state.applied,
        };
        assert!(!has_happened, "evaluation waits for {awaited:?}, which has already happened");
        self.leader_state.queue.block(head, awaited);
    }

    // ------------------------------------------------------------ for all kinds of work

    /// Parks `head` until a lock that blocks its `accesses` is released. If too many wait already, it is rejected, and its sender repeats
    /// it. So the queue keeps room for requests that need not wait.
    pub fn park(&mut self, mut head: QueuedCommand<R>, accesses: Vec<(KeyRange, bool)>) {
        head.to.iter_mut().for_each(self.cross_term.on_parked);
        self.poll_primaries(&accesses);
        match !head.was_parked
            && head.command.room() == QueueClass::Normal
            && self.leader_state.queue.parked().len() >= PARKED_MAX
        {
            true => self.reject(head.to, busy("too many requests are waiting for locks")),
            false => self.leader_state.queue.park(head, accesses),
        }
    }

    /// Requests a bound, and sets `head` aside until it arrives. Others pass: it is evaluated only then, so evaluation, numbers and the log
    /// still have the same order (rule N1).
    pub fn await_bound(&mut self, head: QueuedCommand<R>) {
        let bound = self.cross_term.next_id();
        self.effects.push(Effect::RequestRevisions { batch: BatchId(bound), count: 0 });
        self.leader_state.queue.suspend(head, bound);
    }

    pub fn view(&self) -> OverlayView<'_> {
        OverlayView { overlay: &self.leader_state.overlay, base: self.base }
    }

    /// Returns what was `read` for `to`. If that has failed, the answer is etcd's corruption error.
    pub fn readable<T>(&mut self, to: &mut Option<R>, read: Result<T, Damaged>) -> Result<T, Damaged> {
        if read.is_err() {
            self.fail(to.take(), CORRUPT);
        }
        read
    }

    /// Adds an item that takes a bound.
    pub fn push_bound(&mut self, to: Option<R>, response: region_response::Result, depends_on: Option<u64>) {
        self.leader_state.push(EvaluatedItem {
            revision_source: RevisionSource::Bound,
            depends_on,
            ..EvaluatedItem::new(to, response, 0)
        });
    }

    /// Answers at once.
    pub fn reply(&mut self, to: Option<R>, response: region_response::Result) {
        self.effects.extend(to.map(|to| reply(to, response)));
    }

    /// Answers at once, if this peer still leads.
    pub fn reply_if_leader(&mut self, to: Option<R>, response: region_response::Result) {
        self.effects.extend(to.map(|to| reply_if_leader(to, self.leader_state.term(), response)));
    }

    /// Rejects the request at once.
    pub fn reject(&mut self, to: Option<R>, refusal: Refusal) {
        self.effects.extend(to.map(|to| reject(to, refusal)));
    }

    pub fn fail(&mut self, to: Option<R>, status: EtcdStatus) {
        self.effects.extend(to.map(|to| error(to, status)));
    }
}
