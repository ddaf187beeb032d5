//! Tests the end of watches whose regions cannot be followed for lack of memory.

use braid_proto::frozen_text::TOO_MANY_FOLLOWS;
use braid_proto::pb::{Busy, Refusal, refusal};

use super::super::feed_messages::FULL_STORE_ATTEMPTS;
use super::*;
use crate::watch::{RegionsCharge, WatchShortage};

/// Pays for up to three regions, with a clone of its second field.
#[derive(Default)]
struct Shortages(Mutex<Vec<WatchShortage>>, Arc<()>);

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

    fn pay_for_regions(&self, regions: usize) -> Option<RegionsCharge> {
        (regions <= 3).then(|| Box::new(Arc::clone(&self.1)) as RegionsCharge)
    }
}

fn one_watch() -> (Script, Arc<Shortages>) {
    let (mut script, receiver) = (Script::new(MergerLimits::default()), Arc::new(Shortages::default()));
    let wanted = SubscriptionSpec { range: KeyRange::user(b"a", b"z"), start: 101, prev_kv: false };
    script.merge.subscribe(SubscriptionId(1), wanted, receiver.clone(), 100);
    (script, receiver)
}

#[test]
fn a_watch_pays_for_its_regions_while_they_are_followed_or_ends() {
    let regions = [(1, "a", S1), (2, "g", S2), (3, "m", S1), (4, "s", S2)];
    let (mut script, receiver) = one_watch();
    let (piece, range, _) = script.locate();
    assert!(script.put(piece, &range, &regions).is_empty());
    assert_eq!((&receiver.0.lock()[..], script.merge.counts().groups), (&[WatchShortage::Regions][..], 0));

    let (mut script, receiver) = one_watch();
    let (piece, range, _) = script.locate();
    assert_eq!((script.put(piece, &range, &regions[..3]).len(), Arc::strong_count(&receiver.1)), (3, 2));
    script.merge.unsubscribe(SubscriptionId(1));
    assert_eq!(Arc::strong_count(&receiver.1), 1);
}

#[test]
fn a_watch_ends_if_a_store_stays_full_but_not_if_it_stays_busy() {
    for (what, expected) in [(TOO_MANY_FOLLOWS, &[WatchShortage::Regions][..]), ("applying its log", &[])] {
        let (mut script, receiver) = one_watch();
        for _ in 0..=FULL_STORE_ATTEMPTS {
            let (piece, range, _) = script.locate();
            let follow = script.put(piece, &range, &[(1, "a", S1)])[0].id;
            let busy = refusal::Reason::Busy(Busy { what: what.to_owned(), retry_after_ms: 0, ..Default::default() });
            script.merge.on_left(S1, follow, RelocateReason::Rejected(S1, Refusal { reason: Some(busy) }));
        }
        assert_eq!(&receiver.0.lock()[..], expected);
    }
}
