//! Splits regions of a braid cluster at random moments of a run, without delaying the requests.

use anyhow::Context as _;
use braid_control::pb::AdminSplitRequest;
use braid_control::pb::admin_client::AdminClient;
use braid_judges::Random;
use braid_proto::key::user_key;
use bytes::Bytes;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

use crate::client::EndpointAddress;

/// How many splits may wait for the previous one. A run is much slower than a split, so this limit is never reached in practice. If it is,
/// the split is skipped and counted.
const WAITING_MAX: usize = 64;

/// When and where to split.
#[derive(Debug)]
pub struct Splitter {
    random: Random,
    keys: Vec<Bytes>,
    /// Splits that are still to be started, during the remaining `requests`.
    left: u64,
    requests: u64,
    sender: mpsc::Sender<Bytes>,
    dropped: u64,
    worker: JoinHandle<Splits>,
}

/// The results of the splits.
#[derive(Debug, Clone, Default)]
pub struct Splits {
    /// Regions that were split.
    pub done: u64,
    /// Splits that were rejected, for example because the region already starts with that key.
    pub refused: u64,
    /// Why the last one was rejected.
    pub last_refusal: String,
}

impl Splitter {
    /// `count` splits in `requests` requests, each at one of `keys`.
    pub async fn start(
        endpoint: &EndpointAddress,
        seed: u64,
        count: u64,
        requests: u64,
        keys: Vec<Bytes>,
    ) -> anyhow::Result<Self> {
        let client = AdminClient::connect(endpoint.url().to_owned()).await;
        let mut client = client.with_context(|| format!("cannot connect to {endpoint}"))?;
        let (sender, mut receiver) = mpsc::channel::<Bytes>(WAITING_MAX);
        let worker = tokio::spawn(async move {
            let mut splits = Splits::default();
            while let Some(key) = receiver.recv().await {
                let refusal =
                    match client.region_split(AdminSplitRequest { key: user_key(&key), ..Default::default() }).await {
                        Ok(answer) => answer.into_inner().failed,
                        Err(status) => status.to_string(),
                    };
                match refusal.is_empty() {
                    true => splits.done += 1,
                    false => {
                        splits.refused += 1;
                        splits.last_refusal = refusal;
                    }
                }
            }
            splits
        });
        Ok(Self { random: Random::new(seed, u64::MAX), keys, left: count, requests, sender, dropped: 0, worker })
    }

    /// Called once for each request; may start a split.
    pub fn step(&mut self) {
        let due = self.left > 0 && self.random.below(self.requests.max(1)) < self.left;
        self.requests = self.requests.saturating_sub(1);
        if due {
            self.left -= 1;
            let key = self.keys[self.random.below(self.keys.len() as u64) as usize].clone();
            self.dropped += u64::from(self.sender.try_send(key).is_err());
        }
    }

    /// Waits for the last split.
    pub async fn finish(self) -> anyhow::Result<Splits> {
        drop(self.sender);
        let mut splits = self.worker.await.context("the splitting task")?;
        splits.refused += self.dropped;
        Ok(splits)
    }
}
