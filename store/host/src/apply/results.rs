//! Results of applied entries that are not reported yet. They are reported for all regions of a pass at once, so that the threads that
//! get them wake once, and their answers share frames.

use crate::mail::Note;
use crate::shared::Core;
use crate::support::MonotonicTime;
use crate::{Done, Outcome, meters};

/// When so many bytes have been applied, their results are reported before more is.
pub(super) const BYTES_MAX: usize = 256 << 10;

#[derive(Default)]
pub(super) struct Results {
    /// Proposers whose entries were applied, in order.
    pub proposers: Vec<Done>,
    /// For the workers of these regions.
    pub notes: Vec<(u64, Note)>,
    /// More than data has changed, so the notes wake the workers.
    pub is_urgent: bool,
    pub entries: u64,
    pub bytes: usize,
    /// When the first of them was taken up.
    pub since: Option<MonotonicTime>,
}

impl Results {
    /// Tells the proposers, and then the workers.
    pub fn report(&mut self, core: &Core) {
        let Some(since) = self.since.take() else { return };
        meters::applied(self.entries, MonotonicTime::monotonic().since(since));
        (self.entries, self.bytes) = (0, 0);
        self.proposers.drain(..).for_each(|done| done(Outcome::Applied));
        for (worker, post) in core.posts.iter().enumerate() {
            let notes =
                self.notes.extract_if(.., |(region, _)| core.worker_of(*region) == worker).map(|(_, note)| note);
            if self.is_urgent { post.notes.send_all(notes) } else { post.notes.leave_all(notes) }
        }
        self.is_urgent = false;
    }
}
