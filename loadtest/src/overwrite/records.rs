//! The keys and values of a run. Both follow from a key's number, so the client keeps nothing for a key.
//!
//! - A key is `/o/RRRR/` and 16 hex digits, which are a permutation of its number. `GROUP` numbers in a row share `RRRR`, one of 65,536
//!   ranges. So keys are loaded in random order, but a transaction nearly always stays in one region.
//! - A value is a random salt, bytes that follow from salt and number, and zeros. A get therefore notices a value that is damaged or
//!   belongs to another key, but not one that is out of date.

use std::ops::Range;

use braid_judges::Random;
use braid_judges::random::mix;
use braid_proto::etcd::etcdserverpb::RangeResponse;
use bytes::Bytes;
use prost::{Message, encode_length_delimiter, length_delimiter_len};
use serde::{Deserialize, Serialize};

/// What all keys begin with.
pub(super) const PREFIX: &[u8] = b"/o/";
const KEY_BYTES: usize = 24;
const SALT_BYTES: usize = 4;
/// etcd's limit on the operations of a transaction.
const GROUP: u64 = 128;
/// A transaction has fewer keys than a group if it would be larger than this.
const TRANSACTION_BYTES: u64 = 128 << 10;

/// Protobuf's tags of the fields 1 and 2, if they have a length. Requests are written by hand, which saves two allocations a key.
const FIELD_1: u8 = 0x0a;
const FIELD_2: u8 = 0x12;

/// The shape of the values.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordShape {
    pub value_bytes: usize,
    /// The percentage of a value that is zeros.
    pub compressible_percent: u8,
}

impl RecordShape {
    /// Bytes of a key with its value.
    pub fn entry_bytes(self) -> u64 {
        (KEY_BYTES + self.value_bytes) as u64
    }

    /// The end of the transaction that begins with this key.
    pub(super) fn transaction_end(self, first: u64) -> u64 {
        let keys = 1 << (TRANSACTION_BYTES / self.entry_bytes()).clamp(1, GROUP).ilog2();
        (first + 1).next_multiple_of(keys)
    }

    /// Appends a `TxnRequest` that puts these keys.
    pub(super) fn write_transaction(self, numbers: Range<u64>, random: &mut Random, out: &mut Vec<u8>) {
        let put = field_bytes(KEY_BYTES) + field_bytes(self.value_bytes);
        out.reserve((numbers.end - numbers.start) as usize * field_bytes(field_bytes(put)));
        for number in numbers {
            // `TxnRequest::success`, and in it `RequestOp::request_put`.
            begin_field(FIELD_2, field_bytes(put), out);
            begin_field(FIELD_2, put, out);
            self.write_put(number, random, out);
        }
    }

    /// Appends a `PutRequest` with a new value.
    pub(super) fn write_put(self, number: u64, random: &mut Random, out: &mut Vec<u8>) {
        out.reserve(field_bytes(KEY_BYTES) + field_bytes(self.value_bytes));
        write_get(number, out);
        begin_field(FIELD_2, self.value_bytes, out);
        self.write_value(number, (random.draw() as u32).to_le_bytes(), out);
    }

    /// Whether a `RangeResponse` has this key, with a value that can have been put there.
    pub(super) fn is_right(self, number: u64, response: &[u8]) -> bool {
        let Ok(response) = RangeResponse::decode(Bytes::copy_from_slice(response)) else { return false };
        let [found] = &response.kvs[..] else { return false };
        let salt = std::array::from_fn(|at| found.value.get(at).copied().unwrap_or(0));
        let mut value = Vec::new();
        self.write_value(number, salt, &mut value);
        found.key[..] == key(number) && found.value == value
    }

    fn write_value(self, number: u64, salt: [u8; SALT_BYTES], out: &mut Vec<u8>) {
        let zeros = self.value_bytes * usize::from(self.compressible_percent) / 100;
        // Some bytes always depend on the number.
        let noise = self.value_bytes.saturating_sub(zeros).max(2 * SALT_BYTES);
        let start = out.len();
        out.resize(start + self.value_bytes, 0);
        let mut random = Random::new(u32::from_le_bytes(salt).into(), number);
        let (head, rest) = out[start..][..noise.min(self.value_bytes)].split_at_mut(SALT_BYTES.min(self.value_bytes));
        head.copy_from_slice(&salt[..head.len()]);
        for word in rest.chunks_mut(8) {
            word.copy_from_slice(&random.draw().to_le_bytes()[..word.len()]);
        }
    }
}

/// Appends a `RangeRequest` for one key. A `PutRequest` begins with the same bytes.
pub(super) fn write_get(number: u64, out: &mut Vec<u8>) {
    begin_field(FIELD_1, KEY_BYTES, out);
    out.extend_from_slice(&key(number));
}

fn key(number: u64) -> [u8; KEY_BYTES] {
    let mut key = [b'/'; KEY_BYTES];
    key[..3].copy_from_slice(PREFIX);
    write_hex(mix(number / GROUP), &mut key[3..7]);
    write_hex(mix(number), &mut key[8..]);
    key
}

fn write_hex(mut number: u64, digits: &mut [u8]) {
    for digit in digits {
        *digit = b"0123456789abcdef"[number as usize % 16];
        number /= 16;
    }
}

fn begin_field(tag: u8, length: usize, out: &mut Vec<u8>) {
    out.push(tag);
    encode_length_delimiter(length, out).expect("a vector has room");
}

/// Bytes of a field with its tag and length.
fn field_bytes(length: usize) -> usize {
    1 + length_delimiter_len(length) + length
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use braid_proto::etcd::etcdserverpb::request_op::Request;
    use braid_proto::etcd::etcdserverpb::{PutRequest, TxnRequest};
    use braid_proto::etcd::mvccpb::KeyValue;

    use super::*;

    fn puts(records: RecordShape, numbers: Range<u64>) -> Vec<PutRequest> {
        let mut out = Vec::new();
        records.write_transaction(numbers, &mut Random::new(1, 0), &mut out);
        let put = |request| match request {
            Some(Request::RequestPut(put)) => put,
            other => panic!("{other:?}"),
        };
        TxnRequest::decode(&out[..]).unwrap().success.into_iter().map(|op| put(op.request)).collect()
    }

    fn response(key: &Bytes, value: &[u8]) -> Vec<u8> {
        let kvs = vec![KeyValue { key: key.clone(), value: value.to_vec().into(), ..KeyValue::default() }];
        RangeResponse { kvs, ..RangeResponse::default() }.encode_to_vec()
    }

    #[test]
    fn keys_differ_and_come_in_random_order_with_one_range_for_a_transaction() {
        let keys: Vec<_> = (0..100 * GROUP).map(key).collect();
        assert_eq!(keys.iter().collect::<BTreeSet<_>>().len(), keys.len());
        let groups: Vec<_> = keys.chunk_by(|a, b| a[..8] == b[..8]).collect();
        assert!(groups.iter().all(|group| group.len() as u64 == GROUP && !group.is_sorted()));
        assert!((35..65).contains(&groups.windows(2).filter(|pair| pair[0][0] < pair[1][0]).count()));
        let ends = |value_bytes| {
            [0, 130].map(|first| RecordShape { value_bytes, compressible_percent: 0 }.transaction_end(first))
        };
        assert_eq!([72, 4096, 1 << 20].map(ends), [[128, 256], [16, 144], [1, 131]]);
    }

    #[test]
    fn values_of_any_size_are_recognized() {
        for (value_bytes, compressible_percent) in [(0, 0), (3, 0), (9, 100), (72, 50), (4096, 0)] {
            let records = RecordShape { value_bytes, compressible_percent };
            let put = &puts(records, 5..8)[2];
            assert_eq!(put.value.len(), value_bytes);
            assert!(records.is_right(7, &response(&put.key, &put.value)), "{records:?}");
        }
    }

    #[test]
    fn a_value_that_is_damaged_missing_or_of_another_key_is_wrong() {
        let records = RecordShape { value_bytes: 72, compressible_percent: 50 };
        let puts = puts(records, 0..2);
        let PutRequest { key, value, .. } = &puts[0];
        assert_eq!(value.iter().rposition(|byte| *byte != 0), Some(35));
        for at in 0..72 {
            let mut damaged = value.to_vec();
            damaged[at] ^= 1;
            assert!(!records.is_right(0, &response(key, &damaged)), "byte {at}");
        }
        let (other_value, other_key) = (response(key, &puts[1].value), response(&puts[1].key, value));
        for wrong in [other_value, other_key, response(key, &value[..71]), Vec::new()] {
            assert!(!records.is_right(0, &wrong));
        }
    }
}
