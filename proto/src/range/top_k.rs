//! Keeps of a range's keys only those that can be in the response, so that its memory grows with the limit and not with the range.

use std::ops::ControlFlow;

use bytes::Bytes;

use super::kv_bytes;
use super::{ends_early, limit, needs_values, passes, sort};
use crate::etcd::etcdserverpb::RangeRequest;
use crate::etcd::mvccpb::KeyValue;

/// Takes the keys of a range in key order.
pub struct TopK<'a> {
    request: &'a RangeRequest,
    /// One more than the limit, to see whether there are more.
    wanted: usize,
    ends_early: bool,
    needs_values: bool,
    kept: Vec<KeyValue>,
    bytes: usize,
}

impl<'a> TopK<'a> {
    pub fn new(request: &'a RangeRequest) -> Self {
        let wanted = limit(request).map_or(usize::MAX, |limit| limit.saturating_add(1));
        let (ends_early, needs_values) = (ends_early(request), needs_values(request));
        Self { request, wanted, ends_early, needs_values, kept: Vec::new(), bytes: 0 }
    }

    /// The memory that the kept keys take.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Takes the next key. Breaks if no later one matters.
    pub fn push(&mut self, mut kv: KeyValue) -> ControlFlow<()> {
        if !passes(self.request, &kv) {
            return ControlFlow::Continue(());
        }
        if !self.needs_values {
            kv.value = Bytes::new();
        }
        self.bytes += kv_bytes(&kv);
        self.kept.push(kv);
        if self.ends_early && self.kept.len() >= self.wanted {
            return ControlFlow::Break(());
        }
        if self.kept.len() / 2 >= self.wanted {
            sort(self.request, &mut self.kept);
            self.bytes -= self.kept.drain(self.wanted..).map(|kv| kv_bytes(&kv)).sum::<usize>();
        }
        ControlFlow::Continue(())
    }

    /// The keys for [`super::finish`]. Those that are equal in the sort target are in key order.
    pub fn into_kept(self) -> Vec<KeyValue> {
        self.kept
    }
}
