//! Histories of a few lines, for the checkers' tests.

use super::{FinalState, ObservedKey, PutOutcome, RecordedGet, RecordedPut, WriterHistory};
use crate::HistoryTime;

/// A put acknowledged at a revision.
pub fn acked(key: u32, number: u32, span: (u64, u64), revision: i64) -> RecordedPut {
    write(key, number, span, PutOutcome::Acked(revision))
}

/// A put with an unknown outcome.
pub fn unknown(key: u32, number: u32, span: (u64, u64)) -> RecordedPut {
    write(key, number, span, PutOutcome::Unknown)
}

pub fn write(key: u32, number: u32, (sent, ended): (u64, u64), outcome: PutOutcome) -> RecordedPut {
    RecordedPut { key, number, sent: HistoryTime(sent), ended: HistoryTime(ended), outcome }
}

pub fn read(key: u32, (sent, ended): (u64, u64), revision: i64, found: Option<ObservedKey>) -> RecordedGet {
    RecordedGet { key, sent: HistoryTime(sent), ended: HistoryTime(ended), revision, found }
}

/// A key as a read returned it.
pub fn found(number: u32, mod_revision: i64, version: i64) -> ObservedKey {
    ObservedKey { number: Some(number), mod_revision, version }
}

pub fn history(writes: impl Into<Vec<RecordedPut>>, reads: impl Into<Vec<RecordedGet>>) -> WriterHistory {
    WriterHistory { writes: writes.into(), reads: reads.into() }
}

/// A final state at a revision.
pub fn state(revision: i64, keys: impl IntoIterator<Item = (u32, ObservedKey)>) -> FinalState {
    FinalState { revision, keys: keys.into_iter().collect(), strangers: Vec::new() }
}
