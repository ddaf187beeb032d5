//! Evaluates the work in the queue. Each piece of work becomes an item, is answered, or waits for something.
//!
//! This file handles requests of clients. `multi` and `leases` handle the work for transactions over several regions and for leases.

use braid_common::budget::{MemoryCharge, RunningCharge};
use braid_proto::error::{CORRUPT, EtcdStatus};
use braid_proto::frozen_text::WAITING_FOR_MEMORY;
use braid_proto::key::KeyRange;
use braid_proto::pb::{Refusal, region_response};
use braid_proto::queue_limits::{PARKED_MAX, QueueClass};

use super::answers::{busy, error, judge, refuse, reply, too_large};
use super::barrier::Barrier;
use super::queue::{Awaited, Queued};
use super::reign::Reign;
use super::unproposed::{Item, Numbering};
use super::{BatchId, Effect, Lasting, LeaseWork, Work, in_flight_bytes_max};
use crate::epoch;
use crate::eval::{self, Context, Evaluated, Leases, WaitFor};
use crate::view::{BaseView, Damaged, View};

pub struct Evaluator<'a, R, W> {
    pub reign: &'a mut Reign<R, W>,
    /// The state that outlives it.
    pub lasting: &'a mut Lasting<R>,
    /// The applied data.
    pub base: &'a dyn BaseView,
    /// The newest revision that this process has heard of.
    pub heard: i64,
    pub effects: &'a mut Vec<Effect<R, W>>,
}

impl<R, W> Evaluator<'_, R, W> {
    /// Evaluates the queue until it is empty, or cannot continue. Work that needs data which cannot be read delays nobody.
    pub fn run(&mut self) -> Result<(), Damaged> {
        let is_stopped = self.reign.barrier.as_ref().is_some_and(Barrier::stops_evaluation);
        let mut all_read = Ok(());
        while !is_stopped
            && self.reign.unproposed.bytes() + self.lasting.entries.bytes() < in_flight_bytes_max(&self.lasting.budget)
            && let Some(mut head) = self.reign.queue.pop()
        {
            let (contended, position, before) = (head.contended.take(), head.position, self.reign.locks.len());
            all_read = all_read.and(self.evaluate(head));
            if let Some(keys) = contended.filter(|_| self.reign.locks.len() == before) {
                self.reign.queue.unpark_behind(position, *keys, &self.reign.locks);
            }
        }
        all_read
    }

    fn evaluate(&mut self, mut head: Queued<R>) -> Result<(), Damaged> {
        if head.was_parked
            && let Some(to) = &mut head.to
        {
            (self.lasting.on_unparked)(to, self.lasting.wait_times());
        }
        let needs_caller = matches!(
            head.work,
            Work::Evaluate(_) | Work::LastAgent(_) | Work::Lease(LeaseWork::Keys { .. } | LeaseWork::Detach(_))
        );
        if needs_caller && head.to.as_ref().is_some_and(self.lasting.is_gone) {
            // With a slow disk, most clients may give up before it is their turn. Their requests would delay those who still wait.
            return Ok(());
        }
        let is_served = head.epoch.is_some_and(|epoch| epoch::serves(&self.lasting.region, epoch));
        if head.to.is_some() && !is_served {
            self.refuse(head.to, self.lasting.epoch_mismatch());
            return Ok(());
        }
        let mut head = match head {
            Queued { to, work: Work::Restore(request), .. } => return self.restore(to, request),
            Queued { to, work: Work::Load(rows), .. } => return self.load(to, rows),
            head => head,
        };
        // Restored data is not in the overlay, so nothing else may be evaluated before it is applied.
        if self.reign.restored > self.reign.applied {
            self.block(head, Awaited::Applied(self.reign.restored));
            return Ok(());
        }
        let request = match &head.work {
            Work::Evaluate(request) => request,
            Work::Lease(_) => return self.evaluate_lease(head),
            _ => return self.evaluate_multi(head),
        };
        if !self.reign.locks.is_empty() {
            let accesses = request.accesses();
            if self.reign.locks.conflict_with(&accesses) {
                match self.reign.locks.any(|lock| lock.hides_read_range(&accesses)) {
                    true => self.refuse(head.to, too_large()),
                    false => self.park(head, accesses),
                }
                return Ok(());
            }
        }
        let tab = RunningCharge::for_write(&self.lasting.budget, request.encoded_len());
        let context = Context {
            tab: Some(&tab),
            leases: Leases { attached: Some(self.reign.attached.known()), missing: &head.missing },
            heard: self.heard,
            heard_is_fresh: head.is_bounded,
            compacted: self.lasting.compacted,
            effect_changes_max: eval::changes_at_once(),
            records_read_max: eval::records_at_once(),
            ..Context::default()
        };
        let evaluated = eval::evaluate(request, &self.view(), &context);
        let (lacked, charge) = (tab.lacked(), tab.settle());
        let evaluated = self.readable(&mut head.to, evaluated)?;
        match lacked {
            Some(bytes) if self.lasting.budget.may_fit(bytes) => self.refuse(head.to, busy(WAITING_FOR_MEMORY)),
            Some(_) => self.reply(head.to, region_response::Result::Error(self.lasting.budget.rejection())),
            None => self.evaluated(head, evaluated, charge),
        }
        Ok(())
    }

    fn evaluated(&mut self, head: Queued<R>, mut evaluated: Evaluated, mut charge: MemoryCharge) {
        if let Evaluated::Read { response, .. } | Evaluated::Write { response, .. } = &mut evaluated {
            charge.attach_to_result(response);
        }
        match evaluated {
            Evaluated::Wait(WaitFor::Lease(lease)) => self.ask_for_lease(head, lease),
            Evaluated::Wait(WaitFor::Number(seq)) => self.block(head, Awaited::Number(seq)),
            Evaluated::Wait(WaitFor::Applied(seq)) => self.block(head, Awaited::Applied(seq)),
            Evaluated::Wait(WaitFor::Bound) => self.await_bound(head),
            Evaluated::TooLarge => self.refuse(head.to, too_large()),
            Evaluated::Fail { error, rests_on } => {
                self.push_bound(head.to, region_response::Result::Error(error), rests_on);
            }
            Evaluated::Read { response, rests_on } => self.push_bound(head.to, response, rests_on),
            Evaluated::Write { changes, response, rests_on } => {
                let seq = self.lasting.next_seq();
                self.reign.overlay.push(seq, self.heard, &changes);
                let item = Item::new(head.to, response, seq);
                self.reign.push(Item { numbering: Numbering::Own, changes, rests_on, _charge: charge, ..item });
            }
        }
    }

    pub fn block(&mut self, head: Queued<R>, awaited: Awaited) {
        let has_happened = match awaited {
            Awaited::Number(seq) => self.reign.numbers.knows(seq) || seq <= self.reign.applied,
            Awaited::Applied(seq) => seq <= self.reign.applied,
        };
        assert!(!has_happened, "evaluation waits for {awaited:?}, which has already happened");
        self.reign.queue.block(head, awaited);
    }

    // ------------------------------------------------------------ for all kinds of work

    /// Parks `head` until a lock that blocks its `accesses` is released. If too many wait already, it is refused, and its sender repeats
    /// it. So the queue keeps room for requests that need not wait.
    pub fn park(&mut self, mut head: Queued<R>, accesses: Vec<(KeyRange, bool)>) {
        head.to.iter_mut().for_each(self.lasting.on_parked);
        self.poll_primaries(&accesses);
        match !head.was_parked
            && head.work.room() == QueueClass::Normal
            && self.reign.queue.parked().len() >= PARKED_MAX
        {
            true => self.refuse(head.to, busy("too many requests are waiting for locks")),
            false => self.reign.queue.park(head, accesses),
        }
    }

    /// Requests a bound, and sets `head` aside until it arrives. Others pass: it is evaluated only then, so evaluation, numbers and the log
    /// still have the same order (rule N1).
    pub fn await_bound(&mut self, head: Queued<R>) {
        let bound = self.lasting.next_id();
        self.effects.push(Effect::Number { batch: BatchId(bound), count: 0 });
        self.reign.queue.set_aside(head, bound);
    }

    pub fn view(&self) -> View<'_> {
        View { overlay: &self.reign.overlay, base: self.base }
    }

    /// Returns what was `read` for `to`. If that has failed, the answer is etcd's corruption error.
    pub fn readable<T>(&mut self, to: &mut Option<R>, read: Result<T, Damaged>) -> Result<T, Damaged> {
        if read.is_err() {
            self.fail(to.take(), CORRUPT);
        }
        read
    }

    /// Adds an item that takes a bound.
    pub fn push_bound(&mut self, to: Option<R>, response: region_response::Result, rests_on: Option<u64>) {
        self.reign.push(Item { numbering: Numbering::Bound, rests_on, ..Item::new(to, response, 0) });
    }

    /// Answers at once.
    pub fn reply(&mut self, to: Option<R>, answer: region_response::Result) {
        self.effects.extend(to.map(|to| reply(to, answer)));
    }

    /// Answers at once, if this peer still leads.
    pub fn judge(&mut self, to: Option<R>, answer: region_response::Result) {
        self.effects.extend(to.map(|to| judge(to, self.reign.term(), answer)));
    }

    /// Refuses at once.
    pub fn refuse(&mut self, to: Option<R>, refusal: Refusal) {
        self.effects.extend(to.map(|to| refuse(to, refusal)));
    }

    pub fn fail(&mut self, to: Option<R>, status: EtcdStatus) {
        self.effects.extend(to.map(|to| error(to, status)));
    }
}
