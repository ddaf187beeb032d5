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
/// Memory of all lists together, unless there is only one.
const BYTES_MAX: usize = 32 << 20;

/// How long counts are used. A restore or a recovery from a lost majority can change them after all.
const LIFETIME: Duration = Duration::from_secs(30);

/// Adjacent pieces of a range, in key order, each with its number of keys.
pub type CountedRanges = Arc<[(KeyRange, i64)]>;

struct CachedCounts {
    revision: i64,
    counted: CountedRanges,
    bytes: usize,
    until: Instant,
}

/// See the module's documentation.
#[derive(Default)]
pub struct PageCounts(Mutex<VecDeque<CachedCounts>>);

impl PageCounts {
    /// Remembers counts at `revision`.
    pub fn keep(&self, revision: i64, counted: CountedRanges) {
        let bytes = size_of_val(&*counted)
            + counted.iter().map(|(piece, _)| piece.start.len() + piece.end.len()).sum::<usize>();
        let mut lists = self.0.lock();
        // A client that repeats its first page must not displace the lists of others.
        lists.retain(|list| list.revision != revision || list.counted != counted);
        let mut all = bytes;
        let fit = lists.iter().take(LISTS_MAX - 1).take_while(|list| {
            all += list.bytes;
            all <= BYTES_MAX
        });
        let fit = fit.count();
        lists.truncate(fit);
        lists.push_front(CachedCounts { revision, counted, bytes, until: Instant::now() + LIFETIME });
    }

    /// Counts at `revision`, and the position from which their pieces make up exactly `range`.
    pub fn find(&self, revision: i64, range: &KeyRange) -> Option<(CountedRanges, usize)> {
        let mut lists = self.0.lock();
        let now = Instant::now();
        lists.retain(|list| now < list.until);
        let (at, from) = lists.iter().enumerate().find_map(|(at, list)| {
            list.counted.last().filter(|(last, _)| list.revision == revision && last.end == range.end)?;
            Some((at, list.counted.binary_search_by(|(piece, _)| piece.start.cmp(&range.start)).ok()?))
        })?;
        let list = lists.remove(at)?;
        let counted = Arc::clone(&list.counted);
        lists.push_front(list);
        Some((counted, from))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn long_keys_count_towards_the_bound() {
        let range = KeyRange { start: "a".into(), end: vec![b'z'; 1 << 20].into() };
        let counts = PageCounts::default();
        (1..=100).for_each(|revision| counts.keep(revision, [(range.clone(), 1)].into()));
        assert_eq!((1..=100).filter(|revision| counts.find(*revision, &range).is_some()).count(), 31);
    }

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
