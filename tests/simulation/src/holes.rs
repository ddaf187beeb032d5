//! Checks that servers count every revision that they leave unused (rule R3).

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use braid_judges::Violation;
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
