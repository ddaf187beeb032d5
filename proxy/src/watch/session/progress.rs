//! The progress of a client's watches: periodic notifications of single ones (`progress_notify`), and reports on all (`progress_request`).
//!
//! A report has a revision that every watch has reached. If newer events were sent in the meantime, or watches were added, it is tried once
//! more at the newest of these events, and newer ones are held back for that short time. So the revisions that a client sees never go back.

use std::mem;
use std::sync::atomic::Ordering;

use braid_proto::etcd::etcdserverpb::watch_request::RequestUnion;

use super::{NO_WATCH, SessionEffect, WaitPurpose, WatchSession};
use crate::watch::SubscriptionId;
use crate::watch::wire::WatchWireResponse;

/// The notifications and the report that a stream is preparing.
#[derive(Default)]
pub(super) struct SessionProgress {
    /// Watches that are due for a notification, and for which no bound was requested yet.
    pub due: Vec<SubscriptionId>,
    /// Whether notifications are being prepared.
    pub notices: bool,
    pub report: ProgressReportState,
    /// Whether a report was requested while another one was being prepared.
    pub report_again: bool,
}

/// The state of a report on all watches.
#[derive(Default)]
pub(super) enum ProgressReportState {
    #[default]
    None,
    /// Waits for the watches to reach this revision. Only those with subscriptions below the second value count.
    Waiting(i64, SubscriptionId),
    /// Waits like [`Self::Waiting`], while events above the revision are held back.
    Held(i64, SubscriptionId),
}

impl ProgressReportState {
    /// Whether a watch is too new to be part of the report, so that its events have to follow it.
    pub(super) fn leaves_out(&self, subscription: SubscriptionId) -> bool {
        matches!(self, ProgressReportState::Held(_, limit) if subscription >= *limit)
    }
}

impl WatchSession {
    /// Processes the result of a [`SessionEffect::WaitFor`]: the subscriptions that have reached `revision` in time.
    pub fn reached(&mut self, purpose: WaitPurpose, revision: i64, subscriptions: &[SubscriptionId]) {
        for subscription in subscriptions {
            if let Some(watch) = self.watches.get_mut(subscription) {
                watch.done = watch.done.max(revision);
            }
        }
        match purpose {
            WaitPurpose::Notices => self.send_notices(subscriptions),
            WaitPurpose::Report if matches!(self.progress.report, ProgressReportState::Waiting(at, _) if at == revision) => {
                self.advance_report()
            }
            WaitPurpose::HeldReport if matches!(self.progress.report, ProgressReportState::Held(at, _) if at == revision) => {
                self.advance_report()
            }
            // Its report is already over.
            WaitPurpose::Report | WaitPurpose::HeldReport => {}
        }
    }

    pub fn notices_due(&mut self) {
        if self.progress.notices || !self.progress.due.is_empty() {
            return;
        }
        for (subscription, watch) in self.watches.iter_mut().filter(|(_, watch)| watch.notify) {
            if mem::replace(&mut watch.idle, true) {
                self.progress.due.push(*subscription);
            }
        }
        // Replaces the random order of the hash map by the order of creation.
        self.progress.due.sort_unstable();
    }

    fn send_notices(&mut self, reached: &[SubscriptionId]) {
        self.progress.notices = false;
        if matches!(self.progress.report, ProgressReportState::Held(..)) {
            // They would be sent after the report, which covers more. A watch without a notification stays idle until the next round.
            return;
        }
        for subscription in reached {
            if let Some(watch) = self.watches.get(subscription).filter(|watch| watch.idle)
                && self.outbox.room() > 0
            {
                let (watch_id, revision) = (watch.id, watch.done);
                self.outbox.push_progress(WatchWireResponse { watch_id, revision, ..Default::default() });
            }
        }
    }

    /// The client requests a report on all its watches. `revision` is a bound taken since. As in etcd, there is no response while a watch
    /// has not started yet, or was ended by a compaction and not cancelled since.
    pub(super) fn request_report(&mut self, revision: i64) {
        if !matches!(self.progress.report, ProgressReportState::None) {
            self.progress.report_again = true;
            return;
        }
        let ended = self.compacted > 0;
        if ended || self.watches.is_empty() || self.watches.values().any(|watch| watch.start > revision) {
            return;
        }
        self.progress.report = ProgressReportState::Waiting(revision, self.next_name());
        self.order_wait(WaitPurpose::Report, revision);
    }

    fn order_wait(&mut self, purpose: WaitPurpose, revision: i64) {
        let mut subscriptions: Vec<_> = self.watches.keys().copied().collect();
        subscriptions.sort_unstable();
        self.effects.push(SessionEffect::WaitFor(purpose, revision, subscriptions));
    }

    fn next_name(&self) -> SubscriptionId {
        SubscriptionId(self.names.load(Ordering::Relaxed))
    }

    fn advance_report(&mut self) {
        match self.progress.report {
            ProgressReportState::None => {}
            ProgressReportState::Waiting(revision, limit) if self.lags(revision, limit) => self.end_report(None),
            ProgressReportState::Waiting(revision, _) => {
                let newest = self.outbox.newest();
                if newest <= revision && !self.lags(revision, self.next_name()) {
                    return self.end_report(Some(revision));
                }
                let revision = revision.max(newest);
                if self.watches.values().any(|watch| watch.start > revision) {
                    return self.end_report(None);
                }
                self.progress.report = ProgressReportState::Held(revision, self.next_name());
                self.outbox.hold(revision);
                self.order_wait(WaitPurpose::HeldReport, revision);
            }
            ProgressReportState::Held(revision, limit) => {
                let revision = (!self.lags(revision, limit)).then_some(revision);
                self.end_report(revision);
            }
        }
    }

    /// Whether a watch with a subscription below `limit` has not reached `revision`.
    fn lags(&self, revision: i64, limit: SubscriptionId) -> bool {
        self.watches.iter().any(|(subscription, watch)| *subscription < limit && watch.done < revision)
    }

    /// Ends the current report, with or without a response. In the latter case, the client asks again.
    pub(super) fn end_report(&mut self, revision: Option<i64>) {
        if matches!(self.progress.report, ProgressReportState::None) {
            return;
        }
        self.progress.report = ProgressReportState::None;
        let revision = revision.filter(|_| !self.watches.is_empty());
        let report = revision.map(|revision| WatchWireResponse { watch_id: NO_WATCH, revision, ..Default::default() });
        self.outbox.release(report);
        if mem::take(&mut self.progress.report_again) {
            self.pending.push_back(RequestUnion::ProgressRequest(Default::default()));
        }
    }
}
