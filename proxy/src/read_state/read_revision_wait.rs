//! How long a busy proxy waits for the bound of a get. Without one, the store asks the sequencer, which it may reach when the proxy cannot.

use std::time::Duration;

use braid_store_client::read_revision::ReadBound;
use braid_store_client::trace::{self, RequestPhase};
use braid_world::batch;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

const TIMEOUT: Duration = Duration::from_millis(100);
/// For how long no bound is requested after a timeout.
const PAUSE: Duration = Duration::from_secs(10);

#[derive(Default)]
pub struct ReadRevisionWait {
    timed_out: Mutex<Option<Instant>>,
}

impl ReadRevisionWait {
    /// The result of `request`, unless the sequencer is slow or a timeout would cost the get more than half of its time.
    pub async fn take<F, E>(&self, request: impl FnOnce() -> F, deadline: Instant) -> Option<ReadBound>
    where
        F: Future<Output = Result<ReadBound, E>>,
    {
        let now = batch::now();
        if deadline - now < 2 * TIMEOUT || self.timed_out.lock().is_some_and(|at| now - at < PAUSE) {
            return None;
        }
        let _wait = trace::wait(RequestPhase::Number);
        let response = timeout(TIMEOUT, request()).await;
        response.inspect_err(|_| *self.timed_out.lock() = Some(Instant::now())).ok()?.ok()
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_silent_sequencer_is_not_load_and_is_skipped_after_a_timeout_or_near_a_deadline() {
        let (bounds, start, bound) =
            (ReadRevisionWait::default(), Instant::now(), ReadBound { revision: 7, compacted: 0 });
        let (silent, responses) = (pending::<Result<ReadBound, ()>>, || ready(Ok::<_, ()>(bound)));
        let far = start + 9 * PAUSE;
        assert_eq!((bounds.take(silent, start + TIMEOUT).await, start.elapsed()), (None, Duration::ZERO));
        assert_eq!(bounds.take(responses, far).await, Some(bound));
        for waited_us in [100_000, 0] {
            let (taken, trace) = trace::traced(|| bounds.take(silent, far)).await;
            assert_eq!((taken, trace.phases.number_us, start.elapsed()), (None, waited_us, TIMEOUT));
        }
        tokio::time::advance(PAUSE).await;
        assert_eq!(bounds.take(responses, far).await, Some(bound));
    }
}
