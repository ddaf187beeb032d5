//! Judges watches: whether each one received exactly what it asked for.
//!
//! ```text
//!  each write, before and after ───────────────►┐
//!  each watch: its request, its responses, and  ┤  court: one `case` for each watch, judged by the `truth`
//!              how it ended                     ┘
//! ```
//!
//! [`Court`] judges a run of any length while it runs, and forgets what is judged. Its writers must know the outcome of each of their
//! writes. If the truth is only found out at the end, [`Recorder`](crate::Recorder) judges the same cases by it.
//!
//! [`draw`] creates requests for every type of watch that etcd has.

mod case;
mod court;
pub mod everything;
mod headers;
mod requests;
mod truth;

pub use case::{Around, Asked, Case, End, Known, says_no_leader};
pub use court::{Counts, Court, STUCK_MAX};
pub use headers::{ETCD_BATCH, HeaderAhead, Headers};
pub use requests::draw;
pub use truth::{Announced, Happened, Truth, key};
