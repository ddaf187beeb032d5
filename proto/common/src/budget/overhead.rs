//! The part of the budget that is not request data: connections, streams, watches, calls, and requests that wait.
//!
//! Each kind has a ceiling, so that no kind can starve the others. The ceilings overlap, and the budget's total bounds their sum:
//!
//! | Kind | Ceiling |
//! |---|---|
//! | Connections, streams and watches together, the *idle* kinds | Four fifths of the total |
//! | Request data | [`MemoryBudget::available`]: its limit, or what the overhead leaves if that is less |
//! | Calls | As much as is available for request data, and always a thirtieth of the total |
//! | Messages | Five eighths of that |
//!
//! Calls and messages wait for request data. Their ceilings fall as they grow, so they can never hold all the memory that they wait for.

use std::sync::atomic::Ordering;

use super::{MemoryBudget, SMALL_BYTES};

/// Request data leaves the total divided by this free, so that new calls and connections are accepted beside large requests.
const HEADROOM_SHARE: usize = 15;
/// The total divided by this is only for calls. They get it even if responses and buffers, which cannot be refused, have exceeded the total.
const CALL_RESERVE_SHARE: usize = 2 * HEADROOM_SHARE;

/// What an [`OverheadCharge`] pays for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Overhead {
    /// The buffers of a client's connection.
    Connection,
    /// A call that is mostly idle: a watch, keep-alive or observe stream, or a wait for a lock.
    Stream,
    /// One watch on a watch stream.
    Watch,
    /// Any other call in progress, without its keys and values.
    Call,
    /// The keys and values of a request that is arriving or queued.
    Message,
}

/// Overhead that is counted until this charge is dropped.
#[derive(Debug)]
pub struct OverheadCharge {
    budget: MemoryBudget,
    kind: Overhead,
    bytes: usize,
}

impl Overhead {
    pub(super) const COUNT: usize = Self::Message as usize + 1;
}

impl MemoryBudget {
    /// The bytes that are counted as `kind`.
    pub fn overhead(&self, kind: Overhead) -> usize {
        self.0.overhead[kind as usize].load(Ordering::Relaxed)
    }

    /// Everything that is counted: request data and all overhead.
    pub fn used(&self) -> usize {
        self.held() + self.idle_bytes() + self.overhead(Overhead::Call) + self.overhead(Overhead::Message)
    }

    /// How much request data may be held now. This is the [limit](Self::limit), unless the overhead leaves less.
    pub fn available(&self) -> usize {
        match &self.0.whole {
            Some(whole) => whole.available() / 2,
            None => {
                (self.total() - self.total() / HEADROOM_SHARE).saturating_sub(self.all_overhead()).min(self.limit())
            }
        }
    }

    /// The most that connections, streams and watches may take together.
    pub fn idle_bytes_max(&self) -> usize {
        self.total() / 5 * 4
    }

    /// How much more connections, streams and watches may take, once the requests in progress have ended.
    pub fn idle_room(&self) -> usize {
        self.idle_bytes_max().saturating_sub(self.idle_bytes())
    }

    /// How many more bytes of `kind` fit now.
    pub fn room(&self, kind: Overhead) -> usize {
        let below_ceiling = match kind {
            Overhead::Connection | Overhead::Stream | Overhead::Watch => self.idle_room(),
            Overhead::Call => self.available().saturating_sub(self.overhead(kind)),
            Overhead::Message => (self.available() / 8 * 5).saturating_sub(self.overhead(kind)),
        };
        let free = self.total().saturating_sub(self.all_overhead() + self.held().min(self.limit()));
        let reserved =
            (self.total() / CALL_RESERVE_SHARE).min(self.limit()).saturating_sub(self.overhead(Overhead::Call));
        match kind {
            Overhead::Call => below_ceiling.min(free).max(reserved),
            _ => below_ceiling.min(free.saturating_sub(reserved)),
        }
    }

    /// Takes `bytes` of `kind`, if there is room. A charge above [`SMALL_BYTES`] leaves an eighth of the ceiling to smaller ones. Concurrent
    /// callers can exceed the ceiling by one charge per thread.
    pub fn try_take_overhead(&self, kind: Overhead, bytes: usize) -> Option<OverheadCharge> {
        let room = self.room(kind);
        let reserved = if bytes > SMALL_BYTES { (self.overhead(kind) + room) / 8 } else { 0 };
        (bytes <= room.saturating_sub(reserved)).then(|| self.take_overhead_anyway(kind, bytes))
    }

    /// Counts `bytes` of `kind` that are already allocated, also if there is no room.
    pub fn take_overhead_anyway(&self, kind: Overhead, bytes: usize) -> OverheadCharge {
        self.0.overhead[kind as usize].fetch_add(bytes, Ordering::Relaxed);
        OverheadCharge { budget: self.clone(), kind, bytes }
    }

    fn idle_bytes(&self) -> usize {
        self.overhead(Overhead::Connection) + self.overhead(Overhead::Stream) + self.overhead(Overhead::Watch)
    }

    /// The idle kinds count only up to their ceiling. The buffers of open connections can grow beyond it, which must not stop all requests.
    fn all_overhead(&self) -> usize {
        self.idle_bytes().min(self.idle_bytes_max()) + self.overhead(Overhead::Call) + self.overhead(Overhead::Message)
    }
}

impl OverheadCharge {
    pub fn bytes(&self) -> usize {
        self.bytes
    }
}

impl Drop for OverheadCharge {
    fn drop(&mut self) {
        self.budget.0.overhead[self.kind as usize].fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;
    const STEP: usize = 8 << 10;
    /// `None` stands for request data.
    const KINDS: [Option<Overhead>; 4] =
        [None, Some(Overhead::Connection), Some(Overhead::Call), Some(Overhead::Message)];

    /// Takes all that `kind` may take.
    fn fill(budget: &MemoryBudget, kind: Option<Overhead>) -> Vec<Box<dyn Send>> {
        let take = || match kind {
            Some(kind) => budget.try_take_overhead(kind, STEP).map(|charge| Box::new(charge) as Box<dyn Send>),
            None => budget.try_take(STEP).map(|charge| Box::new(charge) as Box<dyn Send>),
        };
        std::iter::from_fn(take).collect()
    }

    #[test]
    fn each_kind_alone_stops_at_its_ceiling() {
        let budget = MemoryBudget::new(16 * MIB);
        assert_eq!(KINDS.map(|kind| fill(&budget, kind).len() * STEP), [16 * MIB, 24 * MIB, 14 * MIB, 10 * MIB]);
        assert_eq!((budget.used(), budget.total()), (0, 30 * MIB));
    }

    #[test]
    fn all_kinds_together_stay_within_the_total_in_any_order() {
        let budget = MemoryBudget::new(16 * MIB);
        for order in 0..KINDS.len().pow(4) {
            let kinds = [1, 4, 16, 64].map(|digit| KINDS[order / digit % KINDS.len()]);
            let _charges = kinds.map(|kind| fill(&budget, kind));
            assert!(budget.used() <= budget.total(), "{kinds:?} take {}", budget.used());
        }
    }

    #[test]
    fn requests_are_served_beside_idle_connections_that_have_outgrown_their_ceiling() {
        let budget = MemoryBudget::new(16 * MIB);
        let _connections = budget.take_overhead_anyway(Overhead::Connection, 2 * budget.total());
        assert_eq!(
            (budget.room(Overhead::Watch), budget.available(), budget.half().available()),
            (0, 4 * MIB, 2 * MIB)
        );
        let _waiting = [Overhead::Call, Overhead::Message].map(|kind| fill(&budget, Some(kind)));
        assert!(budget.try_take(MIB).is_some(), "waiting requests leave memory for one of them to run");
    }

    #[test]
    fn request_data_leaves_room_for_new_calls_and_connections() {
        let budget = MemoryBudget::new(16 * MIB);
        let _connections = budget.take_overhead_anyway(Overhead::Connection, 20 * MIB);
        let _data = fill(&budget, None);
        assert_eq!([Overhead::Call, Overhead::Connection].map(|kind| budget.room(kind)), [2 * MIB, MIB]);
        let _unread = budget.take_anyway(budget.total());
        assert_eq!([Overhead::Call, Overhead::Connection].map(|kind| budget.room(kind)), [MIB, 0]);
    }
}
