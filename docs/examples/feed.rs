//! A change feed: prints every change below a prefix, and continues after a restart without listing the keys again.
//!
//! ```sh
//! braid admin scheduler set history-cursors=cursors/     # once for the cluster
//! cargo run --example feed -- search objects/            # until Ctrl-C
//! ```
//!
//! The feed's position is the last revision that it has processed completely. A real consumer stores the position together with its
//! results; this one uses the key `feeds/NAME`. The leased key `cursors/NAME` keeps automatic compaction from passing the position.
//! Neither key may be below the watched prefix. After any error, run the feed again: it repeats at most the changes of one response.

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use etcd_client::{Client, EventType, GetOptions, PutOptions, WatchOptions};
use tokio::time::{Instant, interval_at};

#[allow(dead_code, reason = "a cursor outlives its process, so it cannot use a session's lease")]
mod session;

/// How long the feed may be down before its cursor expires.
const DOWNTIME_SECONDS_MAX: i64 = 3_600;
/// How often the lease is renewed, and the position advances without events.
const REFRESH_INTERVAL: Duration = Duration::from_secs(60);
const PAGE_KEYS: i64 = 1_000;

struct Feed {
    client: Client,
    name: String,
    prefix: String,
    /// The first key after all keys with the prefix.
    end: String,
    lease: i64,
}

#[tokio::main]
async fn main() -> Result<()> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let [name, prefix] = &args[..] else { bail!("usage: feed NAME PREFIX") };
    // The character after the slash is 0.
    let end = format!("{}0", prefix.strip_suffix('/').context("the prefix must end with a slash")?);
    let mut client = session::connect().await?;
    let lease = client.lease_grant(DOWNTIME_SECONDS_MAX, None).await?.id();
    let stored = client.get(format!("feeds/{name}"), None).await?;
    let mut feed = Feed { client, name: name.clone(), prefix: prefix.clone(), end, lease };
    let mut position = match stored.kvs().first() {
        Some(stored) => stored.value_str()?.parse()?,
        None => feed.list().await?,
    };
    loop {
        feed.follow_until_compacted(position).await?;
        position = feed.list().await?;
    }
}

impl Feed {
    /// Reads all keys at one revision, and returns that revision.
    async fn list(&mut self) -> Result<i64> {
        // The header of any linearizable read has the current revision.
        let now = self.client.get(self.prefix.as_str(), None).await?;
        let revision = now.header().context("a response has no header")?.revision();
        // A long listing needs its revision until the last page.
        self.hold(revision).await?;
        println!("reset");
        let mut from = self.prefix.clone().into_bytes();
        loop {
            let options = GetOptions::new().with_range(self.end.as_str()).with_revision(revision).with_limit(PAGE_KEYS);
            let page = self.client.get(from, Some(options)).await?;
            for kv in page.kvs() {
                println!("put {}", kv.key_str()?);
            }
            let Some(last) = page.kvs().last().filter(|_| page.more()) else { return Ok(revision) };
            from = last.key().to_vec();
            from.push(0);
            self.client.lease_keep_alive(self.lease).await?;
        }
    }

    /// Processes the changes after `position`. Returns if the history is gone, which an explicit compaction can still cause.
    async fn follow_until_compacted(&mut self, position: i64) -> Result<()> {
        self.save(position).await?;
        // All events of a revision arrive in one message, however many keys it has deleted.
        let mut watches = self.client.watch_client().max_decoding_message_size(usize::MAX);
        let options = WatchOptions::new().with_prefix().with_start_revision(position + 1);
        let mut changes = watches.watch(self.prefix.as_str(), Some(options)).await?;
        let mut refresh = interval_at(Instant::now() + REFRESH_INTERVAL, REFRESH_INTERVAL);
        loop {
            let response = tokio::select! {
                response = changes.message() => response?.context("the watch has ended")?,
                _ = refresh.tick() => {
                    self.client.lease_keep_alive(self.lease).await?;
                    changes.request_progress().await?;
                    continue;
                }
            };
            if response.canceled() {
                ensure!(response.compact_revision() > 0, "the watch was cancelled: {}", response.cancel_reason());
                return Ok(());
            }
            if response.created() {
                continue;
            }
            // A response without events reports progress.
            let mut processed = response.header().context("a response has no header")?.revision();
            for event in response.events() {
                let kv = event.kv().context("an event has no key")?;
                match event.event_type() {
                    EventType::Put => println!("put {}", kv.key_str()?),
                    EventType::Delete => println!("delete {}", kv.key_str()?),
                }
                processed = kv.mod_revision();
            }
            self.save(processed).await?;
        }
    }

    /// Stores the position, and only then releases the history before it.
    async fn save(&mut self, position: i64) -> Result<()> {
        self.client.put(format!("feeds/{}", self.name), position.to_string(), None).await?;
        self.hold(position).await
    }

    async fn hold(&mut self, revision: i64) -> Result<()> {
        let leased = PutOptions::new().with_lease(self.lease);
        self.client.put(format!("cursors/{}", self.name), revision.to_string(), Some(leased)).await?;
        Ok(())
    }
}
