//! Keeps an API server's cache of one resource up to date, over connections of its own.
//!
//! 1. It lists the resource in pages at one revision. If a compaction overtakes the list, it begins again.
//! 2. It watches from there, with `prev_kv` and progress reports.
//! 3. If the stream breaks, it continues at the next endpoint, after the last event or report.
//! 4. If the server cancels the watch, or an event lacks its `prev_kv`, it lists again, as API servers do.

use std::ops::ControlFlow;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Context, ensure};
use braid_judges::watches::HeaderAhead;
use braid_proto::etcd::etcdserverpb::{RangeRequest, RangeResponse, WatchCreateRequest};
use braid_proto::etcd::mvccpb::KeyValue;
use bytes::Bytes;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout};
use tonic::Status;

use super::cache::Cache;
use super::context::ControlPlaneContext;
use super::ledger::{ObjectState, ObjectStates};
use super::locked;
use super::objects::{Resource, number_of};
use super::retry::{ATTEMPT_TIMEOUT, ApiCallAttempts, within};
use super::stats::ApiRequestKind;
use crate::client::{AuthChannel, EndpointAddress, WriteFailure, header_revision, prefix_end, range, unlimited};
use crate::watch::stream::{Cancelled, RawWatchStream, WatchedKeys};
use crate::watch::wire::{RawWatchEvent, WatchMessage};

/// Keys of a page, as in API servers' caches.
const PAGE: i64 = 10_000;

/// The reflector.
pub struct Reflector {
    context: Arc<ControlPlaneContext>,
    resource: Resource,
    cache: Arc<Mutex<Cache>>,
    channels: Vec<AuthChannel>,
    attempts: ApiCallAttempts,
    /// When the last list ended. Events that were written before are late only from then on.
    listed: Duration,
}

impl Reflector {
    /// For an empty cache. It begins at the endpoint `home`.
    pub fn new(context: Arc<ControlPlaneContext>, resource: Resource, cache: Arc<Mutex<Cache>>, home: usize) -> Self {
        let channels: Vec<_> = context.endpoints.iter().map(EndpointAddress::channel_lazy).collect();
        let attempts = ApiCallAttempts::new(home, channels.len());
        Self { context, resource, cache, channels, attempts, listed: Duration::ZERO }
    }

    /// Runs until it finds a violation. `filled` is told when the first list is complete.
    pub async fn run(mut self, filled: oneshot::Sender<()>) {
        if let Err(error) = self.list_and_watch(filled).await {
            self.context.report_violation(&error.context(format!("an API server's cache of {}", self.resource.name())));
        }
    }

    async fn list_and_watch(&mut self, filled: oneshot::Sender<()>) -> anyhow::Result<()> {
        self.fill().await?;
        // The start may have been given up.
        let _ = filled.send(());
        loop {
            let why = self.watch().await?;
            self.context.records.add_relist(why);
            *locked(&self.cache) = Cache::default();
            self.attempts.on_failure().await;
            self.fill().await?;
        }
    }

    async fn fill(&mut self) -> anyhow::Result<()> {
        let begin = Instant::now();
        let cache = loop {
            match self.list().await? {
                Some(cache) => break cache,
                None => self.attempts.on_failure().await,
            }
        };
        *locked(&self.cache) = cache;
        self.context.records.add(ApiRequestKind::List, begin.elapsed());
        self.listed = self.context.begin.elapsed();
        Ok(())
    }

    /// Reads all objects at one revision; none if a page is rejected.
    async fn list(&mut self) -> anyhow::Result<Option<Cache>> {
        let prefix = Bytes::from_static(self.resource.prefix().as_bytes());
        let mut request = RangeRequest { limit: PAGE, ..range(prefix.clone(), prefix_end(&prefix)) };
        let (acknowledged, mut stamps, mut left) = (self.context.ledger.revision(), ObjectStates::default(), 0);
        loop {
            let Some(page) = self.page(&request).await else { return Ok(None) };
            if request.revision == 0 {
                (request.revision, left) = (header_revision(&page), page.count);
            }
            let revision = request.revision;
            ensure!(revision >= acknowledged, "WRONG: a list is at revision {revision}, after a put at {acknowledged}");
            ensure!(page.kvs.is_sorted_by(|a, b| a.key < b.key), "WRONG: the keys of a page are not in order");
            for kv in &page.kvs {
                self.add(&mut stamps, kv, revision).with_context(|| kv.key.escape_ascii().to_string())?;
            }
            left -= page.kvs.len() as i64;
            let Some(last) = page.kvs.last().filter(|_| page.more) else {
                ensure!(left == 0, "WRONG: a list differs from its count by {left} keys");
                return Ok(Some(Cache::new(stamps, revision)));
            };
            request.key = [&last.key[..], b"\0"].concat().into();
        }
    }

    fn add(&self, stamps: &mut ObjectStates, kv: &KeyValue, revision: i64) -> anyhow::Result<()> {
        let (number, _) = self.identify(&kv.key, &kv.value)?;
        ensure!(kv.mod_revision <= revision, "WRONG: a list at revision {revision} has a put at {}", kv.mod_revision);
        stamps.set(number, ObjectState::new(kv.mod_revision, u32::try_from(kv.version)?));
        Ok(())
    }

    /// Asks for a page until it arrives; none if it is rejected, as after a compaction.
    async fn page(&mut self, request: &RangeRequest) -> Option<RangeResponse> {
        let begin = Instant::now();
        loop {
            let mut kv = unlimited(self.channels[self.attempts.endpoint()].clone());
            let status = match within(kv.range(request.clone())).await {
                Ok(page) => {
                    self.context.records.add(ApiRequestKind::ListPage, begin.elapsed());
                    self.attempts.on_success();
                    return Some(page.into_inner());
                }
                Err(status) => status,
            };
            self.context.records.add_failure(ApiRequestKind::ListPage, &status);
            if WriteFailure::of(&status) == WriteFailure::Refused {
                return None;
            }
            self.attempts.on_failure().await;
        }
    }

    /// Watches until a new list is needed, and returns why.
    async fn watch(&mut self) -> anyhow::Result<String> {
        loop {
            let broken = match self.open().await {
                Ok(stream) => match self.follow(stream).await? {
                    Some(error) => error,
                    None => return Ok("an event without prev_kv".to_owned()),
                },
                Err(error) => error,
            };
            if let Some(Cancelled(response)) = broken.downcast_ref() {
                let compacted = response.compact_revision > 0;
                return Ok(if compacted {
                    "compacted".to_owned()
                } else {
                    format!("cancelled: {}", response.cancel_reason)
                });
            }
            self.attempts.on_failure().await;
        }
    }

    async fn open(&self) -> anyhow::Result<RawWatchStream> {
        let key = Bytes::from_static(self.resource.prefix().as_bytes());
        let target = WatchedKeys { end: prefix_end(&key), key, start_revision: locked(&self.cache).revision + 1 };
        let as_api_servers_do =
            |create: WatchCreateRequest| WatchCreateRequest { prev_kv: true, progress_notify: true, ..create };
        let channel = self.channels[self.attempts.endpoint()].clone();
        timeout(ATTEMPT_TIMEOUT, RawWatchStream::open_as(channel, vec![target], as_api_servers_do)).await?
    }

    /// Receives events until the watch ends, and returns its error; none if an event lacks its `prev_kv`.
    async fn follow(&mut self, mut stream: RawWatchStream) -> anyhow::Result<Option<anyhow::Error>> {
        loop {
            match stream.next().await {
                Ok((_, message)) if self.take(&message)?.is_break() => return Ok(None),
                Ok(_) => self.attempts.on_success(),
                Err(error) if error.is::<HeaderAhead>() => return Err(error.context("WRONG")),
                Err(error) => {
                    if !error.is::<Cancelled>() {
                        self.context.records.add_resumed_watch();
                    }
                    return Ok(Some(error));
                }
            }
        }
    }

    /// Takes a response. Breaks at an event that lacks its `prev_kv`.
    fn take(&self, message: &WatchMessage) -> anyhow::Result<ControlFlow<()>> {
        let (now, mut cache, mut events) =
            (self.context.begin.elapsed(), locked(&self.cache), message.events().peekable());
        if events.peek().is_none() {
            cache.on_progress(message.head().map_err(Status::from)?.revision);
        }
        for event in events {
            let event = event.map_err(Status::from)?;
            self.take_event(&mut cache, &event, now).with_context(|| event.key.escape_ascii().to_string())?;
            if event.previous.is_none() && event.version != 1 {
                return Ok(ControlFlow::Break(()));
            }
        }
        Ok(ControlFlow::Continue(()))
    }

    fn take_event(&self, cache: &mut Cache, event: &RawWatchEvent<'_>, now: Duration) -> anyhow::Result<()> {
        // A delete has no value, so nothing tells how late it is.
        if event.version == 0 {
            let number = number_of(self.resource, event.key).context("WRONG: nobody has written this key")?;
            return cache.on_event(number, event);
        }
        let (number, written) = self.identify(event.key, event.value)?;
        self.context.records.add_event(now.saturating_sub(written.max(self.listed)));
        cache.on_event(number, event)
    }

    /// The number of an object, and when its value was written.
    fn identify(&self, key: &[u8], value: &[u8]) -> anyhow::Result<(u64, Duration)> {
        let number = number_of(self.resource, key).context("WRONG: nobody has written this key")?;
        let written = self.context.objects.values.written(self.resource, number, value);
        Ok((number, written.context("WRONG: nobody has written this value")?))
    }
}
