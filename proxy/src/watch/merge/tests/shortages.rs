//! Tests the end of watches whose regions cannot be followed for lack of memory.

use braid_proto::frozen_text::TOO_MANY_FOLLOWS;
use braid_proto::pb::{Busy, Refusal, refusal};

use super::super::store_news::FULL_STORE_ATTEMPTS;
use super::*;
use crate::watch::WatchShortage;

#[derive(Default)]
struct Shortages(Mutex<Vec<WatchShortage>>);

impl EventReceiver for Shortages {
    fn take(&self, _: SubscriptionId, batch: &EventBatch, _: usize) -> usize {
        batch.len()
    }

    fn end(&self, _: SubscriptionId, _: i64) -> bool {
        unreachable!("nothing is compacted")
    }

    fn lacks_memory(&self, _: SubscriptionId, shortage: WatchShortage) -> bool {
        self.0.lock().push(shortage);
        true
    }
}

fn one_watch() -> (Script, Arc<Shortages>) {
    let (mut script, receiver) = (Script::new(MergerLimits::default()), Arc::new(Shortages::default()));
    let wanted = SubscriptionSpec { range: KeyRange::user(b"a", b"z"), start: 101, prev_kv: false };
    script.merge.subscribe(SubscriptionId(1), wanted, receiver.clone(), 100);
    (script, receiver)
}

#[test]
fn a_new_watch_ends_if_its_regions_do_not_fit_and_a_running_one_goes_on() {
    let (mut script, receiver) = one_watch();
    let (piece, ..) = script.place();
    assert!(script.merge.refuse_regions(piece));
    assert_eq!((&receiver.0.lock()[..], script.merge.counts().groups), (&[WatchShortage::Regions][..], 0));

    let (mut script, receiver) = one_watch();
    let (piece, range, _) = script.place();
    let follows = script.put(piece, &range, &[(1, "a", S1), (2, "m", S2)]);
    script.merge.on_left(S1, follows[0].id, RelocateReason::Lost(S1));
    let (piece, ..) = script.place();
    assert!(!script.merge.refuse_regions(piece) && receiver.0.lock().is_empty());
    assert_eq!(script.merge.extra_pieces(), 1);
}

#[test]
fn a_watch_ends_if_a_store_stays_full_but_not_if_it_stays_busy() {
    for (what, expected) in [(TOO_MANY_FOLLOWS, &[WatchShortage::Regions][..]), ("applying its log", &[])] {
        let (mut script, receiver) = one_watch();
        for _ in 0..=FULL_STORE_ATTEMPTS {
            let (piece, range, _) = script.place();
            let follow = script.put(piece, &range, &[(1, "a", S1)])[0].id;
            let busy = refusal::Reason::Busy(Busy { what: what.to_owned(), retry_after_ms: 0 });
            script.merge.on_left(S1, follow, RelocateReason::Rejected(S1, Refusal { reason: Some(busy) }));
        }
        assert_eq!(&receiver.0.lock()[..], expected);
    }
}
