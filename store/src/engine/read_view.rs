//! What requests can see of a region. This is the only way to its content from outside the engine.
//!
//! A read view checks three things for its request. One is whether the data still belongs to the requested region: this is checked after
//! taking a snapshot, because what was true before may not be true in the snapshot. Another is how much work the read may do on the current
//! thread. The last is whether there is memory for what it collects.

use std::cell::Cell;
use std::ops::ControlFlow;

use braid_common::budget::{RunningCharge, kv_bytes};
use braid_proto::etcd::etcdserverpb::{RangeRequest, RangeResponse};
use braid_proto::etcd::mvccpb::KeyValue;
use braid_proto::key::{KeyRange, strip_user};
use braid_proto::pb::region_response;
use braid_proto::range::finish;
use braid_store_core::eval::{self, EvalContext, EvalOutcome, EvalRequest, ReadBudget};
use braid_store_core::overlay::Overlay;
use braid_store_core::record::Record;
use braid_store_core::view::{BaseView, Damaged, OverlayView, Visit};
use braid_world::{sabotage, world};
use bytes::Bytes;

use super::current_reads::{DeletedRanges, EngineReadError, MaskedView};
use super::region::RegionData;
use super::snapshot::EngineSnapshot;
use super::snapshot_views::{AsOfView, CountingSnapshot};

/// Returns whether the data still belongs to the requested region.
pub type SameRegionFn<'a> = &'a dyn Fn() -> bool;

/// How much work a read may do.
#[derive(Clone, Copy)]
pub enum ScanLimit<'a> {
    /// What a thread that also serves others can spare: [`QUICK_RECORDS_MAX`].
    Quick,
    /// As much as it takes, while this returns true because somebody is waiting for the result.
    While(&'a dyn Fn() -> bool),
}

/// Records that a quick read can look at; fewer if they are large. This takes less time than starting the work on another thread.
pub const QUICK_RECORDS_MAX: usize = 257;
/// Records between two checks whether anybody is still waiting.
const RECORDS_BETWEEN_CHECKS: usize = 1_024;

/// How many records a quick read may look at.
pub fn quick_records_max() -> usize {
    world::limit(QUICK_RECORDS_MAX)
}

pub struct ReadView<'a> {
    data: &'a RegionData,
    is_same_region: SameRegionFn<'a>,
    running_charge: Option<&'a RunningCharge<'a>>,
}

impl RegionData {
    /// A read view of the content. `still` returns whether that is still the content of the requested region.
    pub fn read_view<'a>(&'a self, still: SameRegionFn<'a>) -> ReadView<'a> {
        ReadView { data: self, is_same_region: still, running_charge: None }
    }
}

impl ReadView<'_> {
    /// The same view, but `running_charge` pays for the keys of its answer, which then carry the charge. A read that finds no room is too much.
    pub fn charged_to<'a>(&'a self, running_charge: &'a RunningCharge<'a>) -> ReadView<'a> {
        ReadView { data: self.data, is_same_region: self.is_same_region, running_charge: Some(running_charge) }
    }

    /// A snapshot of this moment, for reads that must agree with each other.
    ///
    /// # Errors
    /// The region has changed, or its data cannot be read.
    pub fn snapshot(&self) -> Result<EngineSnapshot, EngineReadError> {
        let snapshot = self.data.snapshot()?;
        self.check_unmoved()?;
        Ok(snapshot)
    }

    /// Answers `request`, whose keys are `range`, as of `revision`. Every change in the range up to there must be applied, except that the
    /// keys in `gone` are deleted. The caller sets the header, and checks the revision that the request itself names.
    ///
    /// # Errors
    /// Those of [`Self::snapshot`]. Also: the read takes more than `scan_limit`, or it needed history and `revision` is now below the
    /// compaction boundary. Requests that named the revision then get etcd's error; the others are read again at a new one (rule Q5).
    pub fn range(
        &self,
        request: &RangeRequest,
        range: &KeyRange,
        revision: i64,
        gone: &[KeyRange],
        scan_limit: ScanLimit<'_>,
    ) -> Result<RangeResponse, EngineReadError> {
        if request.range_end.is_empty() {
            let answer = self.key(request, &range.start, revision, gone)?;
            return self.paid(answer);
        }
        let counting = self.counting()?;
        let within = LimitedView::new(&counting, scan_limit, revision, counting.is_count_cheap(revision));
        let answer = match gone {
            [] => eval::read(&within, request, range, revision, self.running_charge)?,
            _ => {
                let without = MaskedView { base: &within, deleted: &DeletedRanges::new(gone.to_vec()) };
                eval::read(&without, request, range, revision, self.running_charge)?
            }
        };
        within.end()?;
        let answer = self.paid(answer)?;
        sabotage!(C2, return Ok(answer));
        if counting.is_compacted(revision) { Err(EngineReadError::Compacted) } else { Ok(answer) }
    }

    fn paid(&self, mut answer: RangeResponse) -> Result<RangeResponse, EngineReadError> {
        let Some(running_charge) = self.running_charge else { return Ok(answer) };
        if !running_charge.set(answer.kvs.iter().map(kv_bytes).sum()) {
            return Err(EngineReadError::LimitExceeded);
        }
        running_charge.settle().attach_to_keys(&mut answer.kvs);
        Ok(answer)
    }

    fn key(
        &self,
        request: &RangeRequest,
        key: &Bytes,
        revision: i64,
        gone: &[KeyRange],
    ) -> Result<RangeResponse, EngineReadError> {
        let is_gone = gone.iter().any(|gone| gone.contains(key));
        let found = if is_gone { None } else { self.data.get_at(key, revision)? };
        self.check_unmoved()?;
        let kv = found.map(|record| KeyValue {
            key: strip_user(key).unwrap_or_default(),
            create_revision: record.create_revision,
            mod_revision: record.mod_revision,
            version: record.version,
            value: record.value,
            lease: record.lease,
        });
        let count = i64::from(kv.is_some());
        Ok(finish(request, kv.into_iter().collect(), count))
    }

    /// Answers `request`, which cannot change anything, as of `revision`: the newest revision at some moment since the request arrived.
    /// Every change of its keys up to there must be applied, except that the keys in `gone` are deleted. `compacted` is the newest
    /// compacted revision at that moment.
    ///
    /// # Errors
    /// Those of [`Self::range`]. The client has not named `revision`.
    pub fn txn(
        &self,
        request: &EvalRequest,
        revision: i64,
        compacted: i64,
        gone: &DeletedRanges,
        scan_limit: ScanLimit<'_>,
    ) -> Result<region_response::Result, EngineReadError> {
        let base = AsOfView { counting: self.counting()?, revision };
        let within = LimitedView::new(&base, scan_limit, revision, base.counting.is_count_cheap(revision));
        let context = EvalContext {
            max_seen_revision: revision,
            max_seen_is_fresh: true,
            compacted,
            running_charge: self.running_charge,
            ..EvalContext::default()
        };
        let without = MaskedView { base: &within, deleted: gone };
        let view = OverlayView {
            overlay: &Overlay::default(),
            base: if gone.ranges().is_empty() { &within } else { &without },
        };
        let evaluated = eval::evaluate(request, &view, &context)?;
        within.end()?;
        if base.counting.is_compacted(revision) {
            return Err(EngineReadError::Compacted);
        }
        match evaluated {
            EvalOutcome::Read { mut response, .. } => {
                let nothing = |seq| unreachable!("nothing is in flight, but the answer refers to {seq}");
                eval::fill(&mut response, &nothing, None, revision);
                if let Some(running_charge) = self.running_charge {
                    running_charge.settle().attach_to_result(&mut response);
                }
                Ok(response)
            }
            EvalOutcome::TooLarge => Err(EngineReadError::LimitExceeded),
            EvalOutcome::Fail { error, .. } => Ok(region_response::Result::Error(error)),
            other => unreachable!("{request:?} changes nothing, but its evaluation returned {other:?}"),
        }
    }

    fn counting(&self) -> Result<CountingSnapshot<'_>, EngineReadError> {
        let counting = CountingSnapshot::new(self.data)?;
        self.check_unmoved()?;
        Ok(counting)
    }

    fn check_unmoved(&self) -> Result<(), EngineReadError> {
        if (self.is_same_region)() { Ok(()) } else { Err(EngineReadError::RegionChanged) }
    }
}

/// A view that ends every walk once the read has done as much work as it may. Results after that are worthless.
struct LimitedView<'a> {
    base: &'a dyn BaseView,
    /// Everything is read as of this revision.
    revision: i64,
    scan_limit: ScanLimit<'a>,
    /// Whether a count needs no walk over all keys.
    counted: bool,
    budget: ReadBudget,
    records: Cell<usize>,
}

impl<'a> LimitedView<'a> {
    fn new(base: &'a dyn BaseView, scan_limit: ScanLimit<'a>, revision: i64, counted: bool) -> Self {
        let budget = match scan_limit {
            ScanLimit::Quick => ReadBudget::new(quick_records_max()),
            ScanLimit::While(_) => ReadBudget::new(usize::MAX),
        };
        Self { base, revision, scan_limit, counted, budget, records: Cell::new(0) }
    }

    fn end(&self) -> Result<(), EngineReadError> {
        if self.budget.is_exceeded() { Err(EngineReadError::LimitExceeded) } else { Ok(()) }
    }

    /// Counts one more record. Returns false if the walk has to end.
    fn spend(&self, bytes: usize) -> bool {
        self.records.set(self.records.get() + 1);
        match self.scan_limit {
            ScanLimit::While(asked) if self.records.get().is_multiple_of(RECORDS_BETWEEN_CHECKS) && !asked() => {
                self.budget.take(usize::MAX)
            }
            _ => self.budget.take_record(bytes),
        }
    }

    fn walk(&self, walk: impl FnOnce(Visit<'_>) -> Result<(), Damaged>, visit: Visit<'_>) -> Result<(), Damaged> {
        if self.budget.is_exceeded() {
            return Ok(());
        }
        walk(&mut |key, record| match self.spend(key.len() + record.value.len()) {
            true => visit(key, record),
            false => ControlFlow::Break(()),
        })
    }

    fn sum(&self, count: impl FnOnce() -> Result<u64, Damaged>) -> Result<u64, Damaged> {
        if matches!(self.scan_limit, ScanLimit::Quick) && !self.counted {
            self.budget.take(usize::MAX);
        }
        if self.budget.is_exceeded() { Ok(0) } else { count() }
    }
}

impl BaseView for LimitedView<'_> {
    fn boundary(&self) -> i64 {
        self.base.boundary()
    }

    fn get(&self, key: &[u8]) -> Result<Option<Record>, Damaged> {
        let found = self.base.get(key)?;
        self.spend(found.as_ref().map_or(0, |record| record.value.len()));
        Ok(found)
    }

    fn scan(&self, range: &KeyRange, visit: Visit<'_>) -> Result<(), Damaged> {
        // This also counts the keys that it skips: any number of them may have been created later.
        self.scan_at(range, self.revision, visit)
    }

    fn count(&self, range: &KeyRange, except: &[&[u8]]) -> Result<u64, Damaged> {
        self.sum(|| self.base.count(range, except))
    }

    fn scan_at(&self, range: &KeyRange, revision: i64, visit: Visit<'_>) -> Result<(), Damaged> {
        let mut pass = || match self.spend(0) {
            true => ControlFlow::Continue(()),
            false => ControlFlow::Break(()),
        };
        self.walk(|visit| self.base.scan_at_cost(range, revision, &mut pass, visit), visit)
    }

    fn tail(&self, range: &KeyRange, keys: u64) -> Option<KeyRange> {
        self.base.tail(range, keys)
    }

    fn count_at(&self, range: &KeyRange, revision: i64) -> Result<u64, Damaged> {
        self.sum(|| self.base.count_at(range, revision))
    }
}
