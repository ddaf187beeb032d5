//! Results of applied entries that are not reported yet. They are reported for all regions of a pass at once, so that the threads that
//! get them wake once, and their answers share frames.

use crate::context::HostContext;
use crate::liveness::store_liveness::MonotonicTime;
use crate::mailbox::TaskResult;
use crate::{ProposalCallback, ProposalOutcome, metrics};

/// When so many bytes have been applied, their results are reported before more is.
pub(super) const BYTES_MAX: usize = 256 << 10;

#[derive(Default)]
pub(super) struct ApplyResults {
    /// Proposers whose entries were applied, in order.
    pub proposers: Vec<ProposalCallback>,
    /// For the workers of these regions.
    pub task_results: Vec<(u64, TaskResult)>,
    /// More than data has changed, so the notes wake the workers.
    pub is_urgent: bool,
    pub entries: u64,
    pub bytes: usize,
    /// When the first of them was taken up.
    pub since: Option<MonotonicTime>,
}

impl ApplyResults {
    /// Tells the proposers, and then the workers.
    pub fn report(&mut self, core: &HostContext) {
        let Some(since) = self.since.take() else { return };
        metrics::applied(self.entries, MonotonicTime::monotonic().since(since));
        (self.entries, self.bytes) = (0, 0);
        self.proposers.drain(..).for_each(|done| done(ProposalOutcome::Applied));
        for (worker, post) in core.worker_senders.iter().enumerate() {
            let task_results =
                self.task_results.extract_if(.., |(region, _)| core.worker_of(*region) == worker).map(|(_, note)| note);
            if self.is_urgent {
                post.task_results.send_all(task_results)
            } else {
                post.task_results.send_all_lazily(task_results)
            }
        }
        self.is_urgent = false;
    }
}
