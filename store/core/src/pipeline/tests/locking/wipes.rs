//! Requests for keys that a large delete has not reached yet.

use super::*;
use crate::pipeline::multi::PROGRESS_TICKS;

const KEYS: usize = 8 * WIPE_KEYS;

fn name(n: usize) -> String {
    format!("k{n:06}")
}

/// All keys are deleted at revision 30, and the first chunk is proposed.
fn wiping() -> Script {
    let mut script = (0..KEYS).fold(Script::leading(10), |script, n| script.with_key(&name(n), "old", 5));
    let ranges = vec![LockRange { start: key("k"), end: key("l"), exclusive: true }];
    let request = LockRequest { txn: Some(M), primary: key("a"), ranges, wait: true, ..Default::default() };
    let (token, _) = script.locked(1, Work::Lock(request));
    let wipes = vec![Wipe { start: key("k"), end: key("l"), first_sub: 0, lease: 0 }];
    script.work(2, commit(30, Share { key: key("k"), token: Some(token), wipes, ..Default::default() }));
    let row = script.proposed();
    script.apply(row);
    script.answers();
    script
}

/// Applies the next entry. Every delete has the position of its key, and the rest stays in the order that versions before 0.3.0 expect.
fn step(script: &mut Script) {
    let next = script.proposed();
    for txn in RegionEntry::decode(next.1.clone()).expect("an entry").txns {
        assert!(txn.subs.is_sorted());
        assert!(txn.changes.iter().zip(&txn.subs).all(|(change, sub)| change.key == key(&name(*sub as usize))));
    }
    script.apply(next);
    assert!(script.rows().iter().all(|row| row.wipes.is_sorted_by(|a, b| a.end <= b.start)));
}

/// M8
#[test]
fn a_put_waits_only_for_the_chunk_with_its_key() {
    for wanted in [name(KEYS / 2 + 7), name(KEYS - 1), name(KEYS / 2) + "+", "knew".to_owned()] {
        let mut script = wiping();
        script.submit(3, put(&wanted, "new"));
        for _ in 0..2 {
            assert!(script.asks_nothing());
            step(&mut script);
        }
        let (batch, _) = script.asked();
        script.numbered(batch, 30);
        while script.value(&wanted).is_none() {
            step(&mut script);
        }
        assert_eq!((script.answers(), script.rows().len()), (vec!["3 put @31".to_owned()], 1));
        while !script.rows().is_empty() {
            step(&mut script);
        }
        assert_eq!((script.applied.0.len(), script.applied.0[&key(&wanted)].version), (1, 1));
    }
}

#[test]
fn locks_and_puts_with_leases_wait_and_hear_of_progress_only_if_there_is_some() {
    let wait = |script: &mut Script| {
        (0..PROGRESS_TICKS).for_each(|_| script.pipeline.tick(&mut script.effects));
        script.answers().concat()
    };
    let leased = Work::Evaluate(Request::Put(PutRequest { lease: 7, ..put_request(&name(0), "new") }));
    for work in [lock(OTHER, "knew", &["knew"], true), leased] {
        let mut script = wiping();
        wait(&mut script);
        script.work(3, work);
        assert_eq!(wait(&mut script), "");
        step(&mut script);
        assert!(wait(&mut script).contains("advances"));
    }
}
