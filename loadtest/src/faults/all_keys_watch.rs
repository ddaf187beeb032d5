//! A watch on all keys that survives all faults of the servers.
//!
//! It follows one stream. When that breaks, or is silent for a while, it opens another one at the next endpoint, after the last revision
//! that it saw, like a client that must not miss anything. What it saw is judged by `braid_judges::watches::all_keys`.

use std::time::Duration;

use anyhow::{Context, bail};
use braid_judges::watches::all_keys::{ObservedEvent, ObservedEvents};
use braid_proto::etcd::etcdserverpb::{RangeRequest, WatchResponse};
use braid_proto::etcd::mvccpb::event::EventType;
use bytes::Bytes;
use prost::Message;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use crate::client::{EndpointAddress, header_revision};
use crate::session::{SessionPool, SessionRetryPolicy};
use crate::watch::stream::{RawWatchStream, WatchedKeys};

/// A stream that is silent for this long is closed, because something changes all the time.
const SILENCE: Duration = Duration::from_secs(3);
/// Pause before the next stream.
const PAUSE: Duration = Duration::from_millis(50);
/// How long the last events may take to arrive.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(60);

/// Follows all keys. Ends when it is dropped.
#[derive(Debug)]
pub struct AllKeysWatch {
    /// The revision that must be reached; none during the run.
    until: watch::Sender<Option<i64>>,
    task: JoinHandle<anyhow::Result<ObservedEvents>>,
}

impl AllKeysWatch {
    /// Starts with the next change.
    pub async fn start(endpoints: &[EndpointAddress]) -> anyhow::Result<Self> {
        let pool = SessionPool::new(endpoints, 1, SessionRetryPolicy::default());
        let get = RangeRequest { key: Bytes::from_static(b"\0"), ..RangeRequest::default() };
        let now = header_revision(&pool.session(0).call(get).await?);
        let (until, end) = watch::channel(None);
        let task = tokio::spawn(follow(endpoints.to_vec(), now, end));
        Ok(Self { until, task })
    }

    /// Waits for a revision, and returns all events.
    pub async fn finish(mut self, revision: i64) -> anyhow::Result<ObservedEvents> {
        self.until.send_replace(Some(revision));
        let ended = timeout(DELIVERY_TIMEOUT, &mut self.task).await;
        ended.with_context(|| {
            format!("a watch on all keys did not reach revision {revision} within {DELIVERY_TIMEOUT:?}")
        })??
    }
}

impl Drop for AllKeysWatch {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn follow(
    endpoints: Vec<EndpointAddress>,
    from: i64,
    mut end: watch::Receiver<Option<i64>>,
) -> anyhow::Result<ObservedEvents> {
    let mut events = ObservedEvents::default();
    let mut last = from;
    for endpoint in endpoints.iter().cycle() {
        let target = WatchedKeys { start_revision: last + 1, ..WatchedKeys::everything() };
        let opened =
            timeout(SILENCE, async { RawWatchStream::open(endpoint.channel().await?, vec![target]).await }).await;
        let Ok(Ok(mut stream)) = opened else {
            sleep(PAUSE).await;
            continue;
        };
        events.streams += 1;
        loop {
            if end.borrow_and_update().is_some_and(|until| last >= until) {
                return Ok(events);
            }
            let message = tokio::select! {
                message = timeout(SILENCE, stream.next()) => message,
                changed = end.changed() => match changed {
                    Ok(()) => continue,
                    Err(_) => return Ok(events),
                }
            };
            if let Ok(Err(error)) = &message {
                events.header_ahead = events.header_ahead.or(error.downcast_ref().copied());
            }
            // Whatever ended the stream, the next one starts after the last event. It cannot be a compaction, because no client compacts.
            let Ok(Ok((_, message))) = message else { break };
            let response = WatchResponse::decode(message.bytes().clone()).context("a watch response")?;
            for event in response.events {
                let deleted = event.r#type() == EventType::Delete;
                let kv = event.kv.context("an event without a key")?;
                last = last.max(kv.mod_revision);
                let value = (!deleted).then_some(kv.value);
                events.seen.push(ObservedEvent { revision: kv.mod_revision, key: kv.key, value });
            }
        }
        sleep(PAUSE).await;
    }
    bail!("there is no endpoint")
}
