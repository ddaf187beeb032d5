//! Measures how long puts in one region are interrupted. A few clients put its keys, one put after the other. The longest time without an
//! acknowledged put is what a change of the region costs the clients that write there.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context, ensure};
use braid_proto::etcd::etcdserverpb::PutRequest;
use bytes::Bytes;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use crate::client::EndpointAddress;

/// Number of clients: enough that a single slow put does not count as an interruption.
const CLIENTS: usize = 4;
/// Pause after a failed put.
const PAUSE: Duration = Duration::from_millis(5);
/// How long to wait for the answer to a put.
const ATTEMPT: Duration = Duration::from_secs(20);
/// How long the first put may take to be acknowledged.
const FIRST: Duration = Duration::from_secs(30);

/// Puts that continue until this is dropped.
#[derive(Debug)]
pub struct PutProbe {
    acks: Arc<Mutex<Vec<Instant>>>,
    _clients: JoinSet<()>,
}

impl PutProbe {
    /// Puts these keys in turn. Returns when the first put was acknowledged.
    pub async fn start(endpoint: &EndpointAddress, keys: Vec<Bytes>, value: Bytes) -> anyhow::Result<Self> {
        ensure!(!keys.is_empty(), "there must be a key to put");
        let kv = endpoint.connect().await?;
        let acks = Arc::new(Mutex::new(Vec::new()));
        let mut clients = JoinSet::new();
        for number in 0..CLIENTS {
            let (mut kv, keys, value, acks) = (kv.clone(), keys.clone(), value.clone(), Arc::clone(&acks));
            clients.spawn(async move {
                for key in keys.iter().cycle().skip(number) {
                    let request = PutRequest { key: key.clone(), value: value.clone(), ..PutRequest::default() };
                    match timeout(ATTEMPT, kv.put(request)).await {
                        Ok(Ok(_)) => acks.lock().unwrap_or_else(PoisonError::into_inner).push(Instant::now()),
                        Ok(Err(_)) | Err(_) => sleep(PAUSE).await,
                    }
                }
            });
        }
        let mut probe = Self { acks, _clients: clients };
        let begin = Instant::now();
        probe.acked_after(begin).await.context("puts in the region")?;
        Ok(probe)
    }

    /// Waits for a put that was acknowledged after a moment.
    pub async fn acked_after(&mut self, moment: Instant) -> anyhow::Result<()> {
        let deadline = Instant::now() + FIRST;
        while self.acks().last().is_none_or(|last| *last <= moment) {
            ensure!(Instant::now() < deadline, "no put was acknowledged within {FIRST:?}");
            sleep(PAUSE).await;
        }
        Ok(())
    }

    /// The longest time without an acknowledged put between two moments.
    pub fn longest_gap(&self, from: Instant, to: Instant) -> Duration {
        longest_gap(&self.acks(), from, to)
    }

    fn acks(&self) -> Vec<Instant> {
        self.acks.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

fn longest_gap(acks: &[Instant], from: Instant, to: Instant) -> Duration {
    let inside = acks.iter().copied().filter(|ack| (from..to).contains(ack));
    let (longest, last) = inside.fold((Duration::ZERO, from), |(longest, last), ack| (longest.max(ack - last), ack));
    longest.max(to.saturating_duration_since(last))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_longest_gap_counts_to_both_ends() {
        let begin = Instant::now();
        let at = |millis: u64| begin + Duration::from_millis(millis);
        let acks = [at(5), at(10), at(40), at(50)];
        let gap = |from, to| longest_gap(&acks, at(from), at(to)).as_millis();
        assert_eq!(gap(0, 60), 30);
        assert_eq!(gap(0, 12), 5);
        assert_eq!(gap(41, 100), 50);
        assert_eq!(gap(11, 39), 28);
    }
}
