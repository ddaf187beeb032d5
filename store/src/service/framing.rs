//! Packs the answers of one connection into frames. A frame has many small ones, and a piece of a large one at its end. Pure.
//!
//! ```text
//!  put ─┬─► small ──┐
//!       └─► large ──┴─► next_frame      large ones take turns, a piece each
//! ```

use std::collections::VecDeque;

use braid_common::chunked_response::{ChunkedMessage, PIECE_BYTES, response_bytes};
use braid_proto::pb::{ResponseFrame, TaggedResponse};

const FRAME_RESPONSES_MAX: usize = 512;
/// A frame gets no more answers once it has this many bytes. The last one may exceed it.
const FRAME_BYTES: usize = 1 << 20;

#[derive(Debug)]
pub struct ResponseFramer {
    /// Whether the caller accepts large answers in pieces. Placement's leader does not.
    in_pieces: bool,
    /// With their sizes.
    small: VecDeque<(TaggedResponse, usize)>,
    /// With the ids of their requests.
    large: VecDeque<(u64, ChunkedMessage)>,
    /// Requests that have begun to wait for a lock.
    pub lock_waits: Vec<u64>,
}

impl ResponseFramer {
    pub fn new(in_pieces: bool) -> Self {
        Self { in_pieces, small: VecDeque::new(), large: VecDeque::new(), lock_waits: Vec::new() }
    }

    pub fn put(&mut self, answer: TaggedResponse) {
        let bytes = answer.response.as_ref().map_or(0, response_bytes);
        match answer {
            TaggedResponse { id, response: Some(large), .. } if self.in_pieces && bytes > PIECE_BYTES => {
                self.large.push_back((id, large.into()));
            }
            small => self.small.push_back((small, bytes)),
        }
    }

    /// Drops the large answers to these requests: nobody waits for them any more.
    pub fn forget(&mut self, unwanted: &[u64]) {
        self.large.retain(|(id, _)| !unwanted.contains(id));
    }

    pub fn is_empty(&self) -> bool {
        self.small.is_empty() && self.large.is_empty()
    }

    pub fn next_frame(&mut self) -> Option<ResponseFrame> {
        let mut responses = Vec::with_capacity(self.small.len().min(FRAME_RESPONSES_MAX) + 1);
        let mut frame_bytes = 0;
        while frame_bytes < FRAME_BYTES
            && responses.len() < FRAME_RESPONSES_MAX
            && let Some((answer, bytes)) = self.small.pop_front()
        {
            frame_bytes += bytes;
            responses.push(answer);
        }
        responses.extend(self.next_piece());
        let lock_waits = std::mem::take(&mut self.lock_waits);
        let is_empty = responses.is_empty() && lock_waits.is_empty();
        (!is_empty).then_some(ResponseFrame { responses, lock_waits, saturation: None })
    }

    fn next_piece(&mut self) -> Option<TaggedResponse> {
        let (id, mut pieces) = self.large.pop_front()?;
        let piece = pieces.next()?;
        let more = !pieces.is_over();
        if more {
            self.large.push_back((id, pieces));
        }
        Some(TaggedResponse { id, response: None, piece: piece.bytes, more, keys: piece.keys })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use braid_common::chunked_response::join;
    use braid_proto::etcd::etcdserverpb::RangeResponse;
    use braid_proto::etcd::mvccpb::KeyValue;
    use braid_proto::pb::{RegionResponse, region_response};
    use bytes::Bytes;

    use super::*;

    fn answer(id: u64, values: usize, value_bytes: usize) -> TaggedResponse {
        let kv = |number: usize| KeyValue { value: vec![number as u8; value_bytes].into(), ..Default::default() };
        let range = RangeResponse { kvs: (0..values).map(kv).collect(), count: id as i64, ..Default::default() };
        let response = RegionResponse::from(region_response::Result::Range(range));
        TaggedResponse { id, response: Some(response), ..Default::default() }
    }

    #[test]
    fn small_answers_pass_between_the_pieces_of_large_ones() {
        let mut outgoing = ResponseFramer::new(true);
        outgoing.put(answer(1, 40, 64 << 10));
        outgoing.put(answer(2, 20, 64 << 10));
        let mut pieces: BTreeMap<u64, Vec<Bytes>> = BTreeMap::new();
        let mut whole = BTreeMap::new();
        let mut next = 3;
        while !outgoing.is_empty() {
            outgoing.put(answer(next, 1, 10));
            let frame = outgoing.next_frame().expect("something is on its way");
            assert_eq!(frame.responses[0].id, next, "it leaves at once");
            assert!(frame.responses.len() <= 2);
            for tagged in frame.responses {
                match tagged.response {
                    Some(_) => assert!(tagged.id > 2),
                    None => {
                        pieces.entry(tagged.id).or_default().push(tagged.piece);
                        if !tagged.more {
                            whole.insert(tagged.id, join(pieces.remove(&tagged.id).expect("pieces")).expect("whole"));
                        }
                    }
                }
            }
            next += 1;
        }
        assert!(next > 13, "{next}");
        assert_eq!(outgoing.next_frame(), None);
        assert_eq!(Some(&whole[&1]), answer(1, 40, 64 << 10).response.as_ref());
        assert_eq!(Some(&whole[&2]), answer(2, 20, 64 << 10).response.as_ref());
    }

    #[test]
    fn who_does_not_know_pieces_gets_whole_answers_in_frames_of_their_own() {
        let mut outgoing = ResponseFramer::new(false);
        for id in 1..=3 {
            outgoing.put(answer(id, 2, 1 << 20));
        }
        for id in 1..=3 {
            let frame = outgoing.next_frame().expect("one is left");
            assert_eq!(frame.responses, [answer(id, 2, 1 << 20)]);
        }
        assert!(outgoing.is_empty());
    }

    #[test]
    fn what_nobody_wants_is_not_sent_on() {
        let mut outgoing = ResponseFramer::new(true);
        outgoing.put(answer(1, 2, 1 << 20));
        outgoing.put(answer(2, 2, 1 << 20));
        assert_eq!(outgoing.next_frame().expect("a piece").responses[0].id, 1);
        outgoing.forget(&[1, 7]);
        assert_eq!(outgoing.next_frame().expect("a piece").responses[0].id, 2);
        assert_eq!(outgoing.next_frame().expect("a piece").responses[0].id, 2);
        assert!(outgoing.is_empty());
    }
}
