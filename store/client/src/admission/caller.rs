//! What the client port and the way to the regions tell each other about the current call. The port lends a [`Caller`] to the thread while it
//! polls the call, like its [trace](crate::trace). Everything else, such as keep-alives, the steps of transactions that hold locks, and what
//! processes ask each other, has none, and is never queued or refused for load.

use std::cell::RefCell;

use super::Flow;
use crate::trace::lend;

thread_local! {
    static CURRENT: RefCell<Option<Caller>> = const { RefCell::new(None) };
}

/// A client's call that was admitted.
#[derive(Clone, Copy, Debug)]
pub struct Caller {
    /// `None` once it has asked a region.
    flow: Option<Flow>,
    is_stalled: bool,
}

impl Caller {
    /// A new call of `flow`.
    pub fn new(flow: Flow) -> Self {
        Self { flow: Some(flow), is_stalled: false }
    }

    /// Whether it has had to wait for a leader. That is no load, so it should make room for other calls.
    pub fn is_stalled(self) -> bool {
        self.is_stalled
    }
}

/// Runs a part of a call.
pub fn enter<T>(caller: &mut Option<Caller>, work: impl FnOnce() -> T) -> T {
    lend(&CURRENT, caller, work)
}

/// The current call is made by `user`. Call this once.
pub fn note_user(user: &str) {
    with(|caller| caller.flow = caller.flow.map(|flow| flow.of_user(user)));
}

/// The flow of the current call, if this is its first request to a region. Later ones are not queued again, or the work before them would
/// be wasted.
pub(crate) fn take_flow() -> Option<Flow> {
    with(|caller| caller.flow.take()).flatten()
}

/// The current call waits for a leader.
pub(crate) fn stall() {
    with(|caller| caller.is_stalled = true);
}

fn with<T>(change: impl FnOnce(&mut Caller) -> T) -> Option<T> {
    CURRENT.with_borrow_mut(|caller| caller.as_mut().map(change))
}
