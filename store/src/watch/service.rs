//! The gRPC service for proxies in other processes.

use std::sync::Arc;

use braid_proto::id::{ClusterId, StoreId};
use braid_proto::pb::region_watch_server::RegionWatch;
use braid_proto::pb::{WatchFeed, WatchOrder};
use futures::stream::BoxStream;
use tokio::sync::mpsc;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Response, Status, Streaming};

use super::{FeedHandle, WatchPublisher};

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
        if first.cluster_id != self.cluster_id.0 || first.to_store != self.store_id.0 {
            return Err(Status::failed_precondition(format!(
                "this is store {} of cluster {}, not store {} of cluster {}",
                self.store_id,
                self.cluster_id,
                StoreId(first.to_store),
                ClusterId(first.cluster_id)
            )));
        }
        let following = self.publisher.connect();
        let (sender, receiver) = mpsc::channel(2);
        tokio::spawn(serve_stream(following, first, orders, sender));
        Ok(Response::new(Box::pin(ReceiverStream::new(receiver))))
    }
}

/// Carries out the orders of one proxy until it disconnects.
async fn serve_stream(
    following: FeedHandle,
    first: WatchOrder,
    mut orders: Streaming<WatchOrder>,
    tell: mpsc::Sender<Result<WatchFeed, Status>>,
) {
    let obey = async {
        // The first one may only name the cluster and the store.
        let mut next = match first.order {
            Some(_) => Some(first),
            None => orders.next().await.and_then(Result::ok),
        };
        while let Some(order) = next {
            if let Err(bad) = following.handle_request(order) {
                _ = tell.send(Err(Status::invalid_argument(bad.to_string()))).await;
                return;
            }
            next = match orders.next().await {
                Some(Ok(order)) => Some(order),
                Some(Err(_)) | None => None,
            };
        }
    };
    let speak = async {
        while let Some(news) = following.next().await {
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
