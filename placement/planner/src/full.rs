//! Moves leaders off full stores. A full leader refuses puts, while a region can do without one full follower. So if one disk of three is
//! full, no put has to fail.
//!
//! A store reports that it is full shortly before it refuses puts, and for a while after it has space again. If all stores with a replica
//! are full, the leader stays. Replicas are moved by `room`.

use super::leaders;
use super::map::StoreView;
use super::scheduler::{Findings, Pass, Proposal};

pub(super) fn propose(pass: &Pass) -> Proposal {
    let full: Vec<&StoreView> = pass.map.stores().filter(|store| store.full).collect();
    let mut found = Findings::default();
    for store in &full {
        // One at a time, so that the next choice takes this transfer into account.
        if leaders::evict(pass, store, &format!("{} is full", store.id), 1, &mut found) {
            break;
        }
    }
    found.proposal("region", || {
        let texts = full.iter().map(|store| match store.leaders.len() {
            0 => format!("{} is full and leads nothing", store.title()),
            led => format!("{} is full and still leads {led} regions", store.title()),
        });
        let texts: Vec<String> = texts.collect();
        if texts.is_empty() { "no store is full".to_owned() } else { texts.join("; ") }
    })
}
