//! Compacted history stays compacted: once a compaction was answered, reads below it are rejected. No other reads are rejected for that
//! reason.

use super::history::{KvHistory, Op, OpOutcome};
use super::texts::op_text;
use crate::{HistoryTime, KvOpRequest, Violation};

/// A compaction that may have happened.
struct PossibleCompaction<'a> {
    op: &'a Op,
    revision: i64,
    /// When it was certainly done, if that is known.
    done: Option<HistoryTime>,
}

/// Checks it.
pub fn check(history: &KvHistory) -> Vec<Violation> {
    let compactions = history.ops.iter().filter_map(|op| {
        let KvOpRequest::Compact(request) = &op.request else { return None };
        let done = match op.outcome {
            OpOutcome::Answered { .. } => Some(op.ended),
            OpOutcome::Unknown => None,
            OpOutcome::Refused(_) => return None,
        };
        Some(PossibleCompaction { op, revision: request.revision, done })
    });
    let compactions: Vec<PossibleCompaction<'_>> = compactions.collect();
    let judged = history.ops.iter().filter_map(|op| {
        let text = judge(op, &compactions)?;
        Some(Violation { property: "compaction", text: format!("{text}\n  in: {}", op_text(op)) })
    });
    judged.collect()
}

fn judge(op: &Op, compactions: &[PossibleCompaction<'_>]) -> Option<String> {
    let KvOpRequest::Range(range) = &op.request else { return None };
    let mut below = compactions.iter().filter(|compaction| range.revision < compaction.revision);
    match &op.outcome {
        OpOutcome::Refused(why) if why.contains("has been compacted") => {
            let excused = below.any(|compaction| compaction.op.sent < op.ended);
            (!excused).then(|| format!("no compaction was requested above @{}", range.revision))
        }
        OpOutcome::Answered { .. } if range.revision > 0 => {
            let before = below.find(|compaction| compaction.done.is_some_and(|done| done < op.sent))?;
            Some(format!("@{} was read after this: {}", range.revision, op_text(before.op)))
        }
        _ => None,
    }
}
