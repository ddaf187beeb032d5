//! Evaluates compares on the state before the transaction.
//!
//! For a missing key, version, revisions and lease are 0, and all compares of its value fail. A compare over a range must hold for each key
//! in it. If there are none, the range is treated like a missing key.

use std::cmp::Ordering;
use std::ops::ControlFlow;

use braid_proto::etcd::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use braid_proto::etcd::etcdserverpb::{Compare, TxnRequest};
use braid_proto::etcd::mvccpb::KeyValue;
use braid_proto::key::{KeyRange, user_key};

use super::WaitFor;
use super::read_budget::ReadBudget;
use super::run::{EvalState, EvalStop, ON, key_value, record};
use crate::overlay::Overlay;
use crate::placeholder::{PlaceholderSource, compare_unknown, unknown};
use crate::record::Record;
use crate::view::{Damaged, OverlayView, RangeCompare};

/// The result of a compare for one key, or of all compares of a transaction.
#[derive(Clone, Copy, PartialEq, Eq)]
enum CompareVerdict {
    Holds,
    /// It depends on the number of this write in flight.
    DependsOn(u64),
    Fails,
}

impl CompareVerdict {
    /// Both must hold. If one fails, the other does not matter. If both depend on numbers, the later one arrives last.
    fn and(self, other: Self) -> Self {
        match (self, other) {
            (Self::Fails, _) | (_, Self::Fails) => Self::Fails,
            (Self::DependsOn(a), Self::DependsOn(b)) => Self::DependsOn(a.max(b)),
            (Self::DependsOn(seq), _) | (_, Self::DependsOn(seq)) => Self::DependsOn(seq),
            (Self::Holds, Self::Holds) => Self::Holds,
        }
    }
}

pub fn all_hold(run: &EvalState<'_>, txn: &TxnRequest) -> Result<bool, EvalStop> {
    let mut verdict = CompareVerdict::Holds;
    for compare in &txn.compare {
        verdict = verdict.and(eval_compare(run, compare)?);
        if verdict == CompareVerdict::Fails {
            return Ok(false);
        }
    }
    match verdict {
        CompareVerdict::DependsOn(seq) => Err(EvalStop::Wait(WaitFor::Revision(seq))),
        verdict => Ok(verdict == CompareVerdict::Holds),
    }
}

/// Returns a few keys of `range` that decide `compare` like all of them would: one for which it fails; or else one for which it holds, and
/// those for which the result depends on a number that has not arrived. Returns no keys if the range is empty, and `None` if `budget` is
/// not enough to find out.
///
/// # Errors
/// The data under `view` cannot be read.
pub fn deciding_keys(
    view: &OverlayView<'_>,
    compare: &Compare,
    range: &KeyRange,
    budget: &ReadBudget,
) -> Result<Option<Vec<KeyValue>>, Damaged> {
    let (mut found, mut holds) = (Vec::new(), false);
    view.scan(range, &mut |key, record| {
        if !budget.take_record(key.len() + record.value.len()) {
            return ControlFlow::Break(());
        }
        match compare_record(view.overlay, compare, record) {
            CompareVerdict::Fails => {
                found = vec![key_value(key, record)];
                return ControlFlow::Break(());
            }
            CompareVerdict::Holds if holds => return ON,
            verdict => holds |= verdict == CompareVerdict::Holds,
        }
        found.push(key_value(key, record));
        ON
    })?;
    Ok((!budget.is_exceeded()).then_some(found))
}

/// The result of `compare` over a range. `kvs` are all of its keys, or those returned by [`deciding_keys`]. Their revisions must be known.
pub fn compare_keys(compare: &Compare, kvs: impl IntoIterator<Item = KeyValue>) -> RangeCompare {
    let (overlay, mut all) = (Overlay::default(), RangeCompare::NoKeys);
    for kv in kvs {
        match compare_record(&overlay, compare, &record(kv)) {
            CompareVerdict::Holds => all = RangeCompare::Holds,
            CompareVerdict::DependsOn(_) | CompareVerdict::Fails => return RangeCompare::Fails,
        }
    }
    all
}

fn eval_compare(run: &EvalState<'_>, compare: &Compare) -> Result<CompareVerdict, EvalStop> {
    let overlay = run.view.overlay;
    if compare.range_end.is_empty() {
        return Ok(match run.find_before(&user_key(&compare.key))? {
            Some(found) => compare_record(overlay, compare, &found.record),
            None => compare_absent(overlay, compare),
        });
    }
    match run.view.base.known_compare(compare)? {
        Some(RangeCompare::NoKeys) => return Ok(compare_absent(overlay, compare)),
        Some(RangeCompare::Holds) => return Ok(CompareVerdict::Holds),
        Some(RangeCompare::Fails) => return Ok(CompareVerdict::Fails),
        None => {}
    }
    let mut verdict = None;
    run.scan_before(&KeyRange::user(&compare.key, &compare.range_end), &mut |_, record| {
        let all = verdict.unwrap_or(CompareVerdict::Holds).and(compare_record(overlay, compare, record));
        verdict = Some(all);
        if all == CompareVerdict::Fails { ControlFlow::Break(()) } else { ON }
    })?;
    Ok(verdict.unwrap_or_else(|| compare_absent(overlay, compare)))
}

fn compare_absent(overlay: &Overlay, compare: &Compare) -> CompareVerdict {
    match compare.target() {
        CompareTarget::Value if compare.target == CompareTarget::Value as i32 => CompareVerdict::Fails,
        _ => compare_record(overlay, compare, &Record::default()),
    }
}

fn compare_record(overlay: &Overlay, compare: &Compare, record: &Record) -> CompareVerdict {
    let union = compare.target_union.as_ref();
    let ordering = match CompareTarget::try_from(compare.target) {
        Ok(CompareTarget::Version) => match union {
            Some(TargetUnion::Version(wanted)) => record.version.cmp(wanted),
            _ => record.version.cmp(&0),
        },
        Ok(CompareTarget::Value) => match union {
            Some(TargetUnion::Value(wanted)) => record.value.cmp(wanted),
            _ => record.value[..].cmp(b""),
        },
        Ok(CompareTarget::Lease) => match union {
            Some(TargetUnion::Lease(wanted)) => record.lease.cmp(wanted),
            _ => record.lease.cmp(&0),
        },
        Ok(CompareTarget::Create) => match union {
            Some(TargetUnion::CreateRevision(wanted)) => {
                return compare_revision(overlay, compare, record.create_revision, *wanted);
            }
            _ => return compare_revision(overlay, compare, record.create_revision, 0),
        },
        Ok(CompareTarget::Mod) => match union {
            Some(TargetUnion::ModRevision(wanted)) => {
                return compare_revision(overlay, compare, record.mod_revision, *wanted);
            }
            _ => return compare_revision(overlay, compare, record.mod_revision, 0),
        },
        // Unknown targets compare as equal, as in etcd.
        Err(_) => Ordering::Equal,
    };
    verdict(compare, ordering)
}

/// Rule O5: a revision that has not arrived is greater than what this process had heard of before requesting it. Nothing else is known
/// about it.
fn compare_revision(overlay: &Overlay, compare: &Compare, revision: i64, wanted: i64) -> CompareVerdict {
    match unknown(revision) {
        None => verdict(compare, revision.cmp(&wanted)),
        Some(PlaceholderSource::InFlight(seq)) => match compare_unknown(overlay.floor(seq), wanted) {
            Some(ordering) => verdict(compare, ordering),
            None => CompareVerdict::DependsOn(seq),
        },
        Some(PlaceholderSource::Own) => unreachable!("the state before a transaction has none of its writes"),
    }
}

fn verdict(compare: &Compare, ordering: Ordering) -> CompareVerdict {
    let holds = match CompareResult::try_from(compare.result) {
        Ok(CompareResult::Equal) => ordering.is_eq(),
        Ok(CompareResult::NotEqual) => ordering.is_ne(),
        Ok(CompareResult::Greater) => ordering.is_gt(),
        Ok(CompareResult::Less) => ordering.is_lt(),
        // Unknown relations always hold, as in etcd.
        Err(_) => true,
    };
    if holds { CompareVerdict::Holds } else { CompareVerdict::Fails }
}
