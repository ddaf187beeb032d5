//! How far a region's log can be truncated. Pure.

/// Entries and bytes below which truncating is not worth an entry of its own. What stays is written again when old files are deleted.
const WORTH_ENTRIES: u64 = 64;
const WORTH_BYTES: u64 = 8 << 20;
/// Entries that always stay, so that a follower that lacks only the last ones does not need a snapshot.
const KEPT_ENTRIES: u64 = 3;
/// How many regions may keep as much as allowed at the same time. If more did, the logs of all regions would fill the disk.
const FULL_REGIONS_MAX: u64 = 4;

/// The log of a region as its leader sees it.
#[derive(Clone, Copy, Debug)]
pub struct LogExtent {
    pub truncated: u64,
    /// Applied here up to here.
    pub applied: u64,
    pub last: u64,
    /// Index up to which every peer has the log.
    pub replicated: u64,
    /// Approximate bytes of the entries.
    pub bytes: u64,
    /// Index of a raft snapshot that is being created, sent or installed; the log after it is needed.
    pub snapshot: Option<u64>,
}

/// How much log is kept for followers that lag.
#[derive(Clone, Copy, Debug)]
pub struct LogRetention {
    pub entries: u64,
    pub bytes: u64,
}

impl LogRetention {
    /// Bytes that the logs of all regions of a host may take before entries that followers lack are deleted, too.
    pub fn bytes_of_all(self) -> u64 {
        self.bytes.saturating_mul(FULL_REGIONS_MAX)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TruncateReason {
    /// The regular check whether it is worth it.
    Periodic,
    /// Its old entries pin files: everything that all peers have is truncated, however little it is.
    PinnedFiles,
    /// The same, and there is no space for entries that followers lack: they are truncated, too.
    LowSpace,
    /// An old entry of some region is unreadable: everything that all peers have is truncated, even the last entries.
    Damage,
}

/// The index to truncate to (inclusive), if it is worth it.
pub fn compact_index(span: LogExtent, keep: LogRetention, need: TruncateReason) -> Option<u64> {
    let mut index = span.replicated;
    if span.last - span.truncated > keep.entries {
        index = index.max(span.last - keep.entries);
    }
    if span.bytes > keep.bytes {
        index = index.max(span.truncated + (span.last - span.truncated) / 2);
    }
    if need == TruncateReason::LowSpace {
        index = index.max(span.applied);
    }
    let kept = if need == TruncateReason::Damage { 0 } else { KEPT_ENTRIES };
    index = index.min(span.applied).min(span.last.saturating_sub(kept));
    index = index.min(span.snapshot.unwrap_or(u64::MAX));
    let gain = index.saturating_sub(span.truncated);
    let bytes = span.bytes.saturating_mul(gain) / (span.last - span.truncated).max(1);
    let is_worth = gain >= WORTH_ENTRIES || gain > 0 && (need != TruncateReason::Periodic || bytes >= WORTH_BYTES);
    is_worth.then_some(index)
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEEP: LogRetention = LogRetention { entries: 1000, bytes: 10_000 };

    fn span() -> LogExtent {
        LogExtent { truncated: 5, applied: 500, last: 505, replicated: 400, bytes: 100, snapshot: None }
    }

    #[test]
    fn what_everybody_has_goes() {
        assert_eq!(compact_index(span(), KEEP, TruncateReason::Periodic), Some(400));
        assert_eq!(compact_index(LogExtent { replicated: 60, ..span() }, KEEP, TruncateReason::Periodic), None);
        assert_eq!(compact_index(LogExtent { replicated: 505, ..span() }, KEEP, TruncateReason::Periodic), Some(500));
        assert_eq!(
            compact_index(LogExtent { replicated: 505, applied: 505, ..span() }, KEEP, TruncateReason::Periodic),
            Some(502)
        );
    }

    #[test]
    fn few_large_entries_go_as_soon_as_many_small_ones() {
        let few = LogExtent {
            truncated: 490,
            applied: 500,
            replicated: 495,
            last: 500,
            bytes: 2 * WORTH_BYTES,
            snapshot: None,
        };
        let keep = LogRetention { bytes: 10 * WORTH_BYTES, ..KEEP };
        assert_eq!(compact_index(few, keep, TruncateReason::Periodic), Some(495));
        assert_eq!(
            compact_index(LogExtent { replicated: 494, ..few }, keep, TruncateReason::Periodic),
            None,
            "that is less"
        );
    }

    #[test]
    fn laggards_are_cut_off_by_count_and_by_bytes() {
        assert_eq!(
            compact_index(
                LogExtent { replicated: 0, ..span() },
                LogRetention { entries: 100, ..KEEP },
                TruncateReason::Periodic
            ),
            Some(405)
        );
        assert_eq!(
            compact_index(LogExtent { replicated: 0, bytes: 10_001, ..span() }, KEEP, TruncateReason::Periodic),
            Some(255)
        );
    }

    #[test]
    fn files_that_are_pinned_cost_no_follower_what_it_may_still_need() {
        let away = LogExtent { replicated: 7, ..span() };
        assert_eq!(compact_index(away, KEEP, TruncateReason::Periodic), None);
        assert_eq!(compact_index(away, KEEP, TruncateReason::PinnedFiles), Some(7), "all peers have these two");
        assert_eq!(compact_index(LogExtent { replicated: 5, ..away }, KEEP, TruncateReason::PinnedFiles), None);
        assert_eq!(compact_index(away, KEEP, TruncateReason::LowSpace), Some(500));
    }

    #[test]
    fn a_snapshot_under_way_keeps_what_follows_it() {
        assert_eq!(
            compact_index(LogExtent { snapshot: Some(300), ..span() }, KEEP, TruncateReason::Periodic),
            Some(300)
        );
        assert_eq!(
            compact_index(LogExtent { snapshot: Some(300), ..span() }, KEEP, TruncateReason::LowSpace),
            Some(300)
        );
        let idle = LogExtent { truncated: 5, applied: 6, last: 6, replicated: 6, ..span() };
        assert_eq!(compact_index(idle, KEEP, TruncateReason::LowSpace), None);
    }
}
