//! Splits large answers into pieces, so that small answers can pass between them, and a large range is never encoded as a whole.
//!
//! Protobuf does most of the work: encoded messages that follow each other are decoded as one, with their lists joined. So a range is split
//! between two keys, and each part is encoded when it is sent. Any other answer is encoded first, and can then be split anywhere.

use std::collections::VecDeque;
use std::vec;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use prost::{DecodeError, Message};

use crate::etcd::etcdserverpb::RangeResponse;
use crate::etcd::mvccpb::KeyValue;
use crate::pb::{Phases, RegionResponse, region_response};

/// Approximate size of a piece in bytes. A piece ends with the key that reaches it.
pub const PIECE_BYTES: usize = 256 << 10;
/// What a key takes in addition to its name and value, approximately.
const KEY_OVERHEAD: usize = 32;

/// The answer to a range request in parts. Merged, or encoded one after the other, they are the whole answer.
#[derive(Debug)]
pub struct Parts {
    /// Everything but the keys. Sent with the first part.
    head: Option<RangeResponse>,
    kvs: vec::IntoIter<KeyValue>,
}

impl From<RangeResponse> for Parts {
    fn from(whole: RangeResponse) -> Self {
        let RangeResponse { header, kvs, more, count } = whole;
        Self { head: Some(RangeResponse { header, kvs: Vec::new(), more, count }), kvs: kvs.into_iter() }
    }
}

impl Parts {
    /// Whether there is no part left.
    pub fn is_over(&self) -> bool {
        self.head.is_none() && self.kvs.as_slice().is_empty()
    }
}

impl Iterator for Parts {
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
pub fn range_bytes(answer: &RangeResponse) -> usize {
    answer.kvs.iter().map(key_bytes).sum()
}

fn key_bytes(kv: &KeyValue) -> usize {
    kv.key.len() + kv.value.len() + KEY_OVERHEAD
}

/// A region's answer while it is being sent.
#[derive(Debug)]
pub enum Pieces {
    /// A range, whose keys are encoded piece by piece. The phases go with the first piece.
    Range(Parts, Option<Box<Phases>>),
    /// The rest of an encoded answer.
    Encoded(Bytes),
}

impl From<RegionResponse> for Pieces {
    fn from(answer: RegionResponse) -> Self {
        match answer.result {
            Some(region_response::Result::Range(range)) => Self::Range(range.into(), answer.phases),
            result => Self::Encoded(RegionResponse { result, phases: answer.phases }.encode_to_vec().into()),
        }
    }
}

impl Pieces {
    /// Whether there is none left.
    pub fn is_over(&self) -> bool {
        match self {
            Self::Range(parts, _) => parts.is_over(),
            Self::Encoded(rest) => rest.is_empty(),
        }
    }
}

impl Iterator for Pieces {
    type Item = Bytes;

    fn next(&mut self) -> Option<Bytes> {
        match self {
            Self::Range(parts, phases) => {
                let result = Some(region_response::Result::Range(parts.next()?));
                Some(RegionResponse { result, phases: phases.take() }.encode_to_vec().into())
            }
            Self::Encoded(rest) => (!rest.is_empty()).then(|| rest.split_to(rest.len().min(PIECE_BYTES))),
        }
    }
}

/// Approximate size of an answer in bytes.
pub fn answer_bytes(answer: &RegionResponse) -> usize {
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
    RegionResponse::decode(Chain { pieces, left })
}

/// Several pieces that are read as one. None of them is empty.
struct Chain {
    pieces: VecDeque<Bytes>,
    left: usize,
}

impl Buf for Chain {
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
    use crate::etcd::etcdserverpb::{PutResponse, ResponseHeader, ResponseOp, TxnResponse, response_op};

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
        let mut left = Pieces::from(whole.clone());
        let mut pieces = Vec::new();
        while !left.is_over() {
            pieces.push(left.next().expect("a piece"));
        }
        assert_eq!(left.next(), None);
        assert!(pieces_expected.contains(&pieces.len()), "{} pieces", pieces.len());
        assert_eq!(join(pieces).expect("an answer"), whole);
    }

    #[test]
    fn any_answer_comes_through_in_pieces() {
        check(region_response::Result::Range(range(3_000, 1_024)), 10..=14);
        check(region_response::Result::Range(range(5, 1 << 20)), 5..=5);
        check(region_response::Result::Range(range(0, 0)), 1..=1);
        let put = ResponseOp { response: Some(response_op::Response::ResponsePut(PutResponse::default())) };
        let read = ResponseOp { response: Some(response_op::Response::ResponseRange(range(700, 1_000))) };
        let txn = TxnResponse { header: None, succeeded: true, responses: vec![read.clone(), put, read] };
        check(region_response::Result::Txn(txn), 5..=7);
    }

    #[test]
    fn parts_encoded_behind_each_other_are_the_whole() {
        let whole = range(2_000, 500);
        let parts: Vec<RangeResponse> = Parts::from(whole.clone()).collect();
        assert!(parts.len() > 3);
        assert_eq!(parts.iter().map(Message::encoded_len).sum::<usize>(), whole.encoded_len());
        let encoded: Vec<u8> = parts.iter().flat_map(Message::encode_to_vec).collect();
        assert_eq!(RangeResponse::decode(&encoded[..]), Ok(whole));
    }

    #[test]
    fn what_is_no_answer_is_an_error() {
        assert!(join(vec![Bytes::from_static(&[0xff; 20])]).is_err());
        let mut pieces: Vec<Bytes> = Pieces::from(RegionResponse {
            result: Some(region_response::Result::Range(range(2_000, 500))),
            phases: None,
        })
        .collect();
        let torn = pieces.pop().expect("several").slice(..100);
        pieces.push(torn);
        assert!(join(pieces).is_err());
    }
}
