//! A client that uses leases: it puts keys with one, keeps it alive for a while, and then revokes it or lets it expire.

use std::time::Duration;

use braid_judges::{KvOpRequest, Random};
use braid_proto::etcd::etcdserverpb::lease_client::LeaseClient;
use braid_proto::etcd::etcdserverpb::{LeaseGrantRequest, LeaseKeepAliveRequest, LeaseRevokeRequest, PutRequest};
use tokio::time::{sleep, timeout};
use tonic::Status;

use super::channel::SimChannel;
use super::{PAUSE, RESPONSE_TIMEOUT, SimClients, now};
use crate::computers::ComputerExit;

/// Keys under each prefix. Only this client uses the last one.
const KEYS: u64 = 4;

impl SimClients {
    /// Uses one lease after another, until the main clients have finished.
    pub async fn lease(self, seed: u64, client: u32, prefixes: Vec<String>) -> ComputerExit {
        let mut random = Random::new(seed, 5_000);
        let mut channel = self.connect(&mut random);
        let mut puts = 0_u32;
        self.wait_first_response().await;
        while *self.busy.borrow() > 0 {
            let seconds = 1 + random.below(4);
            // Either the client or the server chooses the id.
            let id = if random.below(2) == 0 { 0 } else { (random.draw() >> 1).cast_signed() };
            let Ok(id) = self.grant(channel.clone(), id, seconds).await else {
                sleep(PAUSE).await;
                channel = self.connect(&mut random);
                continue;
            };
            for _ in 0..=random.below(4) {
                self.put(&mut channel, &mut random, client, (&prefixes, &mut puts), id).await;
            }
            // Few leases are kept for long, so that a run has more of them.
            for _ in 0..random.below(3) * random.below(3) {
                sleep(Duration::from_secs(seconds) / 3).await;
                if self.keep(channel.clone(), id).await.is_err() {
                    channel = self.connect(&mut random);
                }
                // The regions of its keys may have changed by now.
                if random.below(2) == 0 {
                    self.put(&mut channel, &mut random, client, (&prefixes, &mut puts), id).await;
                }
            }
            if random.below(2) == 0 {
                self.record.borrow_mut().on_revoke(id, now());
                let revoked = LeaseClient::new(channel.clone());
                let revoked = timeout(RESPONSE_TIMEOUT, { revoked }.lease_revoke(LeaseRevokeRequest { id })).await;
                tracing::debug!(?revoked, id, "revoked");
                if random.below(2) == 0 {
                    // A put with a revoked lease must fail.
                    self.put(&mut channel, &mut random, client, (&prefixes, &mut puts), id).await;
                }
            } else if random.below(2) == 0 {
                self.keep_too_late(channel.clone(), id, &mut random).await;
            }
        }
        *self.beside.borrow_mut() -= 1;
        Ok(())
    }

    /// Sends a keep-alive when the lease expires, or just after that.
    async fn keep_too_late(&self, channel: SimChannel, id: i64, random: &mut Random) {
        let over = self.record.borrow().history().leases.get(&id).map_or(Duration::ZERO, |term| term.over.after(now()));
        sleep(over + Duration::from_millis(random.below(20))).await;
        let kept = self.keep(channel, id).await;
        tracing::debug!(?kept, id, "kept after its time");
    }

    /// Puts a key under one of these prefixes with a lease. The number of puts makes its value unique.
    async fn put(
        &self,
        channel: &mut SimChannel,
        random: &mut Random,
        client: u32,
        (prefixes, puts): (&[String], &mut u32),
        lease: i64,
    ) {
        let prefix = &prefixes[random.below(prefixes.len() as u64) as usize];
        let key = format!("{prefix}{:02}", random.below(KEYS)).into();
        *puts += 1;
        let value = format!("{client}.{puts}.0").into();
        let put = KvOpRequest::Put(PutRequest { key, value, lease, ..PutRequest::default() });
        self.send_and_record(channel, random, client, put).await;
    }

    pub(super) async fn grant(&self, channel: SimChannel, id: i64, seconds: u64) -> Result<i64, Status> {
        let (sent, ttl) = (now(), seconds.cast_signed());
        let granted = in_time(LeaseClient::new(channel).lease_grant(LeaseGrantRequest { ttl, id })).await?;
        let ttl = Duration::from_secs(granted.ttl.unsigned_abs());
        self.record.borrow_mut().leased(granted.id, sent, now(), ttl);
        Ok(granted.id)
    }

    async fn keep(&self, channel: SimChannel, id: i64) -> Result<(), Status> {
        let sent = now();
        let request = futures::stream::once(std::future::ready(LeaseKeepAliveRequest { id }));
        let mut responses = in_time(LeaseClient::new(channel).lease_keep_alive(request)).await?;
        let response = timeout(RESPONSE_TIMEOUT, responses.message()).await.map_err(|_| late())??;
        // A TTL of zero means that the lease has ended.
        if let Some(response) = response.filter(|response| response.ttl > 0) {
            let ttl = Duration::from_secs(response.ttl.unsigned_abs());
            self.record.borrow_mut().leased(id, sent, now(), ttl);
        }
        Ok(())
    }
}

async fn in_time<T>(call: impl Future<Output = Result<tonic::Response<T>, Status>>) -> Result<T, Status> {
    timeout(RESPONSE_TIMEOUT, call).await.map_err(|_| late())?.map(tonic::Response::into_inner)
}

fn late() -> Status {
    Status::deadline_exceeded("no answer in time")
}
