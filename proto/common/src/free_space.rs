//! All thresholds of free disk space, in bytes, and their order. Pure.
//!
//! The disk must always have room for the raft log and for what deletes write. So as space runs short, a process gives up one thing after
//! the other. *Headroom* is what RocksDB's compactions may need at once; the store adds it where a field says so.

/// What a store needs free bytes for. Below each number, it does without that.
#[derive(Clone, Copy, Debug)]
pub struct Thresholds {
    /// Raft log for followers that are down. Plus headroom.
    pub log: u64,
    /// The return of leaders that have left. Plus headroom.
    pub leaders_return: u64,
    /// Leaders; they move to other stores. Plus headroom.
    pub leaders: u64,
    /// Puts. Plus headroom.
    pub puts: u64,
    /// Compactions that RocksDB starts by itself. Plus headroom.
    pub compactions: u64,
    /// Puts at a follower, unless its region needs it.
    pub replicated_puts: u64,
    /// Deletes, and raft snapshots that are made or received.
    pub deletes: u64,
    /// Applying entries, and rewriting files. Less than deletes need, because a rewrite is what lets them go on.
    pub apply: u64,
    /// Any entry at a follower.
    pub entries: u64,
}

impl Thresholds {
    /// All follow from that for `puts`, so that tests can use small disks.
    pub const fn new(puts: u64) -> Self {
        Self {
            log: puts + puts / 2,
            leaders_return: puts + puts / 4 * 2,
            leaders: puts + puts / 4,
            puts,
            compactions: puts / 2,
            replicated_puts: puts / 2,
            deletes: puts / 16 * 3,
            apply: puts / 32 * 3,
            entries: puts / 64,
        }
    }
}

/// From here on, a process makes no reserve file.
pub const NO_RESERVE: u64 = 16 << 30;
/// From here on, compactions have room in any case.
pub const ANY_COMPACTION: u64 = 8 << 30;
/// From here on, there is room for any batch of entries.
pub const ANY_BATCH: u64 = 4 << 30;
/// What a proxy's temporary files leave free. A store may be on the same disk.
pub const SPOOL_LEAVES: u64 = 2 << 30;
/// Those of a real store. A new data directory needs room for puts, or its store would reject them from the start.
pub const STORE: Thresholds = Thresholds::new(256 << 20);
/// What a copy that is set aside in a recovery leaves free, for the raft log.
pub const ASIDE_LEAVES: u64 = 128 << 20;
/// Below this, the reserve file is released, just before deletes would wait.
pub const RELEASE_RESERVE: u64 = 56 << 20;
/// An existing data directory needs this, or the log could not create its next file. So a store on a full disk can restart and serve reads.
pub const RESTART: u64 = 4 << 20;

const _: () = {
    let Thresholds { log, leaders_return, leaders, puts, compactions, replicated_puts, deletes, apply, entries } =
        STORE;
    assert!(
        NO_RESERVE > ANY_COMPACTION && ANY_COMPACTION > ANY_BATCH && ANY_BATCH > SPOOL_LEAVES && SPOOL_LEAVES > log
    );
    assert!(log >= leaders_return && leaders_return > leaders && leaders > puts && puts > compactions);
    assert!(compactions >= replicated_puts && replicated_puts >= ASIDE_LEAVES && ASIDE_LEAVES > RELEASE_RESERVE);
    assert!(RELEASE_RESERVE > deletes && deletes > apply && apply > entries && entries >= RESTART);
};
