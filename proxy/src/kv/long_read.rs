//! Gives pages and counts as much time as their client allows, as etcd does.
//!
//! The timeout of a request is meant for waiting: for leaders, the sequencer and earlier writes. But reading can take longer than that too.
//! The first count of a region walks all its keys, and a page of a busy API server has tens of megabytes. If that were cut off, the client
//! would repeat it, and the store would never catch up.
//!
//! A store does not say whether it waits or reads. So while such a request lasts, the proxy asks its regions for a promise, which waits for
//! the same things and reads nothing. The request goes on as long as these promises come in time.
//!
//! A range without a limit keeps the usual timeout, because its response could outgrow the memory of the proxy.

use std::pin::pin;
use std::time::Duration;

use braid_proto::etcd::etcdserverpb::RangeRequest;
use braid_proto::etcd::etcdserverpb::range_request::SortTarget;
use braid_proto::key::KeyRange;
use braid_proto::pb::{FrontierRequest, region_request};
use braid_store_client::bound;
use braid_store_client::deadline::Patience;
use braid_store_client::regions::{Ask, NoAnswer};
use futures::stream::{self, StreamExt, TryStreamExt};
use tokio::time::{Instant, sleep, timeout_at};
use tonic::Status;
use tonic::metadata::MetadataMap;

use super::range::FANOUT;
use crate::shared::Shared;

/// The longest read, for clients without a deadline.
const READING_MAX: Duration = Duration::from_secs(300);
/// The pause before each question for promises is this part of a request's timeout.
const PAUSE_PARTS: u32 = 7;

/// A read that may outlast the timeout of a request.
pub struct LongRead {
    span: KeyRange,
    /// The usual timeout, which applies to waiting.
    waiting: Patience,
    /// When the read must have ended.
    deadline: Instant,
}

impl LongRead {
    /// For a Range; `None` if it keeps its usual timeout, `waiting`.
    pub fn of_range(request: &RangeRequest, metadata: &MetadataMap, waiting: Patience) -> Option<Self> {
        (request.limit > 0 || request.count_only).then(|| Self::new(request, metadata, waiting))?
    }

    /// The same for the start of a RangeStream. In key order, that is a count and a small page.
    pub fn of_stream(request: &RangeRequest, metadata: &MetadataMap, waiting: Patience) -> Option<Self> {
        match request.sort_target() {
            SortTarget::Key => Self::new(request, metadata, waiting),
            _ => Self::of_range(request, metadata, waiting),
        }
    }

    fn new(request: &RangeRequest, metadata: &MetadataMap, waiting: Patience) -> Option<Self> {
        // A serializable read does not depend on leaders, and divides its time among the replicas that it tries.
        if request.serializable || request.range_end.is_empty() {
            return None;
        }
        let (span, deadline) =
            (KeyRange::user(&request.key, &request.range_end), Patience::of(metadata, READING_MAX).deadline);
        (deadline > waiting.deadline && !span.is_empty()).then_some(Self { span, waiting, deadline })
    }

    /// The timeout for the read itself.
    pub fn patience(&self) -> Patience {
        Patience { deadline: self.deadline, ..self.waiting }
    }

    /// Waits for `read`, which has [`Self::patience`].
    ///
    /// # Errors
    /// Those of `read`; or one of its regions has not made a promise in time.
    pub async fn run<T>(&self, shared: &Shared, read: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
        let mut read = pin!(read);
        let (why, deadline) = tokio::select! {
            biased;
            answer = &mut read => return answer,
            held_up = self.until_held_up(shared) => held_up,
        };
        // A promise can fail early, and for keys outside the range. The read keeps the time that it would have had without it.
        timeout_at(deadline, read).await.unwrap_or(Err(why))
    }

    /// Returns when a promise has failed: why, and until when it was allowed to take.
    async fn until_held_up(&self, shared: &Shared) -> (Status, Instant) {
        let (timeout, mut patience) = (shared.config.request_timeout, self.waiting);
        loop {
            sleep(timeout / PAUSE_PARTS).await;
            if let Err(why) = self.promises(shared, patience).await {
                return (why, patience.deadline);
            }
            patience.deadline = Instant::now() + timeout;
        }
    }

    /// Waits until the leader of each region has applied everything up to a new bound.
    async fn promises(&self, shared: &Shared, patience: Patience) -> Result<(), Status> {
        let at_least = bound::take(&shared.numbers, patience).await?.revision;
        let op = region_request::Op::Frontier(FrontierRequest { leader: true, at_least, ..FrontierRequest::default() });
        let pieces = shared.regions.pieces(&self.span, patience).await?;
        let patience = if pieces.len() > 1 { patience.naming_lost() } else { patience };
        let op = &op;
        let promise = |(_, piece): (_, KeyRange)| async move {
            match shared.regions.ask(Ask { anchor: &piece.start, within: |_: &_| true, op }, patience).await {
                Ok(_) | Err(NoAnswer::Spread | NoAnswer::TooLarge) => Ok(()),
                Err(NoAnswer::Failed(why)) => Err(why),
            }
        };
        let promises: Vec<_> = pieces.into_iter().map(promise).collect();
        stream::iter(promises).buffer_unordered(FANOUT).try_collect().await
    }
}
