//! Estimates how many lookups are served without reading a file. RocksDB's own statistics would slow down every lookup, and do not see the
//! write buffer. So a sample of the lookups is checked against the counters that RocksDB keeps for each thread anyway.

use std::cell::Cell;

use parking_lot::Mutex;
use rocksdb::perf::{PerfContext, PerfMetric};

use crate::Error;

/// One lookup in this many is checked. A prime, so that the sample does not fall into step with the lookups of a request.
pub(crate) const SAMPLED: u32 = 127;

thread_local! {
    /// Lookups of this thread since the last one that was checked.
    static UNCHECKED: Cell<u32> = const { Cell::new(0) };
}

/// Estimated numbers of lookups of single rows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CacheHits {
    /// All of them.
    pub lookups: u32,
    /// Those that read no file.
    pub hits: u32,
}

#[derive(Default)]
pub(crate) struct HitSampler(Mutex<CacheHits>);

impl HitSampler {
    /// Runs `lookup`. One that fails does not count: if it was kept to the caches, it is repeated.
    pub fn observe<T>(&self, lookup: impl FnOnce() -> Result<T, Error>) -> Result<T, Error> {
        UNCHECKED.set((UNCHECKED.get() + 1) % SAMPLED);
        let before = (UNCHECKED.get() == 0).then(blocks_read);
        let found = lookup();
        if let Some(before) = before.filter(|_| found.is_ok()) {
            let hits = if blocks_read() == before { SAMPLED } else { 0 };
            let mut counts = self.0.lock();
            counts.lookups = counts.lookups.saturating_add(SAMPLED);
            counts.hits = counts.hits.saturating_add(hits);
        }
        found
    }

    pub fn take(&self) -> CacheHits {
        std::mem::take(&mut *self.0.lock())
    }
}

/// Blocks that this thread has read from files.
fn blocks_read() -> u64 {
    PerfContext::default().metric(PerfMetric::BlockReadCount)
}
