//! Splits large answers into pieces, so that small answers can pass between them, and a large answer is never encoded as a whole.
//!
//! Protobuf does most of the work: encoded messages that follow each other are decoded as one, with their lists joined. So the lists of
//! keys are taken out of an answer, and each key is encoded when it is sent. The rest is encoded first, and can then be split anywhere.

use std::collections::VecDeque;
use std::vec;

use braid_proto::etcd::etcdserverpb::RangeResponse;
use braid_proto::etcd::etcdserverpb::response_op::Response as Done;
use braid_proto::etcd::mvccpb::KeyValue;
use braid_proto::pb::{RegionResponse, region_response};
use bytes::{Buf, BufMut, Bytes, BytesMut};
use prost::encoding::{self, WireType};
use prost::{DecodeError, Message};

/// Approximate size of a piece in bytes. A piece ends with the key that reaches it.
pub const PIECE_BYTES: usize = 256 << 10;
/// What a key takes in addition to its name and value, approximately.
const KEY_OVERHEAD: usize = 32;

/// The answer to a range request in parts. Merged, or encoded one after the other, they are the whole answer.
#[derive(Debug)]
pub struct RangeResponseParts {
    /// Everything but the keys. Sent with the first part.
    head: Option<RangeResponse>,
    kvs: vec::IntoIter<KeyValue>,
}

impl From<RangeResponse> for RangeResponseParts {
    fn from(whole: RangeResponse) -> Self {
        let RangeResponse { header, kvs, more, count } = whole;
        Self { head: Some(RangeResponse { header, kvs: Vec::new(), more, count }), kvs: kvs.into_iter() }
    }
}

impl RangeResponseParts {
    /// Whether there is no part left.
    pub fn is_over(&self) -> bool {
        self.head.is_none() && self.kvs.as_slice().is_empty()
    }
}

impl Iterator for RangeResponseParts {
    type Item = RangeResponse;

    fn next(&mut self) -> Option<RangeResponse> {
        if self.is_over() {
            return None;
        }
        let mut bytes = 0;
        let fit = |kv: &&KeyValue| {
            let goes_on = bytes < PIECE_BYTES;
            bytes += key_bytes(kv);
            goes_on
        };
        let count = self.kvs.as_slice().iter().take_while(fit).count();
        let kvs = self.kvs.by_ref().take(count).collect();
        Some(RangeResponse { kvs, ..self.head.take().unwrap_or_default() })
    }
}

/// Approximate size of an answer's keys in bytes.
fn range_bytes(answer: &RangeResponse) -> usize {
    answer.kvs.iter().map(key_bytes).sum()
}

fn key_bytes(kv: &KeyValue) -> usize {
    kv.key.len() + kv.value.len() + KEY_OVERHEAD
}

/// A message while it is being sent. Its pieces, one after the other, are its encoding.
#[derive(Debug, Default)]
pub struct ChunkedMessage {
    rest: VecDeque<Segment>,
}

/// A part of an encoded message.
#[derive(Debug)]
pub struct MessageChunk {
    /// Not empty.
    pub bytes: Bytes,
    pub keys: u32,
}

/// Never empty.
#[derive(Debug)]
enum Segment {
    Encoded(Bytes),
    /// With the number of their field.
    Keys(u32, vec::IntoIter<KeyValue>),
}

impl From<RegionResponse> for ChunkedMessage {
    fn from(answer: RegionResponse) -> Self {
        let mut pieces = Self::default();
        pieces.add_answer(answer);
        pieces
    }
}

impl ChunkedMessage {
    /// `prefix`, and then the response to a client that is in `done`.
    pub fn with_prefix(prefix: Vec<u8>, done: Done) -> Self {
        let mut pieces = Self::default();
        pieces.add_encoded(prefix);
        pieces.add_response(done);
        pieces
    }

    /// Whether there is none left.
    pub fn is_over(&self) -> bool {
        self.rest.is_empty()
    }

    // The numbers below are those of the fields in `proto/`.

    fn add_answer(&mut self, answer: RegionResponse) {
        use region_response::Result as Answer;
        self.add_encoded(RegionResponse { result: None, phases: answer.phases }.encode_to_vec());
        match answer.result {
            Some(Answer::Range(range)) => self.add_field(2, Done::ResponseRange(range)),
            Some(Answer::Put(put)) => self.add_field(3, Done::ResponsePut(put)),
            Some(Answer::DeleteRange(delete)) => self.add_field(4, Done::ResponseDeleteRange(delete)),
            Some(Answer::Txn(txn)) => self.add_field(5, Done::ResponseTxn(txn)),
            Some(Answer::Together(all)) => {
                self.begin_field(7, all.encoded_len());
                for one in all.responses {
                    self.begin_field(1, one.encoded_len());
                    self.add_answer(one);
                }
            }
            result => self.add_encoded(RegionResponse { result, phases: None }.encode_to_vec()),
        }
    }

    fn add_response(&mut self, done: Done) {
        match done {
            Done::ResponseRange(mut range) => self.add_with_keys(2, std::mem::take(&mut range.kvs), &range),
            Done::ResponsePut(mut put) => self.add_with_keys(2, put.prev_kv.take().into_iter().collect(), &put),
            Done::ResponseDeleteRange(mut delete) => {
                self.add_with_keys(3, std::mem::take(&mut delete.prev_kvs), &delete);
            }
            Done::ResponseTxn(mut txn) => {
                let ops = std::mem::take(&mut txn.responses);
                self.add_encoded(txn.encode_to_vec());
                for op in ops {
                    self.begin_field(3, op.encoded_len());
                    match op.response {
                        Some(done @ Done::ResponseRange(_)) => self.add_field(1, done),
                        Some(done @ Done::ResponsePut(_)) => self.add_field(2, done),
                        Some(done @ Done::ResponseDeleteRange(_)) => self.add_field(3, done),
                        Some(done @ Done::ResponseTxn(_)) => self.add_field(4, done),
                        None => {}
                    }
                }
            }
        }
    }

    fn add_field(&mut self, field: u32, done: Done) {
        self.begin_field(field, response_len(&done));
        self.add_response(done);
    }

    fn begin_field(&mut self, field: u32, length: usize) {
        let mut head = Vec::new();
        encoding::encode_key(field, WireType::LengthDelimited, &mut head);
        encoding::encode_varint(length as u64, &mut head);
        self.add_encoded(head);
    }

    fn add_with_keys(&mut self, field: u32, kvs: Vec<KeyValue>, others: &impl Message) {
        self.add_encoded(others.encode_to_vec());
        if !kvs.is_empty() {
            self.rest.push_back(Segment::Keys(field, kvs.into_iter()));
        }
    }

    fn add_encoded(&mut self, encoded: Vec<u8>) {
        if !encoded.is_empty() {
            self.rest.push_back(Segment::Encoded(encoded.into()));
        }
    }
}

impl Iterator for ChunkedMessage {
    type Item = MessageChunk;

    fn next(&mut self) -> Option<MessageChunk> {
        if self.is_over() {
            return None;
        }
        // With room for the key that reaches the size, unless that is large.
        let (mut bytes, mut keys) = (Vec::with_capacity(PIECE_BYTES + PIECE_BYTES / 8), 0);
        while bytes.len() < PIECE_BYTES
            && let Some(segment) = self.rest.front_mut()
        {
            let left = match segment {
                Segment::Encoded(rest) => {
                    bytes.extend_from_slice(&rest.split_to(rest.len().min(PIECE_BYTES - bytes.len())));
                    rest.len()
                }
                Segment::Keys(field, kvs) => {
                    let kv = kvs.next().expect("no segment is empty");
                    bytes.reserve_exact(key_bytes(&kv) + KEY_OVERHEAD);
                    encoding::message::encode(*field, &kv, &mut bytes);
                    keys += 1;
                    kvs.len()
                }
            };
            if left == 0 {
                self.rest.pop_front();
            }
        }
        // A piece is counted by its length.
        bytes.shrink_to_fit();
        Some(MessageChunk { bytes: bytes.into(), keys })
    }
}

fn response_len(done: &Done) -> usize {
    match done {
        Done::ResponseRange(range) => range.encoded_len(),
        Done::ResponsePut(put) => put.encoded_len(),
        Done::ResponseDeleteRange(delete) => delete.encoded_len(),
        Done::ResponseTxn(txn) => txn.encoded_len(),
    }
}

/// Approximate size of an answer in bytes.
pub fn response_bytes(answer: &RegionResponse) -> usize {
    match &answer.result {
        Some(region_response::Result::Range(range)) => range_bytes(range),
        _ => answer.encoded_len(),
    }
}

/// Decodes the answer that was sent as `pieces`. Keys and values are not copied, unless they are spread over several pieces.
///
/// # Errors
/// If the pieces do not form an answer.
pub fn join(pieces: Vec<Bytes>) -> Result<RegionResponse, DecodeError> {
    let left = pieces.iter().map(Bytes::len).sum();
    let pieces = pieces.into_iter().filter(|piece| !piece.is_empty()).collect();
    RegionResponse::decode(ChunkChain { pieces, left })
}

/// Several pieces that are read as one. None of them is empty.
struct ChunkChain {
    pieces: VecDeque<Bytes>,
    left: usize,
}

impl Buf for ChunkChain {
    fn remaining(&self) -> usize {
        self.left
    }

    fn chunk(&self) -> &[u8] {
        self.pieces.front().map_or(&[], |piece| piece)
    }

    fn advance(&mut self, mut count: usize) {
        assert!(count <= self.left, "{count} bytes of {}", self.left);
        self.left -= count;
        while count > 0
            && let Some(piece) = self.pieces.front_mut()
        {
            let step = count.min(piece.len());
            piece.advance(step);
            count -= step;
            if piece.is_empty() {
                self.pieces.pop_front();
            }
        }
    }

    fn copy_to_bytes(&mut self, len: usize) -> Bytes {
        match self.pieces.front() {
            Some(piece) if len <= piece.len() => {
                let shared = piece.slice(..len);
                self.advance(len);
                shared
            }
            _ => {
                assert!(len <= self.left, "{len} bytes of {}", self.left);
                let mut copy = BytesMut::with_capacity(len);
                copy.put(self.take(len));
                copy.freeze()
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use braid_proto::etcd::etcdserverpb::{DeleteRangeResponse, PutResponse, ResponseHeader, ResponseOp, TxnResponse};
    use braid_proto::pb::{EtcdError, Phases, TogetherResponse};

    fn range(keys: usize, value_bytes: usize) -> RangeResponse {
        let kv = |number: usize| KeyValue {
            key: format!("k{number:05}").into(),
            value: vec![number as u8; value_bytes].into(),
            mod_revision: number as i64,
            ..KeyValue::default()
        };
        let header = Some(ResponseHeader { revision: 9, ..ResponseHeader::default() });
        RangeResponse { header, kvs: (0..keys).map(kv).collect(), more: true, count: 77_777 }
    }

    fn check(result: region_response::Result, pieces_expected: std::ops::RangeInclusive<usize>) {
        let phases = Some(Box::new(Phases { read_us: 7, ..Phases::default() }));
        let whole = RegionResponse { result: Some(result), phases };
        let mut left = ChunkedMessage::from(whole.clone());
        let mut pieces = Vec::new();
        while !left.is_over() {
            pieces.push(left.next().expect("a piece").bytes);
        }
        assert!(left.next().is_none());
        assert!(pieces_expected.contains(&pieces.len()), "{} pieces", pieces.len());
        assert_eq!(join(pieces).expect("an answer"), whole);
    }

    #[test]
    fn any_answer_comes_through_in_pieces() {
        check(region_response::Result::Range(range(3_000, 1_024)), 10..=14);
        check(region_response::Result::Range(range(5, 1 << 20)), 5..=5);
        check(region_response::Result::Range(range(0, 0)), 1..=1);
        let txn = |all: Vec<Done>| {
            let responses = all.into_iter().map(|done| ResponseOp { response: Some(done) }).collect();
            TxnResponse { header: None, succeeded: true, responses }
        };
        let put = Done::ResponsePut(PutResponse { header: None, prev_kv: range(1, 10).kvs.pop() });
        let delete = DeleteRangeResponse { header: None, deleted: 700, prev_kvs: range(700, 1_000).kvs };
        let nested = Done::ResponseTxn(txn(vec![Done::ResponseDeleteRange(delete), put]));
        let empty = Done::ResponsePut(PutResponse::default());
        let txn = region_response::Result::Txn(txn(vec![Done::ResponseRange(range(700, 1_000)), empty, nested]));
        check(txn.clone(), 5..=7);
        let error = region_response::Result::Error(EtcdError {
            code: 1,
            message: "x".repeat(2 * PIECE_BYTES),
            ..Default::default()
        });
        check(error.clone(), 3..=3);
        let responses = [Some(txn), None, Some(error)].map(|result| RegionResponse { result, phases: None }).into();
        check(region_response::Result::Together(TogetherResponse { responses }), 7..=9);
    }

    #[test]
    fn parts_encoded_behind_each_other_are_the_whole() {
        let whole = range(2_000, 500);
        let parts: Vec<RangeResponse> = RangeResponseParts::from(whole.clone()).collect();
        assert!(parts.len() > 3);
        assert_eq!(parts.iter().map(Message::encoded_len).sum::<usize>(), whole.encoded_len());
        let encoded: Vec<u8> = parts.iter().flat_map(Message::encode_to_vec).collect();
        assert_eq!(RangeResponse::decode(&encoded[..]), Ok(whole));
    }

    #[test]
    fn what_is_no_answer_is_an_error() {
        assert!(join(vec![Bytes::from_static(&[0xff; 20])]).is_err());
        let mut pieces: Vec<Bytes> = ChunkedMessage::from(RegionResponse {
            result: Some(region_response::Result::Range(range(2_000, 500))),
            phases: None,
        })
        .map(|piece| piece.bytes)
        .collect();
        let torn = pieces.pop().expect("several").slice(..100);
        pieces.push(torn);
        assert!(join(pieces).is_err());
    }
}
