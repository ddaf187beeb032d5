//! Asks a quorum whether a peer still leads (raft's ReadIndex, safe variant). Pure.
//!
//! When leadership changes, raft drops such a question without reporting it, so everything here ends with the term. raft repeats lost
//! messages with every heartbeat. Requests that arrive while a question is in transit wait for the next one (rule Q1): an answer proves
//! nothing about requests that came after the question.

use std::collections::VecDeque;

use crate::liveness::rounds::ConfirmCallback;

/// Most questions in transit. Later requests wait together for the next one.
const IN_FLIGHT_MAX: usize = 4;
/// Most waiting requests. More are rejected.
const QUEUED_MAX: usize = 1 << 16;

/// The requests to one leader in one term. If this is dropped, the open ones get false.
#[derive(Default)]
pub struct ReadIndexQueue {
    queued: Vec<ConfirmCallback>,
    in_flight: VecDeque<(Vec<u8>, Vec<ConfirmCallback>)>,
    /// Answered, but this peer has not applied that far yet.
    unapplied: Vec<(u64, Vec<ConfirmCallback>)>,
    sequence: u64,
}

impl ReadIndexQueue {
    pub fn request(&mut self, confirmed: ConfirmCallback) {
        if self.queued.len() >= QUEUED_MAX {
            return confirmed(false);
        }
        self.queued.push(confirmed);
    }

    /// The context of the next question to the quorum, if there is one.
    pub fn next_context(&mut self) -> Option<Vec<u8>> {
        if self.queued.is_empty() || self.in_flight.len() >= IN_FLIGHT_MAX {
            return None;
        }
        self.sequence += 1;
        let context = self.sequence.to_be_bytes().to_vec();
        self.in_flight.push_back((context.clone(), std::mem::take(&mut self.queued)));
        Some(context)
    }

    /// The quorum has answered the question with this `context`. The answer is valid once this peer has applied up to `index`.
    pub fn on_response(&mut self, context: &[u8], index: u64) {
        if let Some(at) = self.in_flight.iter().position(|(asked, _)| asked == context) {
            // raft answers earlier questions with later ones, each with its own index; none is skipped.
            let (_, confirmed) = self.in_flight.remove(at).expect("just found");
            self.unapplied.push((index, confirmed));
        }
    }

    /// This peer has applied up to `index`.
    pub fn applied(&mut self, index: u64) {
        for (_, confirmed) in self.unapplied.extract_if(.., |(needed, _)| *needed <= index) {
            confirmed.into_iter().for_each(|confirmed| confirmed(true));
        }
    }

    pub fn is_empty(&self) -> bool {
        self.queued.is_empty() && self.in_flight.is_empty() && self.unapplied.is_empty()
    }
}

impl Drop for ReadIndexQueue {
    fn drop(&mut self) {
        let asked = self.in_flight.drain(..).flat_map(|(_, confirmed)| confirmed);
        let unapplied = self.unapplied.drain(..).flat_map(|(_, confirmed)| confirmed);
        for confirmed in self.queued.drain(..).chain(asked).chain(unapplied) {
            confirmed(false);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use parking_lot::Mutex;

    use super::*;

    #[test]
    fn read_index_waits_for_next_round_and_for_apply() {
        let seen = Arc::new(Mutex::new(Vec::new()));
        let ask = |name: u32| -> ConfirmCallback {
            let seen = Arc::clone(&seen);
            Box::new(move |yes| seen.lock().push((name, yes)))
        };
        let mut reads = ReadIndexQueue::default();
        assert!(reads.is_empty());
        reads.request(ask(1));
        reads.request(ask(2));
        let first = reads.next_context().unwrap();
        assert!(reads.next_context().is_none());
        reads.request(ask(3));
        let second = reads.next_context().unwrap();
        assert_ne!(first, second);
        reads.on_response(&first, 20);
        reads.on_response(b"unknown", 1);
        reads.applied(19);
        assert!(seen.lock().is_empty());
        reads.applied(20);
        assert_eq!(*seen.lock(), [(1, true), (2, true)]);
        assert!(!reads.is_empty());
        drop(reads);
        assert_eq!(seen.lock()[2..], [(3, false)]);
    }
}
