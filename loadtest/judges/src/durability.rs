//! Judges steady writers: acknowledged writes still exist afterwards, and reads never went back in time.
//!
//! This needs less data than `serializability`, so it works for long runs: a put and a get are a few numbers each, and the state is read
//! once, at the end. Each property is a pure function over the history and that state, in its own file.
//!
//! | Property | File |
//! |---|---|
//! | every acknowledged write is there | `lost_writes` |
//! | no write was done twice | `duplicate_writes` |
//! | no revision was given twice | `unique_revisions` |
//! | revisions follow real time | `real_time_order` |
//! | linearizable reads see everything acknowledged before | `reads` |

use crate::{HistoryTime, Violation};

mod duplicate_writes;
mod final_state;
mod history;
mod lost_writes;
mod reads;
mod real_time_order;
mod unique_revisions;

pub use final_state::{FinalState, found};
pub use history::{KeyLayout, ObservedKey, PutOutcome, RecordedGet, RecordedPut, VALUE_BYTES_MIN, WriterHistory};

/// Checks every property.
pub fn check(history: &WriterHistory, state: &FinalState) -> Vec<Violation> {
    [
        lost_writes::check(history, state),
        duplicate_writes::check(history, state),
        unique_revisions::check(history, state),
        real_time_order::check(history, state),
        reads::check(history),
    ]
    .concat()
}

/// An observation over a span of time that showed a number which only grows.
struct Observation<T> {
    sent: HistoryTime,
    ended: HistoryTime,
    shown: i64,
    what: T,
}

/// Calls `judge` for each observation, with the highest number shown by observations that had ended before this one was sent (none if there
/// is no such observation).
fn check_against_earlier<T>(observations: &[Observation<T>], mut judge: impl FnMut(&Observation<T>, Option<i64>)) {
    let mut by_sent: Vec<_> = observations.iter().collect();
    let mut by_ended = by_sent.clone();
    by_sent.sort_unstable_by_key(|observation| observation.sent);
    by_ended.sort_unstable_by_key(|observation| observation.ended);
    let mut past = by_ended.into_iter().peekable();
    let mut highest = None;
    for observation in by_sent {
        // If one ended at the very moment the other was sent, their order is unknown.
        while let Some(before) = past.next_if(|before| before.ended < observation.sent) {
            highest = highest.max(Some(before.shown));
        }
        judge(observation, highest);
    }
}

#[cfg(test)]
mod testing;
