//! Judges watches: whether each one received exactly what it asked for.
//!
//! ```text
//!  each write, before and after ───────────────►┐
//!  each watch: its request, its responses, and  ┤  run_checker: one `watch_checker` for each watch, judged by the `write_log`
//!              how it ended                     ┘
//! ```
//!
//! [`WatchRunChecker`] judges a run of any length while it runs, and forgets what is judged. Its writers must know the outcome of each of
//! their writes. If the truth is only found out at the end, [`HistoryRecorder`](crate::HistoryRecorder) judges the same cases by it.
//!
//! [`draw`] creates requests for every type of watch that etcd has.

pub mod all_keys;
mod headers;
mod requests;
mod run_checker;
mod watch_checker;
mod write_log;

pub use headers::{ETCD_BATCH, HeaderAhead, HeaderChecker};
pub use requests::draw;
pub use run_checker::{STUCK_MAX, WatchRunChecker, WatchRunCounts};
pub use watch_checker::{
    KnownAtReceipt, RequestedWatch, TerminationContext, WatchChecker, WatchTermination, says_no_leader,
};
pub use write_log::{CommittedWrite, UnfinishedWrite, WriteLog, key};
