//! The gRPC service for proxies in other processes.

use std::sync::Arc;

use braid_proto::id::{ClusterId, StoreId};
use braid_proto::pb::region_watch_server::RegionWatch;
use braid_proto::pb::{WatchFeed, WatchOrder};
use futures::stream::{BoxStream, Stream};
use tokio::sync::mpsc;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Response, Status, Streaming};

use super::{FeedHandle, WatchPublisher};
use crate::request_scope::check_addressee;

/// After so many orders, their answers are sent and other tasks run. Reading from HTTP/2 never yields while there is a backlog.
const ORDERS_PER_TURN: u64 = 256;

pub struct RegionWatchService {
    cluster_id: ClusterId,
    store_id: StoreId,
    publisher: Arc<WatchPublisher>,
}

impl RegionWatchService {
    pub fn new(cluster_id: ClusterId, store_id: StoreId, publisher: Arc<WatchPublisher>) -> Self {
        Self { cluster_id, store_id, publisher }
    }
}

#[tonic::async_trait]
impl RegionWatch for RegionWatchService {
    type FollowStream = BoxStream<'static, Result<WatchFeed, Status>>;

    async fn follow(
        &self,
        request: tonic::Request<Streaming<WatchOrder>>,
    ) -> Result<Response<Self::FollowStream>, Status> {
        let mut orders = request.into_inner();
        let Some(first) = orders.message().await? else {
            return Err(Status::invalid_argument("the stream ended before the first command"));
        };
        check_addressee((self.cluster_id, self.store_id), (first.cluster_id, first.to_store))?;
        let handle = self.publisher.connect();
        let (sender, receiver) = mpsc::channel(2);
        tokio::spawn(serve_stream(handle, first, orders, sender));
        Ok(Response::new(Box::pin(ReceiverStream::new(receiver))))
    }
}

/// Carries out the orders of one proxy until it disconnects.
async fn serve_stream(
    handle: FeedHandle,
    first: WatchOrder,
    mut orders: impl Stream<Item = Result<WatchOrder, Status>> + Unpin,
    tell: mpsc::Sender<Result<WatchFeed, Status>>,
) {
    let obey = async {
        // The first one may only name the cluster and the store.
        let mut next = match first.order {
            Some(_) => Some(first),
            None => orders.next().await.and_then(Result::ok),
        };
        let mut count = 0_u64;
        while let Some(order) = next {
            if let Err(bad) = handle.handle_request(order) {
                _ = tell.send(Err(Status::invalid_argument(bad.to_string()))).await;
                return;
            }
            count += 1;
            if count.is_multiple_of(ORDERS_PER_TURN) {
                tokio::task::yield_now().await;
            }
            next = match orders.next().await {
                Some(Ok(order)) => Some(order),
                Some(Err(_)) | None => None,
            };
        }
    };
    let speak = async {
        while let Some(news) = handle.next().await {
            if tell.send(Ok(news)).await.is_err() {
                return;
            }
        }
    };
    tokio::select! {
        biased;
        () = tell.closed() => {}
        () = obey => {}
        () = speak => {}
    }
}

#[cfg(test)]
mod tests {
    use braid_proto::pb::{Follow, watch_order};

    use super::*;
    use crate::tests::TestStore;

    #[tokio::test]
    async fn backlog_of_orders_does_not_hold_back_their_answers() {
        let store = TestStore::open(1);
        // There is no such region, so each is answered at once.
        let follow = |id| watch_order::Order::Follow(Follow { id, region_id: 99, ..Follow::default() });
        let orders =
            (0..100 * ORDERS_PER_TURN).map(move |id| WatchOrder { order: Some(follow(id)), ..Default::default() });
        let orders = futures::stream::iter(orders.map(Ok)).chain(futures::stream::pending());
        let (sender, mut receiver) = mpsc::channel(2);
        let handle = store.context.hooks.publisher.connect();
        let serving = tokio::spawn(serve_stream(handle, WatchOrder::default(), orders, sender));
        let first = receiver.recv().await.expect("an answer").expect("no error");
        assert_eq!(first.news.len() as u64, ORDERS_PER_TURN);
        drop(receiver);
        serving.await.expect("it ends with the stream");
        store.close().await;
    }
}
