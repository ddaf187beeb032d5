//! Encoding of the raft entries that a region proposes.
//!
//! An entry with loaded rows begins with a zero byte, which no protobuf message does. So a version that does not know loaded rows cannot
//! decode the entry, and stops. If the rows were only a new field, it would ignore them and continue without them.

use braid_proto::pb::{Change, RegionEntry, TxnEffect};
use bytes::Bytes;
use prost::encoding::{DecodeContext, decode_key, message};
use prost::{DecodeError, Message};

const LOADED: u8 = 0;
const TXNS_FIELD: u32 = 3;
/// [`DecodedTxns`] keeps the memory of so many transactions, and in each of them that of so many changes.
const KEPT_MAX: (usize, usize) = (4_096, 4);

pub fn encode(entry: &RegionEntry) -> Bytes {
    let mut data = Vec::with_capacity(1 + entry.encoded_len());
    if entry.loaded.is_some() {
        data.push(LOADED);
    }
    entry.encode_raw(&mut data);
    data.into()
}

/// Decodes an entry.
///
/// # Errors
/// This version cannot decode it.
pub fn decode(data: &Bytes) -> Result<RegionEntry, DecodeError> {
    RegionEntry::decode(data.slice(usize::from(has_loaded(data))..))
}

/// The transactions of consecutive entries. Once it has been used, decoding a put allocates nothing: keys and values stay in the entry.
#[derive(Default)]
pub struct DecodedTxns {
    /// Those from `count` on are empty.
    all: Vec<TxnEffect>,
    count: usize,
}

impl DecodedTxns {
    /// Adds the transactions of an entry, and returns the rest of it.
    ///
    /// # Errors
    /// This version cannot decode it.
    pub fn decode(&mut self, data: &Bytes) -> Result<RegionEntry, DecodeError> {
        let (mut left, mut entry) = (data.slice(usize::from(has_loaded(data))..), RegionEntry::default());
        while !left.is_empty() {
            let (field, kind) = decode_key(&mut left)?;
            if field != TXNS_FIELD {
                entry.merge_field(field, kind, &mut left, DecodeContext::default())?;
                continue;
            }
            if self.count == self.all.len() {
                self.all.push(TxnEffect::default());
            }
            self.count += 1;
            message::merge(kind, &mut self.all[self.count - 1], &mut left, DecodeContext::default())?;
        }
        Ok(entry)
    }

    pub fn all(&self) -> &[TxnEffect] {
        &self.all[..self.count]
    }

    pub fn truncate(&mut self, count: usize) {
        for txn in &mut self.all[count..self.count] {
            txn.clear();
            txn.changes.shrink_to(KEPT_MAX.1);
            txn.subs.shrink_to(KEPT_MAX.1);
        }
        self.count = count;
        self.all.truncate(count.max(KEPT_MAX.0));
    }
}

pub fn has_loaded(data: &[u8]) -> bool {
    data.first() == Some(&LOADED)
}

/// Whether this encoded entry, which has no loaded rows, makes such a change. False if it cannot be decoded, which apply reports.
pub fn has_change(data: &[u8], such: impl Fn(&Change) -> bool) -> bool {
    RegionEntry::decode(data).is_ok_and(|entry| entry.txns.iter().flat_map(|txn| &txn.changes).any(such))
}

#[cfg(test)]
mod tests {
    use braid_proto::pb::LoadedRows;

    use super::*;

    #[test]
    fn memory_that_is_used_again_keeps_nothing_of_earlier_entries() {
        let (mut txns, mut first) = (DecodedTxns::default(), None);
        for size in [4_u32, 1, 3, 2] {
            let changes = vec![Change { key: "k".into(), delete: size > 2, ..Change::default() }; size as usize];
            let txn = TxnEffect { revision: (size - 1).into(), changes, subs: (1..size).collect() };
            let rest = RegionEntry { term: 3, loaded: (size == 3).then(LoadedRows::default), ..RegionEntry::default() };
            let data = encode(&RegionEntry { txns: vec![txn.clone(); size as usize], ..rest.clone() });
            for times in 1..=2 {
                assert_eq!(txns.decode(&data).as_ref(), Ok(&rest));
                assert_eq!(txns.all(), vec![txn.clone(); times * size as usize]);
            }
            let memory = txns.all()[0].changes.as_ptr();
            assert_eq!(*first.get_or_insert(memory), memory);
            for cut in (0..data.len()).map(|end| data.slice(..end)) {
                assert_eq!(txns.decode(&cut).is_ok(), decode(&cut).is_ok());
            }
            txns.truncate(0);
        }
    }

    #[test]
    fn loaded_rows_are_never_passed_over() {
        let txns = vec![TxnEffect { revision: 7, ..TxnEffect::default() }];
        let plain = RegionEntry { term: 3, txns, ..RegionEntry::default() };
        let loaded = LoadedRows { oldest: 2, newest: 9, ..LoadedRows::default() };
        let with_rows = RegionEntry { loaded: Some(loaded), ..plain.clone() };
        for entry in [RegionEntry::default(), plain, with_rows] {
            let data = encode(&entry);
            assert_eq!(decode(&data), Ok(entry.clone()));
            assert_eq!(has_loaded(&data), entry.loaded.is_some());
            assert_eq!(
                RegionEntry::decode(data).is_err(),
                entry.loaded.is_some(),
                "decoded by a version that does not know them"
            );
        }
    }
}
