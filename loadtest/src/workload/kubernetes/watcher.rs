//! One API server's watches: on pods, node leases and events, all on one stream.
//!
//! Every acknowledged update of the worker must arrive once, and revisions must not decrease. Latency counts from the start of the update,
//! also for other workers' updates, because all workers share a clock.

use std::cell::RefCell;
use std::collections::{BTreeSet, HashSet};
use std::rc::{Rc, Weak};
use std::time::{Duration, Instant};

use bytes::Bytes;
use tokio::sync::Notify;
use tokio::time::timeout;
use tonic::Status;

use super::objects::{EVENTS, NODE_LEASES, PODS};
use super::{STAMP_BYTES, WorkerClient, WorkloadError, wrong};
use crate::client::prefix_end;
use crate::clock::RunClock;
use crate::histogram::Latencies;
use crate::watch::stream::{RawWatchStream, WatchedKeys};
use crate::watch::wire::WatchMessage;

/// How long events may take to arrive at the end.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(8);

/// What the watches have received.
pub struct ApiServerWatcher {
    /// Time stamps are relative to this.
    begin: Instant,
    clock: Option<RunClock>,
    latencies: Latencies,
    /// Highest revision of each watch.
    last: [i64; 3],
    /// The worker's own acknowledged updates that have not arrived yet.
    missing: HashSet<i64>,
    /// The newest revisions that arrived before they were acknowledged here. Most are other workers' updates.
    early: BTreeSet<i64>,
    /// The error that ended the stream.
    broken: Option<String>,
    progress: Rc<Notify>,
}

/// How many of them are remembered. Acknowledgements do not arrive later than that.
const EARLY_MAX: usize = 100_000;

impl ApiServerWatcher {
    /// Opens the stream and follows it, on a task of the worker's thread, as long as the returned value is held.
    pub async fn start(client: &WorkerClient) -> Result<Rc<RefCell<Self>>, WorkloadError> {
        let targets = [PODS, NODE_LEASES, EVENTS].map(|prefix| WatchedKeys {
            key: Bytes::from_static(prefix.as_bytes()),
            end: prefix_end(prefix.as_bytes()),
            start_revision: 0,
        });
        let stream = RawWatchStream::open(client.channel.clone(), targets.to_vec()).await;
        let stream = stream.map_err(|error| Status::unavailable(format!("{error:#}")))?;
        let watcher = Rc::new(RefCell::new(Self {
            begin: client.common.begin,
            clock: None,
            latencies: Latencies::new(),
            last: [0; 3],
            missing: HashSet::new(),
            early: BTreeSet::new(),
            broken: None,
            progress: Rc::new(Notify::new()),
        }));
        tokio::task::spawn_local(follow(stream, Rc::downgrade(&watcher)));
        Ok(watcher)
    }

    /// Sets the time span in which latencies count.
    pub fn begin(&mut self, clock: RunClock) {
        self.clock = Some(clock);
    }

    /// One of the worker's own updates was acknowledged at this revision.
    pub fn acknowledged(&mut self, revision: i64) {
        if !self.early.remove(&revision) {
            self.missing.insert(revision);
        }
    }

    /// The measured latencies.
    pub fn take_latencies(&mut self) -> Latencies {
        std::mem::take(&mut self.latencies)
    }

    fn message(&mut self, watch: usize, message: &WatchMessage) -> Result<(), String> {
        let now = Instant::now();
        for event in message.events() {
            let event = event.map_err(|_| "an event that cannot be read".to_owned())?;
            let last = &mut self.last[watch];
            if event.revision < *last {
                return Err(format!("DISORDER: revision {} came after {last}", event.revision));
            }
            // A revoke deletes all of its keys at one revision, but every put of this workload has its own revision.
            if event.revision == *last && !event.value.is_empty() {
                return Err(format!("REPEATED: revision {last} came twice"));
            }
            *last = event.revision;
            if !self.missing.remove(&event.revision) {
                if self.early.len() == EARLY_MAX {
                    self.early.pop_first();
                }
                self.early.insert(event.revision);
            }
            if let (Some(clock), Some(stamp)) = (self.clock, event.value.first_chunk::<STAMP_BYTES>()) {
                let start = self.begin + Duration::from_nanos(u64::from_le_bytes(*stamp));
                if clock.counts(start) {
                    self.latencies.record(now.saturating_duration_since(start));
                }
            }
        }
        self.progress.notify_one();
        Ok(())
    }
}

async fn follow(mut stream: RawWatchStream, watcher: Weak<RefCell<ApiServerWatcher>>) {
    loop {
        let message = stream.next().await;
        let Some(watcher) = watcher.upgrade() else { return };
        let mut watcher = watcher.borrow_mut();
        let taken = message.map_err(|error| format!("{error:#}"));
        if let Err(why) = taken.and_then(|(watch, message)| watcher.message(watch, &message)) {
            watcher.broken = Some(why);
            watcher.progress.notify_one();
            return;
        }
    }
}

/// Waits until all of the worker's own updates have arrived.
pub async fn complete(watcher: &RefCell<ApiServerWatcher>) -> Result<(), WorkloadError> {
    let progress = Rc::clone(&watcher.borrow().progress);
    let all_seen = async {
        loop {
            let heard = progress.notified();
            {
                let watcher = watcher.borrow();
                if let Some(why) = &watcher.broken {
                    return Err(wrong(format_args!("an API server's watch: {why}")));
                }
                if watcher.missing.is_empty() {
                    return Ok(());
                }
            }
            heard.await;
        }
    };
    match timeout(DELIVERY_TIMEOUT, all_seen).await {
        Ok(result) => result,
        Err(_) => {
            let watcher = watcher.borrow();
            let (count, first) = (watcher.missing.len(), watcher.missing.iter().min());
            Err(wrong(format_args!("LOST: {count} updates were not seen by a watch, the first at {first:?}")))
        }
    }
}
