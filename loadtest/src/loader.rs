//! Fills a cluster with numbered entries. Each client has one request in flight, and retries it until it is acknowledged.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::Context;
use braid_proto::etcd::etcdserverpb::PutRequest;
use bytes::Bytes;
use indicatif::ProgressBar;
use serde::Serialize;
use tokio::task::JoinSet;

use crate::client::EndpointAddress;
use crate::histogram::{Latencies, LatencySummary};
use crate::session::{Puts, RetrySession, SessionPool, SessionRetryPolicy};

/// How to load.
#[derive(Debug, Clone)]
pub struct Loader {
    /// Endpoints, used in turn.
    pub endpoints: Vec<EndpointAddress>,
    /// Puts in flight.
    pub clients: usize,
    /// TCP connections that the clients share.
    pub connections: usize,
    /// Timeouts of a put.
    pub policy: SessionRetryPolicy,
}

/// The results.
#[derive(Debug, Clone, Serialize)]
pub struct LoaderReport {
    /// Acknowledged puts.
    pub puts: u64,
    /// How many attempts were retries.
    pub retries: u64,
    /// Bytes of all keys and values.
    pub bytes: u64,
    /// Highest revision that was acknowledged.
    pub revision: i64,
    /// Wall time.
    pub seconds: f64,
    /// Acknowledged puts per second.
    pub puts_per_second: f64,
    /// Time from the first attempt of a put to its acknowledgement.
    pub latency: LatencySummary,
}

/// One client's share of the outcome.
#[derive(Default)]
struct LoaderStats {
    puts: u64,
    retries: u64,
    bytes: u64,
    revision: i64,
    latencies: Latencies,
}

impl Loader {
    /// With a connection for every 32 clients, and at least two for each endpoint.
    pub fn spread(endpoints: &[EndpointAddress], clients: usize) -> Self {
        let connections = clients.div_ceil(32).max(2 * endpoints.len());
        Self { endpoints: endpoints.to_vec(), clients, connections, policy: SessionRetryPolicy::default() }
    }

    /// Puts the entries 0 to `count` - 1 from `entry`. Fails at the first put that does not succeed; entries that were loaded before
    /// remain.
    pub async fn load<F>(&self, count: u64, entry: F, bar: &ProgressBar) -> anyhow::Result<LoaderReport>
    where
        F: Fn(u64) -> (Bytes, Bytes) + Send + Sync + 'static,
    {
        self.load_by(1, count, entry, bar).await
    }

    /// The same, with `at_once` puts in each request.
    pub async fn load_by<F>(
        &self,
        at_once: u64,
        count: u64,
        entry: F,
        bar: &ProgressBar,
    ) -> anyhow::Result<LoaderReport>
    where
        F: Fn(u64) -> (Bytes, Bytes) + Send + Sync + 'static,
    {
        let pool = SessionPool::new(&self.endpoints, self.connections, self.policy);
        let source = Arc::new(LoaderSource { next: AtomicU64::new(0), at_once, count, entry, bar: bar.clone() });
        let start = Instant::now();
        let mut clients = JoinSet::new();
        for number in 0..self.clients {
            clients.spawn(client(pool.session(number), Arc::clone(&source)));
        }
        let mut sum = LoaderStats::default();
        while let Some(tally) = clients.join_next().await {
            sum.add(&tally.context("a client panicked")??);
        }
        Ok(sum.finish(start.elapsed()))
    }
}

/// The source of the clients' entries.
struct LoaderSource<F> {
    next: AtomicU64,
    at_once: u64,
    count: u64,
    entry: F,
    bar: ProgressBar,
}

async fn client<F>(mut session: RetrySession, source: Arc<LoaderSource<F>>) -> anyhow::Result<LoaderStats>
where
    F: Fn(u64) -> (Bytes, Bytes) + Send + Sync,
{
    let mut tally = LoaderStats::default();
    loop {
        let index = source.next.fetch_add(source.at_once, Ordering::Relaxed);
        if index >= source.count {
            tally.retries = session.retries();
            return Ok(tally);
        }
        let entries = (index..source.count.min(index + source.at_once)).map(&source.entry);
        let mut puts: Vec<_> = entries.map(|(key, value)| PutRequest { key, value, ..PutRequest::default() }).collect();
        tally.bytes += puts.iter().map(|put| (put.key.len() + put.value.len()) as u64).sum::<u64>();
        let (start, count) = (Instant::now(), puts.len() as u64);
        let header = match count {
            1 => session.call(puts.remove(0)).await?.header,
            _ => session.call(Puts(puts)).await?.header,
        };
        tally.latencies.record(start.elapsed());
        tally.puts += count;
        tally.revision = tally.revision.max(header.map_or(0, |header| header.revision));
        source.bar.inc(count);
    }
}

impl LoaderStats {
    fn add(&mut self, other: &Self) {
        self.puts += other.puts;
        self.retries += other.retries;
        self.bytes += other.bytes;
        self.revision = self.revision.max(other.revision);
        self.latencies.merge(&other.latencies);
    }

    fn finish(self, elapsed: Duration) -> LoaderReport {
        let seconds = elapsed.as_secs_f64();
        LoaderReport {
            puts: self.puts,
            retries: self.retries,
            bytes: self.bytes,
            revision: self.revision,
            seconds,
            puts_per_second: self.puts as f64 / seconds,
            latency: self.latencies.summary(),
        }
    }
}
