//! A client that sends more puts than its region's store can serve, without waiting for answers, and a light client beside it.

use std::collections::BTreeSet;
use std::time::Duration;

use braid_judges::{KvOpRequest, Random};
use braid_proto::error;
use braid_proto::etcd::etcdserverpb::kv_client::KvClient;
use braid_proto::etcd::etcdserverpb::{PutRequest, RangeRequest};
use futures::future::{join, join_all};
use tokio::time::{Instant, sleep_until};
use tonic::Status;

use super::{SimChannel, SimClients};
use crate::SimSetup;
use crate::computers::ComputerExit;

/// How long the flood lasts. Rates and times are judged in its second half.
const LENGTH: Duration = Duration::from_secs(8);
/// Puts a second of the light client.
const LIGHT_RATE: u32 = 6;
/// The longest time of such a put.
const LIGHT_TIME_MAX: Duration = Duration::from_secs(1);

/// More load than the servers bear.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FloodSetup {
    /// Requests that a store serves each second.
    pub rate: u32,
    /// The flood has this many times as many.
    pub times: u32,
    /// The deadline of its puts.
    pub timeout: Duration,
}

/// A put that has ended.
struct EndedPut {
    key: String,
    /// When it was sent, and how long it took.
    sent: Duration,
    took: Duration,
    result: Result<(), Status>,
}

impl SimClients {
    /// Floods the first region, and judges what becomes of the puts.
    pub async fn flood(self, seed: u64, flood: FloodSetup) -> ComputerExit {
        let mut random = Random::new(seed, 25_001);
        self.retry_until_ok(&mut random, KvOpRequest::get("is anybody there")).await;
        *self.begun.borrow_mut() = true;
        let channels: Vec<_> = (0..3).map(|_| self.connect(&mut random)).collect();
        let (light, prefixes) = ([self.connect(&mut random)], SimSetup::prefixes());
        let flooding =
            offer(&channels, flood.rate * flood.times, flood.timeout, |n| format!("{}flood{n}", prefixes[0]));
        let beside = offer(&light, LIGHT_RATE, super::RESPONSE_TIMEOUT, |n| format!("{}light{n}", prefixes[n % 2]));
        let (heavy, light) = join(flooding, beside).await;

        let is_judged = |put: &&EndedPut| (LENGTH / 2..LENGTH).contains(&(put.sent + put.took));
        let served = heavy.iter().filter(is_judged).filter(|put| put.result.is_ok()).count() as u64;
        let possible = u64::from(flood.rate) * LENGTH.as_secs() / 2;
        tracing::info!(served, possible, "a flood has ended");
        if served <= possible / 2 {
            self.violated("collapse", format!("{served} puts of a flood were served, and {possible} could have been"));
        }
        for put in
            light.iter().filter(|put| put.result.is_err() || (put.sent > LENGTH / 2 && put.took > LIGHT_TIME_MAX))
        {
            let text =
                format!("a put of a light client, sent after {:?}, took {:?}: {:?}", put.sent, put.took, put.result);
            self.violated("kept waiting", text);
        }
        let is_lost =
            |status: &&Status| std::error::Error::source(status).is_some() && status.message() != "Timeout expired";
        if let Some(status) = heavy.iter().filter_map(|put| put.result.as_ref().err()).find(is_lost) {
            self.violated("connection lost", format!("a put of a flood failed with {status}"));
        }
        self.judge_rejections(&heavy, channels[0].clone()).await?;
        *self.busy.borrow_mut() = 0;
        Ok(())
    }

    /// A put that was rejected has not happened, and one that was served has.
    async fn judge_rejections(&self, puts: &[EndedPut], channel: SimChannel) -> ComputerExit {
        let all = RangeRequest { key: "a".into(), range_end: "z".into(), keys_only: true, ..RangeRequest::default() };
        let kvs = KvClient::new(channel).range(all).await?.into_inner().kvs;
        let stored: BTreeSet<&[u8]> = kvs.iter().map(|kv| &kv.key[..]).collect();
        for EndedPut { key, result, .. } in puts {
            let must_exist = match result {
                Ok(()) => true,
                Err(status) if status.message() == error::TOO_MANY_REQUESTS.message => false,
                Err(_) => continue,
            };
            if stored.contains(key.as_bytes()) != must_exist {
                self.violated("untrue words", format!("the put of {key} has ended with {result:?}, which is not true"));
            }
        }
        Ok(())
    }
}

/// Sends `rate` puts a second, over the `channels` in turn.
async fn offer(channels: &[SimChannel], rate: u32, timeout: Duration, key: impl Fn(usize) -> String) -> Vec<EndedPut> {
    let (begun, mut puts) = (Instant::now(), Vec::new());
    for (number, channel) in (0..rate * LENGTH.as_secs() as u32).zip(channels.iter().cycle()) {
        let (sent, key, mut client) =
            (Duration::from_secs(1) * number / rate, key(number as usize), KvClient::new(channel.clone()));
        sleep_until(begun + sent).await;
        let mut request = tonic::Request::new(PutRequest { key: key.clone().into(), ..PutRequest::default() });
        request.set_timeout(timeout);
        puts.push(tokio::spawn(async move {
            let result = client.put(request).await.map(drop);
            EndedPut { key, sent, took: begun.elapsed().saturating_sub(sent), result }
        }));
    }
    join_all(puts).await.into_iter().map(|put| put.expect("a put does not panic")).collect()
}
