//! The last hour of one proxy or store, and which part of it placement's leader lacks.
//!
//! 1. Steps are numbered, and kept with times of the process's monotonic clock. All `now_ms` in here are of that clock.
//! 2. Each response has the leader's time. The journal ends its steps when the leader's end, and converts the times that it reports. So
//!    the process's own time of day does not matter.
//! 3. Each response names the steps that the leader has. Newer ones are sent at once, older ones at the pace that the leader asks for.
//! 4. After a failure the journal asks again what the leader has, with a report without steps.

use std::collections::VecDeque;

use braid_proto::pb::{InsightReportRequest, InsightReportResponse, InsightStep};
use prost::Message;

use crate::{STEP_MS, STEPS};

/// A report ends after this many steps, or with the step that reaches this size.
const REPORT_STEPS_MAX: usize = 60;
const REPORT_BYTES: usize = 64 << 10;
/// The newest steps, which keep a store's threads and round trips, and which a new leader gets without a pause.
const RECENT_STEPS: usize = 3;
/// A smaller deviation from the leader's clock is not corrected, so that steps keep their length.
const DRIFT_MS_MAX: i64 = 200;

pub struct InsightJournal {
    /// A report without steps.
    envelope: InsightReportRequest,
    /// Numbers and steps, the oldest first. Encoded, because that takes a fraction of the memory.
    steps: VecDeque<(u64, Vec<u8>)>,
    /// When the current step began.
    begun_ms: u64,
    /// The leader's clock minus this process's.
    offset_ms: i64,
    /// The response to the last report, unless that failed.
    leader: Option<InsightReportResponse>,
    /// Past steps are not sent before this time.
    past_due_ms: u64,
}

impl InsightJournal {
    /// An empty journal of the reporter in `envelope`. `unix_ms` stands in for the leader's time until that responds.
    pub fn new(envelope: InsightReportRequest, now_ms: u64, unix_ms: u64) -> Self {
        let offset_ms = difference(unix_ms, now_ms);
        Self { envelope, steps: VecDeque::new(), begun_ms: now_ms, offset_ms, leader: None, past_due_ms: 0 }
    }

    /// When the current step ends.
    pub fn step_due_ms(&self) -> u64 {
        // After a correction of the clock, a step of the leader may end right after this one began. That is the previous one.
        let within_ms = self.begun_ms + if self.steps.is_empty() { 0 } else { STEP_MS / 2 };
        within_ms + STEP_MS - self.leader_ms(within_ms) % STEP_MS
    }

    /// Ends the current step with what was recorded in it.
    pub fn push(&mut self, step: InsightStep, now_ms: u64) {
        self.begun_ms = now_ms.saturating_sub(self.leader_ms(now_ms) % STEP_MS);
        let number = self.newest_number() + 1;
        self.steps.push_back((number, InsightStep { number, end_ms: self.begun_ms, ..step }.encode_to_vec()));
        if self.steps.len() as u64 > STEPS {
            self.steps.pop_front();
        }
        if let Some((_, encoded)) = self.steps.iter_mut().nth_back(RECENT_STEPS) {
            let mut step = decode(encoded);
            if let Some(vitals) = &mut step.vitals {
                vitals.threads.clear();
                vitals.round_trips.clear();
                *encoded = step.encode_to_vec();
            }
        }
    }

    /// When there is something to send, unless another step ends first.
    pub fn report_due_ms(&self) -> Option<u64> {
        let Some(leader) = &self.leader else { return Some(0) };
        if leader.last_number < self.newest_number() {
            return Some(0);
        }
        self.steps.front().is_some_and(|(oldest, _)| *oldest < leader.first_number).then_some(self.past_due_ms)
    }

    pub fn report(&self, now_ms: u64) -> InsightReportRequest {
        let mut report = self.envelope.clone();
        let Some(leader) = &self.leader else { return report };
        report.view = leader.view;
        let after = match leader.last_number {
            0 => self.newest_number().saturating_sub(RECENT_STEPS as u64),
            last => last,
        };
        let before = if now_ms >= self.past_due_ms { leader.first_number } else { 0 };
        let newer = self.steps.iter().filter(|(number, _)| *number > after);
        let older = self.steps.iter().rev().filter(|(number, _)| *number < before);
        let mut bytes = 0;
        for (_, encoded) in newer.chain(older).take(REPORT_STEPS_MAX) {
            let mut step = decode(encoded);
            step.end_ms = self.leader_ms(step.end_ms);
            step.slow_requests.iter_mut().for_each(|slow| slow.unix_ms = self.leader_ms(slow.unix_ms));
            report.steps.push(step);
            bytes += encoded.len();
            if bytes >= REPORT_BYTES {
                break;
            }
        }
        report
    }

    /// Takes in the response to a report that was sent at `sent_ms`.
    pub fn on_response(&mut self, response: InsightReportResponse, sent_ms: u64, now_ms: u64) {
        // The leader read its clock between the two times; probably late, because the search for it comes first.
        let (least, most) = (difference(response.now_ms, now_ms), difference(response.now_ms, sent_ms));
        if self.offset_ms < least.saturating_sub(DRIFT_MS_MAX) || self.offset_ms > most.saturating_add(DRIFT_MS_MAX) {
            self.offset_ms = least;
        }
        if sent_ms >= self.past_due_ms || self.leader.as_ref().is_none_or(|known| known.view != response.view) {
            self.past_due_ms = now_ms.saturating_add(response.pause_ms);
        }
        self.leader = Some(response);
    }

    /// Forgets what the leader has: a report has failed, or another member leads.
    pub fn forget_leader(&mut self) {
        self.leader = None;
    }

    fn newest_number(&self) -> u64 {
        self.steps.back().map_or(0, |(number, _)| *number)
    }

    fn leader_ms(&self, own_ms: u64) -> u64 {
        own_ms.saturating_add_signed(self.offset_ms)
    }
}

fn difference(a: u64, b: u64) -> i64 {
    a.wrapping_sub(b) as i64
}

pub(crate) fn decode(encoded: &[u8]) -> InsightStep {
    InsightStep::decode(encoded).expect("this process has encoded it")
}
