//! Measures how long regions take no put.
//!
//! There is one probe for each endpoint and region. It starts a put at a fixed interval, without waiting for earlier ones. So the time
//! between two acknowledgements shows when the cluster could serve, not when a client gave up a request that was stuck.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use braid_proto::etcd::etcdserverpb::PutRequest;
use bytes::Bytes;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval, timeout};

use super::HEAL;
use crate::client::{EndpointAddress, KvConnection};

/// Time between two puts of a probe, and so the least that can be measured.
pub const INTERVAL: Duration = Duration::from_millis(100);
/// The most puts that a probe has in flight. Each has its own key, so that none waits for another.
const IN_FLIGHT_MAX: u32 = 100;

/// All probes. They write until this is dropped.
#[derive(Debug)]
pub struct AvailabilityProbes {
    records: Arc<watch::Sender<Vec<ProbeRecord>>>,
    _writing: JoinSet<()>,
}

/// What one probe has seen.
#[derive(Debug)]
struct ProbeRecord {
    endpoint: usize,
    /// When the newest put that succeeded was started.
    sent_at: Option<Instant>,
    /// The last acknowledgement, or the last reset if that is later.
    acked_at: Instant,
    /// The longest time between two of those.
    longest: Duration,
}

impl AvailabilityProbes {
    /// Writes below each prefix through each endpoint.
    pub fn start(endpoints: &[EndpointAddress], prefixes: &[Bytes]) -> Self {
        let (records, mut writing) = (Arc::new(watch::Sender::new(Vec::new())), JoinSet::new());
        for (endpoint, address) in endpoints.iter().enumerate() {
            for prefix in prefixes {
                let number = records.borrow().len();
                records.send_modify(|records| records.push(ProbeRecord::new(endpoint, Instant::now())));
                writing.spawn(probe(address.connect_lazy(), prefix.clone(), number, Arc::clone(&records)));
            }
        }
        Self { records, _writing: writing }
    }

    /// Starts a new measurement.
    pub fn reset(&self) {
        let now = Instant::now();
        self.records
            .send_modify(|all| all.iter_mut().for_each(|record| *record = ProbeRecord::new(record.endpoint, now)));
    }

    /// Waits until every region takes a new put through every endpoint but the `broken` ones.
    pub async fn all_served(&self, broken: &[usize]) -> anyhow::Result<()> {
        let (now, mut records) = (Instant::now(), self.records.subscribe());
        let is_served = |record: &ProbeRecord| broken.contains(&record.endpoint) || record.sent_at > Some(now);
        let served = timeout(HEAL, records.wait_for(|records| records.iter().all(is_served))).await;
        served.map(drop).with_context(|| format!("some keys have taken no put for {HEAL:?}"))
    }

    /// The longest time without a put since the reset, of any region through any endpoint but the `broken` ones. None if all are broken.
    pub fn longest(&self, broken: &[usize]) -> Option<Duration> {
        longest(&self.records.borrow(), broken, Instant::now())
    }
}

impl ProbeRecord {
    fn new(endpoint: usize, now: Instant) -> Self {
        Self { endpoint, sent_at: None, acked_at: now, longest: Duration::ZERO }
    }

    fn on_ack(&mut self, sent_at: Instant, now: Instant) {
        self.longest = self.longest.max(now - self.acked_at);
        (self.sent_at, self.acked_at) = (self.sent_at.max(Some(sent_at)), now);
    }
}

fn longest(records: &[ProbeRecord], broken: &[usize], now: Instant) -> Option<Duration> {
    let healthy = records.iter().filter(|record| !broken.contains(&record.endpoint));
    healthy.map(|record| record.longest.max(now - record.acked_at)).max()
}

async fn probe(kv: KvConnection, prefix: Bytes, number: usize, records: Arc<watch::Sender<Vec<ProbeRecord>>>) {
    let (mut ticks, mut puts) = (interval(INTERVAL), JoinSet::new());
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    for slot in (0..IN_FLIGHT_MAX).cycle() {
        ticks.tick().await;
        while puts.try_join_next().is_some() {}
        let key = [&prefix[..], format!("probe/{number}/{slot}").as_bytes()].concat().into();
        let (mut kv, records, sent_at) = (kv.clone(), Arc::clone(&records), Instant::now());
        puts.spawn(async move {
            let put = kv.put(PutRequest { key, ..PutRequest::default() });
            if let Ok(Ok(_)) = timeout(INTERVAL * IN_FLIGHT_MAX, put).await {
                records.send_modify(|records| records[number].on_ack(sent_at, Instant::now()));
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_worst_region_at_a_healthy_endpoint_counts_also_while_it_still_waits() {
        let begin = Instant::now();
        let at = |seconds| begin + Duration::from_secs(seconds);
        let mut records = [0, 0, 1].map(|endpoint| ProbeRecord::new(endpoint, begin));
        (1..=6).for_each(|second| records[0].on_ack(at(second), at(second)));
        [1, 4, 5].into_iter().for_each(|second| records[1].on_ack(at(0), at(second)));
        let seconds = |broken: &[usize], now| longest(&records, broken, at(now)).map(|time| time.as_secs());
        assert_eq!([seconds(&[1], 6), seconds(&[1], 9), seconds(&[], 6)], [Some(3), Some(4), Some(6)]);
        assert_eq!(seconds(&[0, 1], 6), None);
    }
}
