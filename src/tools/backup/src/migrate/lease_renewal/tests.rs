//! Renewals at an etcd that takes its time, and that does not answer for a lease that has expired.

use std::future::pending;

use braid_proto::etcd::etcdserverpb::lease_server::{Lease, LeaseServer};
use braid_proto::etcd::etcdserverpb::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveResponse, LeaseLeasesRequest, LeaseLeasesResponse,
    LeaseRevokeRequest, LeaseRevokeResponse, LeaseTimeToLiveResponse,
};
use futures::stream::{BoxStream, StreamExt as _};
use tonic::service::Routes;
use tonic::{Request, Streaming};

use super::*;

/// Time that each renewal takes.
const SLOW: Duration = Duration::from_secs(1);
const TTL: i64 = 60;

#[derive(Clone, Copy)]
struct Etcd {
    expired: i64,
}

#[tonic::async_trait]
impl Lease for Etcd {
    type LeaseKeepAliveStream = BoxStream<'static, Result<LeaseKeepAliveResponse, Status>>;

    async fn lease_keep_alive(
        &self,
        request: Request<Streaming<LeaseKeepAliveRequest>>,
    ) -> Result<Response<Self::LeaseKeepAliveStream>, Status> {
        let expired = self.expired;
        let renewed = request.into_inner().then(move |asked| async move {
            let id = asked?.id;
            if id == expired {
                pending::<()>().await;
            }
            sleep(SLOW).await;
            Ok::<_, Status>(LeaseKeepAliveResponse { id, ttl: TTL, ..LeaseKeepAliveResponse::default() })
        });
        Ok(Response::new(renewed.boxed()))
    }

    async fn lease_time_to_live(
        &self,
        request: Request<LeaseTimeToLiveRequest>,
    ) -> Result<Response<LeaseTimeToLiveResponse>, Status> {
        let id = request.get_ref().id;
        let ttl = if id == self.expired { -1 } else { TTL };
        Ok(Response::new(LeaseTimeToLiveResponse { id, ttl, ..LeaseTimeToLiveResponse::default() }))
    }

    async fn lease_grant(&self, _: Request<LeaseGrantRequest>) -> Result<Response<LeaseGrantResponse>, Status> {
        Err(Status::unimplemented("only renewals"))
    }

    async fn lease_revoke(&self, _: Request<LeaseRevokeRequest>) -> Result<Response<LeaseRevokeResponse>, Status> {
        Err(Status::unimplemented("only renewals"))
    }

    async fn lease_leases(&self, _: Request<LeaseLeasesRequest>) -> Result<Response<LeaseLeasesResponse>, Status> {
        Err(Status::unimplemented("only renewals"))
    }
}

impl Etcd {
    fn serve(self) -> CommandClient {
        crate::tests::serve(Routes::new(LeaseServer::new(self)))
    }
}

#[tokio::test(start_paused = true)]
async fn many_leases_may_take_long_but_an_expired_one_is_found() {
    let ids = (1..=100).collect();
    let alive = Etcd { expired: 0 }.serve();
    let begun = tokio::time::Instant::now();
    assert_eq!(renew(&alive, &ids).await.expect("answers"), Some(Duration::from_secs(TTL as u64)));
    assert!(begun.elapsed() > RENEW_TIMEOUT, "each renewal has its own time limit");
    let expired = Etcd { expired: 42 }.serve();
    assert_eq!(renew(&expired, &ids).await.expect("answers"), None);
    assert_eq!(renew(&expired, &BTreeSet::new()).await.expect("nothing to do"), Some(Duration::MAX));
}
