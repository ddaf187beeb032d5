//! Checks that a request waits only if it needs something that is lost, slow or without a leader.

use std::ops::ControlFlow;

use braid_judges::{Answer, Request};
use braid_proto::key::KeyRange;
use braid_proto::span::txn_spans;
use tonic::Code;

use super::Book;
use crate::computers;
use crate::scene::Steady;

/// What a request touches.
pub fn keys(request: &Request) -> Vec<KeyRange> {
    match request {
        Request::Range(range) => vec![KeyRange::user(&range.key, &range.range_end)],
        Request::Put(put) => vec![KeyRange::user(&put.key, b"")],
        Request::DeleteRange(delete) => vec![KeyRange::user(&delete.key, &delete.range_end)],
        Request::Txn(txn) => {
            let mut keys = Vec::new();
            let all = txn_spans(txn, &mut |span| {
                keys.push(span);
                ControlFlow::Continue(())
            });
            debug_assert!(all.is_continue(), "nobody stops it");
            keys
        }
        Request::Compact(_) => Vec::new(),
    }
}

impl Book {
    /// Whether a request for `keys` has no reason to wait, now or at any time since the cluster became `steady`.
    pub(super) fn must_answer(&self, keys: &[KeyRange], steady: Option<Steady>) -> bool {
        let is_doubtful = |doubtful: &KeyRange| keys.iter().any(|keys| keys.overlaps(doubtful));
        let calm = !self.crawls && steady.is_some() && self.scene.steady(computers::elapsed()) == steady;
        calm && !self.doubtful.borrow().iter().any(is_doubtful) && self.scene.serves(keys)
    }

    /// Judges a request for `keys` that was answered or given up. `steady`: nothing had changed for a long time when it was sent.
    pub(super) fn judge_patience(&self, keys: Vec<KeyRange>, steady: Option<Steady>, answer: &Answer) {
        let Answer::Refused { code, message } = answer else { return };
        let is_late = *code == Code::DeadlineExceeded || message.contains("timed out");
        if !is_late && !self.scene.has_lost_any(&keys) {
            return;
        }
        if is_late && self.must_answer(&keys, steady) {
            let text =
                format!("everything is there that {keys:?} need, and a request for them was not answered: {message}");
            self.violated("kept waiting", text);
        }
        // An undecided transaction may keep them locked for as long as a region is lost.
        self.doubtful.borrow_mut().extend(keys);
    }
}
