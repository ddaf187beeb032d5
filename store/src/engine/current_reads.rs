//! Reads of a region's current state: of one key without a snapshot, of ranges with one. Requests come through [`super::read_view`].

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::atomic::Ordering;

use braid_proto::key::KeyRange;
use braid_proto::key_set::KeySet;
use braid_rows::PinnedValue;
use braid_store_core::eval::{ROW_BYTES_MAX, ReadBudget};
use braid_store_core::record::Record;
use braid_store_core::view::{BaseView, Damaged, FoundRecord, Visit};
use braid_world::sabotage;
use bytes::Bytes;
use thiserror::Error;

use super::key::LATEST;
use super::region::RegionData;
use super::scan::{EngineReader, decode_live, decode_record};
use super::unreadable;

/// Bytes of rows after which no more are looked up together. No request has paid for them yet.
const FOUND_BYTES_MAX: usize = 256 << 10;

/// Why a read at a revision has no result.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum EngineReadError {
    /// History that it needed may be gone: the revision is below the compaction boundary.
    #[error("the revision has been compacted")]
    Compacted,
    /// The region is no longer the one that the request was meant for.
    #[error("the region has changed")]
    RegionChanged,
    /// It takes more work than allowed.
    #[error("the read exceeds its work limit")]
    LimitExceeded,
    #[error(transparent)]
    Damaged(#[from] Damaged),
}

impl RegionData {
    /// The live record of `key`.
    pub fn get_latest(&self, key: &[u8]) -> Result<Option<Record>, Damaged> {
        self.check_undamaged()?;
        EngineReader::now(&self.db).latest(key)
    }

    /// Reads the first live rows of `spans`, so that the caches have them. Single keys are read by up to so many `threads`. Returns
    /// nothing of them, because they may change at once.
    ///
    /// # Errors
    /// A range cannot be read.
    pub fn warm(&self, spans: &[KeyRange], threads: usize) -> Result<(), Damaged> {
        let (reader, budget) = (EngineReader::now(&self.db), ReadBudget::new(super::quick_records_max()));
        let keys: Vec<&Bytes> = spans.iter().filter(|span| span.is_single()).map(|span| &span.start).collect();
        let mut done = 0;
        while done < keys.len() {
            done += self.db.warm_cf(reader.family(LATEST), &keys[done..], threads);
        }
        for span in spans.iter().filter(|span| !span.is_empty() && !span.is_single() && budget.take_record(0)) {
            let mut rows = reader.rows_of_latest(span, true);
            while rows.value()?.is_some_and(|value| budget.take_record(value.len())) {
                rows.next();
            }
        }
        Ok(())
    }

    /// The record of `key` at `revision`. Every change of the key up to there must be applied.
    ///
    /// Needs no snapshot, because nothing that is applied later changes the state at `revision`. The write that supersedes a record also
    /// puts it into history, so a reader that misses it in one place finds it in the other.
    ///
    /// # Errors
    /// It cannot be read, or may be compacted.
    pub fn get_at(&self, key: &[u8], revision: i64) -> Result<Option<Record>, EngineReadError> {
        let latest = self.get_latest(key)?;
        sabotage!(
            R4,
            if latest.is_some() {
                return Ok(latest);
            }
        );
        match latest {
            Some(record) if record.mod_revision <= revision => Ok(Some(record)),
            // Checked after reading the key: nothing above `revision` was visible then, so no later delete has hidden the record.
            None if self.ceiling.load(Ordering::SeqCst) <= revision => Ok(None),
            _ => {
                let found = EngineReader::now(&self.db).version_at(key, revision)?;
                sabotage!(C2, return Ok(found));
                if revision < self.boundary() { Err(EngineReadError::Compacted) } else { Ok(found) }
            }
        }
    }
}

/// Each call reads the region as it is at that time. The leader's overlay hides the keys that are applied between two calls.
impl BaseView for RegionData {
    fn boundary(&self) -> i64 {
        self.boundary.get()
    }

    fn counts_quickly(&self) -> bool {
        self.has_counts()
    }

    fn is_blank(&self, range: &KeyRange) -> Result<bool, Damaged> {
        self.has_nothing_in(range)
    }

    fn get(&self, key: &[u8]) -> Result<Option<Record>, Damaged> {
        self.get_latest(key)
    }

    fn find(&self, key: &[u8]) -> Result<Option<FoundRecord>, Damaged> {
        self.check_undamaged()?;
        EngineReader::now(&self.db).live(key)?.map(|value| found(key, &value)).transpose()
    }

    fn find_many(&self, keys: &[Bytes]) -> Result<Vec<Option<FoundRecord>>, Damaged> {
        self.check_undamaged()?;
        let (mut all, mut bytes) = (Vec::with_capacity(keys.len()), 0);
        for (key, value) in keys.iter().zip(self.db.get_many_cf(EngineReader::now(&self.db).family(LATEST), keys)) {
            let value = value.map_err(|error| unreadable(LATEST, &error))?;
            bytes += value.as_ref().map_or(0, |value| value.len());
            all.push(value.map(|value| found(key, &value)).transpose()?);
            if bytes >= FOUND_BYTES_MAX {
                break;
            }
        }
        Ok(all)
    }

    fn sub_of(&self, key: &[u8]) -> Result<u32, Damaged> {
        self.check_undamaged()?;
        let Some(value) = EngineReader::now(&self.db).live(key)? else { return Ok(0) };
        Ok(decode_live(key, &value)?.sub)
    }

    fn deleted_at(&self, key: &[u8]) -> Result<Option<(i64, u32)>, Damaged> {
        self.check_undamaged()?;
        EngineReader::now(&self.db).last_superseded(key)
    }

    fn scan(&self, range: &KeyRange, visit: Visit<'_>) -> Result<(), Damaged> {
        self.check_undamaged()?;
        EngineReader::now(&self.db).scan_latest(range, visit)
    }

    fn attached(&self, lease: i64, range: &KeyRange, visit: Visit<'_>) -> Result<(), Damaged> {
        // Rows and records have to be from one moment.
        self.snapshot()?.attached(lease, range, visit)
    }

    fn attached_keys(&self, lease: i64, range: &KeyRange, visit: Visit<'_>) -> Result<(), Damaged> {
        self.snapshot()?.reader().scan_attached(lease, range, false, visit)
    }

    fn count(&self, range: &KeyRange, except: &[&[u8]]) -> Result<u64, Damaged> {
        self.snapshot()?.count(range, except)
    }

    fn scan_at(&self, range: &KeyRange, revision: i64, visit: Visit<'_>) -> Result<(), Damaged> {
        self.snapshot()?.scan_at(range, revision, visit)
    }

    fn count_at(&self, range: &KeyRange, revision: i64) -> Result<u64, Damaged> {
        self.count_in(&self.snapshot()?, range, revision)
    }
}

fn found(key: &[u8], value: &PinnedValue<'_>) -> Result<FoundRecord, Damaged> {
    // What is in memory here is most likely in memory at the other replicas, too.
    let is_sent = !value.is_from_buffer() && value.len() <= ROW_BYTES_MAX;
    let row = if is_sent { Bytes::copy_from_slice(value) } else { Bytes::new() };
    Ok(FoundRecord { record: decode_record(key, decode_live(key, value)?.record)?, row })
}

/// Ranges whose keys are deleted at the revision of a read, but are still in the data.
#[derive(Default)]
pub struct DeletedRanges {
    /// In key order, without overlaps.
    ranges: Vec<KeyRange>,
    /// The same for the older revisions that the read names.
    past: BTreeMap<i64, Vec<KeyRange>>,
}

impl DeletedRanges {
    /// `ranges` may overlap.
    pub fn new(ranges: Vec<KeyRange>) -> Self {
        Self { ranges: ranges.into_iter().collect::<KeySet>().into_iter().collect(), past: BTreeMap::new() }
    }

    /// The ranges at the revision of the read.
    pub fn ranges(&self) -> &[KeyRange] {
        &self.ranges
    }

    /// At this older revision, only `ranges` are deleted.
    pub fn set_past(&mut self, revision: i64, ranges: Vec<KeyRange>) {
        self.past.insert(revision, Self::new(ranges).ranges);
    }

    fn at(&self, revision: i64) -> &[KeyRange] {
        self.past.get(&revision).unwrap_or(&self.ranges)
    }
}

/// A view without some ranges. Their keys are deleted, but still here.
pub struct MaskedView<'a> {
    /// The whole view.
    pub base: &'a dyn BaseView,
    /// The ranges to leave out.
    pub deleted: &'a DeletedRanges,
}

/// Visits what `scan` finds in each of `parts`, until `visit` stops.
fn scan_parts(
    parts: &[KeyRange],
    visit: Visit<'_>,
    scan: impl Fn(&KeyRange, Visit<'_>) -> Result<(), Damaged>,
) -> Result<(), Damaged> {
    let mut flow = ControlFlow::Continue(());
    for part in parts {
        scan(part, &mut |key, record| {
            flow = visit(key, record);
            flow
        })?;
        if flow.is_break() {
            break;
        }
    }
    Ok(())
}

impl BaseView for MaskedView<'_> {
    // `attached` keeps its default, a walk over what `scan` visits: no request that is answered with ranges left out needs it.

    fn boundary(&self) -> i64 {
        self.base.boundary()
    }

    fn get(&self, key: &[u8]) -> Result<Option<Record>, Damaged> {
        if self.deleted.ranges.iter().any(|gone| gone.contains(key)) { Ok(None) } else { self.base.get(key) }
    }

    fn scan(&self, range: &KeyRange, visit: Visit<'_>) -> Result<(), Damaged> {
        scan_parts(&range.without(&self.deleted.ranges), visit, |part, visit| self.base.scan(part, visit))
    }

    fn count(&self, range: &KeyRange, except: &[&[u8]]) -> Result<u64, Damaged> {
        let mut keys = 0;
        for rest in range.without(&self.deleted.ranges) {
            let except: Vec<&[u8]> = except.iter().copied().filter(|key| rest.contains(key)).collect();
            keys += self.base.count(&rest, &except)?;
        }
        Ok(keys)
    }

    fn scan_at(&self, range: &KeyRange, revision: i64, visit: Visit<'_>) -> Result<(), Damaged> {
        let parts = range.without(self.deleted.at(revision));
        scan_parts(&parts, visit, |part, visit| self.base.scan_at(part, revision, visit))
    }

    fn tail(&self, range: &KeyRange, keys: u64) -> Option<KeyRange> {
        self.base.tail(range, keys)
    }

    fn count_at(&self, range: &KeyRange, revision: i64) -> Result<u64, Damaged> {
        range.without(self.deleted.at(revision)).iter().map(|rest| self.base.count_at(rest, revision)).sum()
    }
}
