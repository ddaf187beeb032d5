//! The numbers of keys that a page has found in the regions behind it. They never change at a revision (rule R4), so the later pages of
//! the same list need not ask again.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use braid_proto::key::KeyRange;
use parking_lot::Mutex;
use tokio::time::Instant;

/// Lists that are remembered. The one that was used longest ago goes first.
const LISTS_MAX: usize = 256;
/// Pieces of all lists together, unless there is only one.
const PIECES_MAX: usize = 200_000;

/// How long counts are used. A restore or a recovery from a lost majority can change them after all.
const LIFETIME: Duration = Duration::from_secs(30);

/// Adjacent pieces of a range, in key order, each with its number of keys.
pub type Counted = Arc<[(KeyRange, i64)]>;

/// See the module's documentation.
#[derive(Default)]
pub struct PageCounts(Mutex<VecDeque<(i64, Counted, Instant)>>);

impl PageCounts {
    /// Remembers counts at `revision`.
    pub fn keep(&self, revision: i64, counted: Counted) {
        let mut lists = self.0.lock();
        // A client that repeats its first page must not displace the lists of others.
        lists.retain(|(at, known, _)| *at != revision || *known != counted);
        let mut pieces = counted.len();
        let fit = lists.iter().take(LISTS_MAX - 1).take_while(|(_, known, _)| {
            pieces += known.len();
            pieces <= PIECES_MAX
        });
        let fit = fit.count();
        lists.truncate(fit);
        lists.push_front((revision, counted, Instant::now() + LIFETIME));
    }

    /// Counts at `revision`, and the position from which their pieces make up exactly `range`.
    pub fn find(&self, revision: i64, range: &KeyRange) -> Option<(Counted, usize)> {
        let mut lists = self.0.lock();
        let now = Instant::now();
        lists.retain(|(.., until)| now < *until);
        let (list, from) = lists.iter().enumerate().find_map(|(list, (at, known, _))| {
            known.last().filter(|(last, _)| *at == revision && last.end == range.end)?;
            Some((list, known.binary_search_by(|(piece, _)| piece.start.cmp(&range.start)).ok()?))
        })?;
        let (_, counted, until) = lists.remove(list)?;
        lists.push_front((revision, Arc::clone(&counted), until));
        Some((counted, from))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_the_same_revision_and_whole_pieces_are_found_and_lists_in_use_stay() {
        let range = |start: &'static str, end: &'static str| KeyRange { start: start.into(), end: end.into() };
        let counts = PageCounts::default();
        let find = |revision, start, end| counts.find(revision, &range(start, end)).map(|(_, from)| from);
        for revision in 1..=2 * LISTS_MAX as i64 {
            counts.keep(revision, [(range("b", "d"), 2), (range("d", "f"), 3)].into());
            assert_eq!(find(1, "d", "f"), Some(1));
        }
        assert_eq!([find(1, "c", "f"), find(1, "b", "d"), find(1, "b", "g"), find(2, "b", "f")], [None; 4]);
        tokio::time::advance(LIFETIME).await;
        assert_eq!(find(1, "d", "f"), None);
    }
}
