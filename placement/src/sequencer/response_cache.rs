//! The last answer to each client of the sequencer, so that a repeated request gets the same block (rule N5).
//!
//! There are two limits: a client is forgotten after [`SILENT_MAX`] without a request, and when [`CLIENTS_MAX`] are remembered, the one
//! that has been silent longest makes room. This is safe: if a forgotten client repeats its request, it gets a new block, and uses only the
//! answer to its one outstanding request. So the old block becomes a hole, and that is all.

use std::collections::HashMap;
use std::time::Duration;

use braid_control::pb::StoredNumberResponse;
use braid_proto::id::{Incarnation, Revision};
use braid_proto::pb::NumberRequest;

/// A client that has been silent for this long is forgotten. Longer than any client waits for an answer.
pub const SILENT_MAX: Duration = Duration::from_secs(600);
/// How many clients are remembered: stores and proxies. One without a stable id counts again after each restart.
pub const CLIENTS_MAX: usize = 16_384;
/// Only answers to requests from this recent past are part of a handover. Longer than a client's own deadline for a request.
pub const HANDOVER_AGE_MAX: Duration = Duration::from_secs(30);

/// A block of revisions: `base + 1 ..= base + count`. Its bound is `base`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AssignedBlock {
    /// The counter before the block.
    pub base: Revision,
    /// The size of the block. 0: it is only a bound.
    pub count: u32,
}

impl AssignedBlock {
    /// The counter after the block.
    pub fn last(self) -> Revision {
        Revision(self.base.0 + i64::from(self.count))
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LastResponse {
    pub client: u64,
    pub incarnation: Incarnation,
    /// The sequence number of its request.
    pub seq: u64,
    pub block: AssignedBlock,
}

impl From<&LastResponse> for StoredNumberResponse {
    fn from(answer: &LastResponse) -> Self {
        Self {
            client_id: answer.client,
            incarnation: answer.incarnation.0,
            seq: answer.seq,
            base: answer.block.base.0,
            count: answer.block.count,
        }
    }
}

impl From<&StoredNumberResponse> for LastResponse {
    fn from(stored: &StoredNumberResponse) -> Self {
        Self {
            client: stored.client_id,
            incarnation: Incarnation(stored.incarnation),
            seq: stored.seq,
            block: AssignedBlock { base: Revision(stored.base), count: stored.count },
        }
    }
}

/// How a request relates to the previous one from its client.
#[derive(Debug, PartialEq, Eq)]
pub enum RequestNovelty {
    /// It needs a block.
    New,
    /// It has already been answered, with this block.
    Repeat(AssignedBlock),
    /// A later one has already been answered, or the same one with a different count.
    Stale(String),
}

/// The last answers.
#[derive(Debug, Default)]
pub struct LastResponses {
    last: HashMap<u64, CachedResponse>,
}

#[derive(Debug)]
struct CachedResponse {
    response: LastResponse,
    seen: Duration,
}

impl LastResponses {
    /// Starts with the answers that a predecessor handed over.
    pub fn from_handover(answers: &[LastResponse], now: Duration) -> Self {
        let remember = |answer: &LastResponse| (answer.client, CachedResponse { response: answer.clone(), seen: now });
        Self { last: answers.iter().map(remember).collect() }
    }

    #[cfg(test)]
    fn len(&self) -> usize {
        self.last.len()
    }

    /// Compares `request` with its client's last one.
    pub fn classify(&mut self, request: &NumberRequest, now: Duration) -> RequestNovelty {
        let Some(remembered) = self.last.get_mut(&request.client_id) else { return RequestNovelty::New };
        let (asked, known) = ((request.incarnation, request.seq), &remembered.response);
        let last = (known.incarnation.0, known.seq);
        if asked > last {
            return RequestNovelty::New;
        }
        if asked < last {
            return RequestNovelty::Stale(format!(
                "request {} of {} came after request {} of {} was answered",
                asked.1,
                Incarnation(asked.0),
                last.1,
                known.incarnation
            ));
        }
        if request.count != known.block.count {
            return RequestNovelty::Stale(format!(
                "request {} was answered with {} revisions and cannot be repeated for {}",
                request.seq, known.block.count, request.count
            ));
        }
        remembered.seen = now;
        RequestNovelty::Repeat(known.block)
    }

    pub fn remember(&mut self, request: &NumberRequest, block: AssignedBlock, now: Duration) {
        if self.last.len() >= CLIENTS_MAX && !self.last.contains_key(&request.client_id) {
            self.evict_oldest();
        }
        let answer = LastResponse {
            client: request.client_id,
            incarnation: Incarnation(request.incarnation),
            seq: request.seq,
            block,
        };
        self.last.insert(request.client_id, CachedResponse { response: answer, seen: now });
    }

    /// Forgets clients that have been silent for [`SILENT_MAX`].
    pub fn expire_idle(&mut self, now: Duration) {
        self.last.retain(|_, remembered| now.saturating_sub(remembered.seen) < SILENT_MAX);
    }

    /// The answers that a successor may have to repeat, sorted by client.
    pub fn for_handover(&self, now: Duration) -> Vec<LastResponse> {
        let recent = |remembered: &&CachedResponse| now.saturating_sub(remembered.seen) < HANDOVER_AGE_MAX;
        let mut answers: Vec<_> = self.last.values().filter(recent).map(|r| r.response.clone()).collect();
        answers.sort_by_key(|answer| answer.client);
        answers
    }

    fn evict_oldest(&mut self) {
        let most_silent = self.last.iter().min_by_key(|(client, remembered)| (remembered.seen, **client));
        if let Some(client) = most_silent.map(|(client, _)| *client) {
            self.last.remove(&client);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(client_id: u64, incarnation: u64, seq: u64, count: u32) -> NumberRequest {
        NumberRequest { client_id, incarnation, seq, count, ..Default::default() }
    }

    const BLOCK: AssignedBlock = AssignedBlock { base: Revision(7), count: 2 };

    #[test]
    fn a_request_is_new_repeated_or_stale_by_incarnation_then_sequence() {
        let mut clients = LastResponses::default();
        clients.remember(&request(1, 4, 9, 2), BLOCK, Duration::ZERO);
        let mut standing =
            |incarnation, seq, count| clients.classify(&request(1, incarnation, seq, count), Duration::ZERO);
        assert_eq!(standing(4, 9, 2), RequestNovelty::Repeat(BLOCK));
        assert_eq!(standing(4, 10, 2), RequestNovelty::New);
        assert_eq!(standing(5, 1, 2), RequestNovelty::New);
        assert!(matches!(standing(4, 8, 2), RequestNovelty::Stale(_)));
        assert!(matches!(standing(3, 10, 2), RequestNovelty::Stale(_)));
        assert!(matches!(standing(4, 9, 3), RequestNovelty::Stale(_)));
        assert_eq!(clients.classify(&request(2, 1, 1, 2), Duration::ZERO), RequestNovelty::New);
    }

    #[test]
    fn the_silent_are_forgotten_and_the_table_stays_bounded() {
        let mut clients = LastResponses::default();
        for client in 0..CLIENTS_MAX as u64 + 10 {
            clients.remember(&request(client, 1, 1, 2), BLOCK, Duration::from_millis(client));
        }
        assert_eq!(clients.len(), CLIENTS_MAX);
        assert_eq!(clients.classify(&request(9, 1, 1, 2), Duration::ZERO), RequestNovelty::New);
        let late = Duration::from_millis(CLIENTS_MAX as u64) + SILENT_MAX;
        assert_eq!(clients.classify(&request(10, 1, 1, 2), late), RequestNovelty::Repeat(BLOCK));
        clients.expire_idle(late);
        assert_eq!(clients.len(), 10);
        assert_eq!(clients.classify(&request(10, 1, 1, 2), late), RequestNovelty::Repeat(BLOCK));
    }

    #[test]
    fn a_handover_names_only_recent_clients() {
        let mut clients = LastResponses::default();
        clients.remember(&request(2, 1, 1, 2), BLOCK, HANDOVER_AGE_MAX);
        clients.remember(&request(1, 1, 1, 2), BLOCK, HANDOVER_AGE_MAX);
        clients.remember(&request(3, 1, 1, 2), BLOCK, Duration::ZERO);
        let answers = clients.for_handover(HANDOVER_AGE_MAX);
        assert_eq!(answers.iter().map(|answer| answer.client).collect::<Vec<_>>(), [1, 2]);
        let mut next = LastResponses::from_handover(&answers, Duration::ZERO);
        assert_eq!(next.classify(&request(1, 1, 1, 2), Duration::ZERO), RequestNovelty::Repeat(BLOCK));
    }

    #[test]
    fn a_stored_answer_reads_back() {
        let answer = LastResponse { client: 5, incarnation: Incarnation(6), seq: 7, block: BLOCK };
        assert_eq!(LastResponse::from(&StoredNumberResponse::from(&answer)), answer);
    }
}
