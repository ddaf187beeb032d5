//! Watches a transaction from outside the whole time: takes a bound, reads everything that the transaction touches at that bound in all
//! regions, and remembers it. It also reads the same at the replicas of one store after the other, whether they lead or not, if these say
//! that they are that far. Once the result is known, it is compared with all these snapshots. So a snapshot that shows half a transaction,
//! or that changes later, is found whenever it was taken.

use std::sync::Arc;
use std::time::Duration;

use braid_proto::etcd::etcdserverpb::{PutRequest, RangeRequest, RangeResponse};
use braid_proto::key::user_key;
use braid_proto::pb::{FrontierRequest, ReadRequest, region_request, region_response};
use futures::future::join_all;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::cluster::ClusterHandle;
use super::coordinator::{Coordinator, DecisionResult, LIMIT, absent, after, existing, text, wiped};

/// Time between two snapshots: what two cores can do beside everything else.
const PACE: Duration = Duration::from_millis(100);
/// How long a replica may take to catch up with its leader.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);
/// Number of snapshots that are taken again at the end, at the same revisions.
const AGAIN: usize = 8;

/// Something that a snapshot reads.
#[derive(Clone, Debug)]
enum ReadTarget {
    Key(String),
    /// How many keys there are with this prefix.
    Count(String),
}

impl ReadTarget {
    fn name(&self) -> &str {
        match self {
            Self::Key(name) | Self::Count(name) => name,
        }
    }

    fn range(&self) -> RangeRequest {
        match self {
            Self::Key(key) => RangeRequest { key: text(key), ..Default::default() },
            Self::Count(prefix) => {
                let range_end = text(&after(prefix));
                RangeRequest { key: text(prefix), range_end, count_only: true, ..Default::default() }
            }
        }
    }

    fn seen(&self, answer: &RangeResponse) -> ObservedValue {
        match (self, answer.kvs.first()) {
            (Self::Count(_), _) => ObservedValue::Count(answer.count),
            (Self::Key(_), None) => ObservedValue::Nothing,
            (Self::Key(_), Some(kv)) => {
                ObservedValue::Value(String::from_utf8_lossy(&kv.value).into_owned(), kv.mod_revision)
            }
        }
    }
}

/// What was found.
#[derive(Clone, Debug, PartialEq, Eq)]
enum ObservedValue {
    Nothing,
    /// A value, and the revision at which it was put.
    Value(String, i64),
    Count(i64),
}

/// Everything a transaction touches, at one revision.
struct Snapshot {
    bound: i64,
    seen: Vec<ObservedValue>,
    /// Whether it is from the replicas of one store, and not from the leaders.
    stale: bool,
}

/// The result that a transaction must have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Expect {
    /// It happens.
    Done,
    /// It does not.
    Over,
    /// Either, as its coordinator is told.
    AsTold,
}

pub struct AtomicityChecker {
    name: Arc<str>,
    world: Arc<ClusterHandle>,
    cells: Vec<ReadTarget>,
    /// What each cell has, and from which revision on.
    history: Vec<Vec<(i64, ObservedValue)>>,
    stop: watch::Sender<bool>,
    watching: JoinHandle<Vec<Snapshot>>,
}

impl AtomicityChecker {
    /// Starts to watch a transaction that has not begun.
    pub fn watch(of: &Coordinator) -> Self {
        let (mut cells, mut history) = (Vec::new(), Vec::new());
        for (part, seeded) in of.parts.iter().zip(&of.seeded) {
            cells.push(ReadTarget::Key(absent(part.letter, &of.name)));
            history.push(vec![(0, ObservedValue::Nothing)]);
            cells.push(ReadTarget::Key(existing(part.letter, &of.name)));
            history.push(vec![(0, ObservedValue::Value("old".to_owned(), *seeded))]);
            if part.wipes > 0 {
                cells.push(ReadTarget::Count(wiped(part.letter, &of.name)));
                history.push(vec![(0, ObservedValue::Count(part.wipes as i64))]);
            }
        }
        let (stop, stopped) = watch::channel(false);
        let watching = tokio::spawn(watch_cells(Arc::clone(&of.world), Arc::clone(&of.name), cells.clone(), stopped));
        Self { name: Arc::clone(&of.name), world: Arc::clone(&of.world), cells, history, stop, watching }
    }

    /// Checks that the transaction had the right result, that everything it touched can be read and written again in time, and that nobody
    /// ever saw anything else. Returns how many snapshots came from replicas that need not lead.
    pub async fn judge(mut self, expect: Expect, decided: DecisionResult) -> usize {
        let ended = tokio::time::timeout(LIMIT, self.end(expect, decided)).await;
        ended.unwrap_or_else(|_| panic!("{}: keys are blocked for more than {LIMIT:?}", self.name));
        self.stop.send_replace(true);
        let snapshots = (&mut self.watching).await.expect("the watching ends well");
        assert!(!snapshots.is_empty(), "{}: there are no snapshots", self.name);
        for Snapshot { bound, seen, .. } in &snapshots {
            self.check(*bound, seen);
        }
        // What was read at a revision does not change.
        let step = snapshots.len().div_ceil(AGAIN);
        for Snapshot { bound, seen, .. } in snapshots.iter().step_by(step) {
            let again = read_cells(&self.world, &self.name, &self.cells, *bound).await;
            assert_eq!(again, *seen, "{}: the snapshot at {bound} has changed", self.name);
        }
        snapshots.iter().filter(|snapshot| snapshot.stale).count()
    }

    async fn end(&mut self, expect: Expect, decided: DecisionResult) {
        let name = Arc::clone(&self.name);
        let (bound, seen, revision) = loop {
            let bound = self.world.sequencer.bound().await;
            let seen = read_cells(&self.world, &name, &self.cells, bound).await;
            let revision = seen.iter().find_map(|seen| match seen {
                ObservedValue::Value(value, revision) if value == "new" => Some(*revision),
                _ => None,
            });
            // If the coordinator was told nothing, it may have sent a decision that is still on its way.
            match (expect, revision, decided) {
                (Expect::Done, None, DecisionResult::Nothing) => tokio::time::sleep(PACE).await,
                _ => break (bound, seen, revision),
            }
        };
        match (expect, revision) {
            (Expect::Done, Some(_)) | (Expect::Over, None) | (Expect::AsTold, _) => {}
            _ => panic!("{name}: the result is not {expect:?}: {seen:?}"),
        }
        match decided {
            DecisionResult::Nothing => revision.map(|revision| self.world.sequencer.uses(revision)),
            DecisionResult::Revision(_) | DecisionResult::Over => None,
        };
        match decided {
            DecisionResult::Nothing => {}
            DecisionResult::Revision(decided) => {
                assert_eq!(revision, Some(decided), "{name}: told {decided}: {seen:?}")
            }
            DecisionResult::Over => assert_eq!(revision, None, "{name}: told that it is over: {seen:?}"),
        }
        if let Some(revision) = revision {
            for (cell, history) in self.cells.iter().zip(&mut self.history) {
                history.push((
                    revision,
                    match cell {
                        ReadTarget::Key(_) => ObservedValue::Value("new".to_owned(), revision),
                        ReadTarget::Count(_) => ObservedValue::Count(0),
                    },
                ));
            }
        }
        self.check(bound, &seen);
        for at in 0..self.cells.len() {
            let (key, count) = match &self.cells[at] {
                ReadTarget::Key(key) => (key.clone(), None),
                ReadTarget::Count(prefix) => (format!("{prefix}00000"), Some(self.history[at].last())),
            };
            let before = match count {
                Some(Some((_, ObservedValue::Count(count)))) => Some(*count),
                _ => None,
            };
            let put = PutRequest { key: text(&key), value: text("after"), ..Default::default() };
            let answer = self.world.ask_once(&user_key(key.as_bytes()), region_request::Op::Put(put), LIMIT).await;
            let region_response::Result::Put(put) = answer else { panic!("{name}: {key} is not put: {answer:?}") };
            let put = self.world.sequencer.uses(put.header.expect("a header").revision);
            let seen = match before {
                None => ObservedValue::Value("after".to_owned(), put),
                // The key is the first one in the range, and was there unless it was wiped.
                Some(count) => ObservedValue::Count(count.max(1)),
            };
            self.history[at].push((put, seen));
        }
        // A read without a revision sees what was just put. So this waits for no lock either.
        let newest = read_cells(&self.world, &name, &self.cells, 0).await;
        let last: Vec<ObservedValue> = self.history.iter().map(|cell| cell[cell.len() - 1].1.clone()).collect();
        assert_eq!(newest, last, "{name}");
    }

    fn check(&self, bound: i64, seen: &[ObservedValue]) {
        for ((cell, history), seen) in self.cells.iter().zip(&self.history).zip(seen) {
            let (_, expected) = history.iter().rev().find(|(from, _)| *from <= bound).expect("history begins at 0");
            assert_eq!(seen, expected, "{}: {cell:?} at {bound}, of {history:?}", self.name);
        }
    }

    /// Whether a reader at `revision` sees the changes of the transaction: all of them or none.
    pub async fn sees_it_at(&self, revision: i64) -> bool {
        let seen = read_cells(&self.world, &self.name, &self.cells, revision).await;
        let new = seen.iter().filter(|seen| matches!(seen, ObservedValue::Value(value, _) if value == "new")).count();
        let keys = seen.iter().filter(|seen| !matches!(seen, ObservedValue::Count(_))).count();
        assert!(new == 0 || new == keys, "{}: half of the transaction at {revision}: {seen:?}", self.name);
        new > 0
    }
}

/// Takes snapshots until it is stopped: of the leaders, and at the same time of the replicas of one store after the other.
async fn watch_cells(
    world: Arc<ClusterHandle>,
    name: Arc<str>,
    cells: Vec<ReadTarget>,
    stopped: watch::Receiver<bool>,
) -> Vec<Snapshot> {
    let eye = Arc::new((world, name, cells));
    let other = Arc::clone(&eye);
    let leaders = take_snapshots(stopped.clone(), move |_| {
        let eye = Arc::clone(&eye);
        async move {
            let (world, name, cells) = &*eye;
            // While no sequencer runs, the newest revision stays the same.
            let bound = world.sequencer.newest();
            let seen = read_cells(world, name, cells, bound).await;
            Some(Snapshot { bound, seen, stale: false })
        }
    });
    let replicas = take_snapshots(stopped, move |turn| {
        let eye = Arc::clone(&other);
        async move {
            let (world, _, cells) = &*eye;
            read_stale(world, turn % 3 + 1, cells, world.sequencer.newest()).await
        }
    });
    let (mut snapshots, stale) = tokio::join!(leaders, replicas);
    snapshots.extend(stale);
    snapshots
}

async fn take_snapshots<F>(mut stopped: watch::Receiver<bool>, take: impl Fn(u64) -> F) -> Vec<Snapshot>
where
    F: Future<Output = Option<Snapshot>>,
{
    let mut snapshots = Vec::new();
    let mut turns = tokio::time::interval(PACE);
    turns.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    for turn in 0.. {
        tokio::select! {
            _ = turns.tick() => snapshots.extend(take(turn).await),
            _ = stopped.changed() => break,
        }
    }
    snapshots
}

/// What the replicas of one store have at `bound` (rule Q4). `None`: one of them is not there, or not that far.
async fn read_stale(world: &ClusterHandle, store: u64, cells: &[ReadTarget], bound: i64) -> Option<Snapshot> {
    // The cells of a part are in one region, and their keys begin with the same letter.
    let parts = cells.chunk_by(|one, next| one.name()[..1] == next.name()[..1]);
    let so_far = parts.map(|cells| async move {
        let so_far = region_request::Op::Frontier(FrontierRequest { at_least: bound, ..Default::default() });
        let anchor = user_key(cells[0].name().as_bytes());
        match world.send_to(store, &anchor, so_far, CATCH_UP_TIMEOUT).await {
            region_response::Result::Frontier(answer) => {
                assert!(answer.revision >= bound, "asked for {bound} and told {answer:?}");
                true
            }
            _ => false,
        }
    });
    if join_all(so_far).await.contains(&false) {
        return None;
    }
    let seen = cells.iter().map(|cell| async move {
        let anchor = user_key(cell.name().as_bytes());
        // A leader may not count what it has just promised. Then it is read as a leader.
        for serializable in [true, false] {
            let range = RangeRequest { serializable, ..cell.range() };
            let read =
                region_request::Op::Read(ReadRequest { range: Some(range), read_at: bound, ..Default::default() });
            if let region_response::Result::Range(range) = world.send_to(store, &anchor, read, CATCH_UP_TIMEOUT).await {
                return Some(cell.seen(&range));
            }
        }
        None
    });
    let seen: Option<Vec<ObservedValue>> = join_all(seen).await.into_iter().collect();
    Some(Snapshot { bound, seen: seen?, stale: true })
}

async fn read_cells(world: &ClusterHandle, name: &str, cells: &[ReadTarget], bound: i64) -> Vec<ObservedValue> {
    join_all(cells.iter().map(|cell| async move {
        let range = cell.range();
        let anchor = user_key(&range.key);
        let op = region_request::Op::Read(ReadRequest { range: Some(range), read_at: bound, ..Default::default() });
        match world.ask(&anchor, op, LIMIT).await {
            region_response::Result::Range(range) => cell.seen(&range),
            other => panic!("{name}: {cell:?} at {bound}: {other:?}"),
        }
    }))
    .await
}
