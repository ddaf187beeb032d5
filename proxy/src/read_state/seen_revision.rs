//! Remembers the newest revision that this proxy's clients may have seen. Serializable reads never return older data.
//!
//! An etcd server acknowledges a write after applying it, so its later serializable reads include it. In braid, a write may be acknowledged
//! before the replica next to this proxy has it. So the proxy remembers the newest revision that it has returned in any header, and sends
//! it to replicas with every serializable read.
//!
//! As among etcd's members, writes through other proxies are visible soon as well. That costs each process one request to the sequencer per
//! `FRESH`, and only while there are serializable reads. If the sequencer is unavailable, reads do not wait for it for long.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::time::Duration;

use braid_placement_client::{RevisionBlock, RevisionClient, RevisionRequestError};
use braid_proto::election_timing;
use braid_store_client::read_revision;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout, timeout_at};

/// Maximum age of the sequencer's last response.
const FRESH: Duration = Duration::from_millis(20);
/// How long reads wait for a new one.
const REFRESH_WAIT_MAX: Duration = Duration::from_millis(100);
/// How long reads wait that name a newer revision than is known here. Older data would be wrong for them, so they wait out an election.
const NAMED_TIMEOUT: Duration = Duration::from_secs(2);

pub struct SeenRevision {
    begun: Instant,
    /// The newest revision in any response. Never decreases.
    revision: AtomicI64,
    /// The newest revision that was compacted through this proxy or reported by the sequencer. Never decreases.
    compacted: AtomicI64,
    /// When to ask the sequencer again, in milliseconds since `begun`.
    fresh_until: AtomicU64,
    refresh: Mutex<RefreshState>,
    /// Notified when the sequencer has responded.
    answered: Notify,
}

#[derive(Default)]
struct RefreshState {
    /// When the current request was sent.
    asked: Option<Instant>,
    /// When the last request failed, if it did.
    failed: Option<Instant>,
}

impl RefreshState {
    /// Whether the current request has been unanswered for `time`, or the last one has failed within it.
    fn is_unanswered(&self, time: Duration) -> bool {
        self.failed.is_some_and(|at| at.elapsed() < time) || self.asked.is_some_and(|at| at.elapsed() >= time)
    }
}

impl Default for SeenRevision {
    fn default() -> Self {
        Self {
            begun: Instant::now(),
            revision: AtomicI64::new(0),
            compacted: AtomicI64::new(0),
            fresh_until: AtomicU64::new(0),
            refresh: Mutex::default(),
            answered: Notify::new(),
        }
    }
}

impl SeenRevision {
    /// Records that a client receives `revision`, which the sequencer has assigned.
    pub fn note(&self, revision: i64) {
        // Most responses have no newer revision.
        if self.revision.load(Ordering::Relaxed) < revision {
            self.revision.fetch_max(revision, Ordering::AcqRel);
        }
    }

    /// The newest revision that clients may have seen; 0 if there is none.
    pub fn revision(&self) -> i64 {
        self.revision.load(Ordering::Acquire)
    }

    /// Records that a client learns that everything below `revision` is compacted.
    pub fn note_compacted(&self, revision: i64) {
        self.compacted.fetch_max(revision, Ordering::AcqRel);
    }

    /// The newest compaction that clients may know of; 0 if there is none.
    pub fn compacted(&self) -> i64 {
        self.compacted.load(Ordering::Acquire)
    }

    /// The lowest revision that a new serializable read must cover; 0 if none is known yet.
    async fn floor(self: &Arc<Self>, sequencer: &RevisionClient) -> i64 {
        if !self.is_fresh() {
            let answered = self.answered.notified();
            if let Some(until) = self.start_refresh(sequencer) {
                // If there was no response in time, the last known revision is used.
                _ = timeout_at(until, answered).await;
            }
        }
        self.revision.load(Ordering::Acquire)
    }

    /// The same for a read that names a revision. Its client may have that from another proxy, so the sequencer is asked at once if it is
    /// newer. The client's number itself is not believed (rule N7). Half of the time until `deadline` is left for the read itself.
    pub async fn floor_naming(self: &Arc<Self>, sequencer: &RevisionClient, named: i64, deadline: Instant) -> i64 {
        if self.floor(sequencer).await >= named {
            return self.revision();
        }
        let longest = election_timing::plus_elections(NAMED_TIMEOUT);
        let wait = longest.min(deadline.saturating_duration_since(Instant::now()) / 2);
        let asks = !self.refresh.lock().is_unanswered(longest);
        // A request that is already on its way may be older than the revision (rule Q1).
        if asks && let Ok(Ok(bound)) = timeout(wait, read_revision::request(sequencer)).await {
            self.note(bound.revision);
        }
        self.revision()
    }

    fn is_fresh(&self) -> bool {
        (self.begun.elapsed().as_millis() as u64) < self.fresh_until.load(Ordering::Acquire)
    }

    /// Makes sure that a request is in progress. Returns how long it is worth waiting for it.
    fn start_refresh(self: &Arc<Self>, sequencer: &RevisionClient) -> Option<Instant> {
        let (asked, is_new) = {
            let mut question = self.refresh.lock();
            let is_new = question.asked.is_none();
            (*question.asked.get_or_insert_with(Instant::now), is_new)
        };
        if is_new {
            let seen = Arc::clone(self);
            // The response may arrive before this returns.
            sequencer.request(0, Box::new(move |response| seen.on_response(asked, response)));
        }
        let failed = self.refresh.lock().failed.is_some();
        (!failed && !self.is_fresh()).then(|| asked + REFRESH_WAIT_MAX)
    }

    fn on_response(&self, asked: Instant, response: Result<RevisionBlock, RevisionRequestError>) {
        if let Ok(block) = &response {
            self.note(block.base);
            self.note_compacted(block.compacted);
            let fresh = asked.duration_since(self.begun) + FRESH;
            self.fresh_until.store(fresh.as_millis() as u64, Ordering::Release);
        }
        *self.refresh.lock() = RefreshState { asked: None, failed: response.is_err().then(Instant::now) };
        self.answered.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicBool;

    use braid_placement_client::{PlacementClient, RevisionClientConfig};
    use braid_proto::pb::{NumberRequest, NumberResponse, number_response::Refusal};
    use braid_proto::service::{BoxFuture, InProcessSequencer};
    use tokio::net::TcpSocket;

    use super::*;

    /// A sequencer that assigns what the test says, while it leads.
    struct Counter {
        newest: AtomicI64,
        leads: AtomicBool,
        /// The port of placement's other members, which refuses connections.
        others: TcpSocket,
    }

    impl InProcessSequencer for Counter {
        fn assign_revisions(&self, request: &NumberRequest) -> BoxFuture<NumberResponse> {
            Box::pin(std::future::ready(self.respond(request)))
        }
    }

    impl Counter {
        fn respond(&self, request: &NumberRequest) -> NumberResponse {
            let refusal = (!self.leads.load(Ordering::SeqCst)).then(|| Refusal::NotLeader(String::new()));
            let base = self.newest.load(Ordering::SeqCst);
            NumberResponse {
                seq: request.seq,
                epoch: 1,
                base,
                compacted: base / 2,
                refusal,
                ..NumberResponse::default()
            }
        }
    }

    fn start() -> (Arc<SeenRevision>, Arc<Counter>, Arc<RevisionClient>) {
        let others = TcpSocket::new_v4().expect("a socket");
        others.bind(([127, 0, 0, 1], 0).into()).expect("a free port");
        let counter = Arc::new(Counter { newest: 0.into(), leads: true.into(), others });
        let placement = Arc::new(PlacementClient::new(vec![counter.others.local_addr().expect("bound").to_string()]));
        let local = Arc::clone(&counter) as Arc<dyn InProcessSequencer>;
        (Arc::default(), counter, RevisionClient::start(RevisionClientConfig::new(1, 1), placement, Some(local)))
    }

    /// The deadline of a request that has just arrived.
    fn usual() -> Instant {
        Instant::now() + braid_store_client::deadline::request_timeout()
    }

    #[tokio::test]
    async fn a_read_covers_what_was_said_and_soon_what_happened_elsewhere() {
        braid_test_clock::ignore_stalls();
        let (seen, counter, sequencer) = start();
        counter.newest.store(10, Ordering::SeqCst);
        assert_eq!((seen.floor(&sequencer).await, seen.compacted()), (10, 5), "the first one asks");
        seen.note(12);
        seen.note(11);
        assert_eq!(seen.floor(&sequencer).await, 12);
        counter.newest.store(40, Ordering::SeqCst);
        while seen.floor(&sequencer).await < 40 {
            tokio::time::sleep(FRESH / 4).await;
        }
        assert_eq!(seen.compacted(), 20);
    }

    #[tokio::test(start_paused = true)]
    async fn a_read_that_names_a_revision_from_another_proxy_covers_it_at_once() {
        let (seen, counter, sequencer) = start();
        counter.newest.store(10, Ordering::SeqCst);
        assert_eq!(seen.floor(&sequencer).await, 10);
        counter.newest.store(12, Ordering::SeqCst);
        assert_eq!(seen.floor_naming(&sequencer, 10, usual()).await, 10, "a known revision costs no request");
        assert_eq!(seen.floor_naming(&sequencer, 11, usual()).await, 12);
        assert_eq!(seen.floor_naming(&sequencer, i64::MAX, usual()).await, 12);
    }

    #[tokio::test(start_paused = true)]
    async fn without_a_sequencer_what_is_known_will_do() {
        let (seen, counter, sequencer) = start();
        counter.leads.store(false, Ordering::SeqCst);
        seen.note(7);
        let begun = Instant::now();
        for _ in 0..1_000 {
            assert_eq!(seen.floor(&sequencer).await, 7);
        }
        assert!(begun.elapsed() < REFRESH_WAIT_MAX * 500, "a thousand reads that wait take longer");
    }

    #[tokio::test(start_paused = true)]
    async fn a_read_that_names_a_revision_waits_for_a_late_sequencer_even_after_an_earlier_outage() {
        let (seen, counter, sequencer) = start();
        counter.leads.store(false, Ordering::SeqCst);
        let failed = seen.answered.notified();
        seen.floor(&sequencer).await;
        failed.await;
        tokio::time::sleep(NAMED_TIMEOUT).await;
        counter.newest.store(8, Ordering::SeqCst);
        let elected = async {
            tokio::time::sleep(NAMED_TIMEOUT / 2).await;
            counter.leads.store(true, Ordering::SeqCst);
        };
        assert_eq!(tokio::join!(seen.floor_naming(&sequencer, 8, usual()), elected).0, 8);
    }

    #[tokio::test(start_paused = true)]
    async fn reads_that_name_a_revision_end_in_time_and_do_not_wait_for_a_sequencer_that_is_overdue() {
        let (seen, counter, sequencer) = start();
        counter.leads.store(false, Ordering::SeqCst);
        seen.note(7);
        let soon = Instant::now() + NAMED_TIMEOUT / 2;
        assert_eq!(seen.floor_naming(&sequencer, 8, soon).await, 7);
        assert!(Instant::now() < soon);
        assert_eq!(seen.floor_naming(&sequencer, 8, usual()).await, 7);
        for _ in 0..20 {
            let begun = Instant::now();
            assert_eq!(seen.floor_naming(&sequencer, 8, usual()).await, 7);
            assert!(begun.elapsed() < REFRESH_WAIT_MAX);
            tokio::time::sleep(NAMED_TIMEOUT / 4).await;
        }
    }
}
