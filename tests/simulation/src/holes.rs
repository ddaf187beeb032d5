//! Checks that servers count every revision that they leave unused (rule R3).

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use braid_judges::serializability::{History, Outcome};
use braid_judges::{Request, Violation};
use braid_proto::etcd::etcdserverpb::RequestOp;
use braid_proto::etcd::etcdserverpb::request_op::Request as Op;
use metrics::{Counter, CounterFn, Gauge, Histogram, Key, KeyName, Metadata, Recorder, SharedString, Unit};

use crate::crash;

const COUNTER: &str = "braid_revision_holes_total";

/// What the servers of a simulation have counted, all causes together.
#[derive(Default)]
pub struct Holes(Arc<Sum>);

#[derive(Default)]
struct Sum(AtomicU64);

impl Holes {
    /// A violation if more holes were `found` than counted.
    pub fn uncounted(&self, found: usize) -> Option<Violation> {
        let counted = self.0.0.load(Ordering::Relaxed);
        let text = || format!("{found} revisions belong to nothing, and the servers have counted {counted}");
        (found as u64 > counted).then(|| Violation { property: "uncounted holes", text: text() })
    }
}

/// How many revisions may look like holes although a write has them. The judges read only as many old revisions as it takes to explain the
/// keys. So they do not see a key that requests without an answer have created and deleted again.
pub fn hidden(history: &History) -> usize {
    let unanswered = history.ops.iter().filter(|op| op.outcome == Outcome::Unknown && op.request.may_mutate());
    let requests: Vec<&Request> = unanswered.map(|op| &op.request).collect();
    // The end of a lease deletes keys too, and takes a revision.
    let leased = requests.iter().filter(|request| request.puts().iter().any(|put| put.lease != 0)).count();
    if requests.iter().any(|request| deletes(request)) { requests.len() + leased } else { 2 * leased }
}

fn deletes(request: &Request) -> bool {
    let may_delete = |op: &RequestOp| matches!(op.request, Some(Op::RequestDeleteRange(_) | Op::RequestTxn(_)));
    match request {
        Request::Txn(txn) => txn.success.iter().chain(&txn.failure).any(may_delete),
        other => matches!(other, Request::DeleteRange(_)),
    }
}

impl CounterFn for Sum {
    fn increment(&self, value: u64) {
        self.0.fetch_add(value, Ordering::Relaxed);
    }

    fn absolute(&self, value: u64) {
        self.0.fetch_max(value, Ordering::Relaxed);
    }
}

impl Recorder for Holes {
    fn describe_counter(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn describe_gauge(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn describe_histogram(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn register_counter(&self, key: &Key, _: &Metadata<'_>) -> Counter {
        // The servers look a counter up each time they increment it.
        crash::cue(key.name());
        match key.name() {
            COUNTER => Counter::from_arc(Arc::clone(&self.0)),
            _ => Counter::noop(),
        }
    }

    fn register_gauge(&self, _: &Key, _: &Metadata<'_>) -> Gauge {
        Gauge::noop()
    }

    fn register_histogram(&self, _: &Key, _: &Metadata<'_>) -> Histogram {
        Histogram::noop()
    }
}
