//! A client of a cluster whose servers are a round trip of one second apart. Every server must serve every kind of request.

use std::time::Duration;

use braid_proto::etcd::etcdserverpb::LeaseGrantRequest;
use braid_proto::etcd::etcdserverpb::lease_client::LeaseClient;
use tokio::time::{Instant, sleep, timeout};
use tonic::{Request, Status};

use super::channel::SimChannel;
use super::fault_scenarios::{KEY, ScenarioResult};
use super::hidden_pauses::{events_until, get, keep_alive, put, watch};
use super::{PAUSE, SimClients};
use crate::net::ComputerId;

/// The cluster has elected its first leaders, and made its connections, within this time.
const BOOTSTRAPPED: Duration = Duration::from_secs(100);
/// No request takes more round trips than fit into this time.
const ANSWERED: Duration = Duration::from_secs(10);

impl SimClients {
    pub(super) async fn serve_at_long_distance(&self, servers: [ComputerId; 3]) -> ScenarioResult {
        let begun = Instant::now();
        for server in servers {
            while let Err(why) = in_time("a first put", server, put(self.connect_at(server), KEY)).await {
                if begun.elapsed() > BOOTSTRAPPED {
                    return Err(format!("for {BOOTSTRAPPED:?}, {why}"));
                }
                sleep(PAUSE).await;
            }
        }
        *self.begun.borrow_mut() = true;
        for server in servers {
            let channel = self.connect_at(server);
            let mut events = in_time("a watch", server, watch(channel.clone(), Request::new(KEY))).await?;
            let written = in_time("a put", server, put(channel.clone(), KEY)).await?;
            let event = async { events_until(&mut events, written).await.ok_or_else(|| Status::cancelled("it ends")) };
            in_time("an event", server, event).await?;
            let read = in_time("a get", server, get(channel.clone())).await?;
            if read != written {
                self.violated("stale read", format!("n{server} returns @{read} after @{written}"));
            }
            let lease = in_time("a grant", server, grant(channel.clone())).await?;
            if in_time("a keep-alive", server, keep_alive(channel, Request::new(lease))).await? <= 0 {
                return Err(format!("n{server} does not renew a new lease"));
            }
        }
        Ok(())
    }
}

/// Returns the id of a lease that outlasts the run.
async fn grant(channel: SimChannel) -> Result<i64, Status> {
    Ok(LeaseClient::new(channel).lease_grant(LeaseGrantRequest { ttl: 600, id: 0 }).await?.into_inner().id)
}

async fn in_time<T>(
    what: &str,
    server: ComputerId,
    call: impl Future<Output = Result<T, Status>>,
) -> ScenarioResult<T> {
    let begun = Instant::now();
    let answer = timeout(ANSWERED, call).await.unwrap_or_else(|_| Err(Status::deadline_exceeded("no answer in time")));
    tracing::info!(what, server, took = ?begun.elapsed(), "a request has crossed a long distance");
    answer.map_err(|status| format!("{what} at n{server} fails: {}", status.message()))
}
