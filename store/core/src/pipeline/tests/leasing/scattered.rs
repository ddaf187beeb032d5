//! What the registrations of a lease with keys in many regions write to the log.

use super::*;
use crate::pipeline::{LeaseClock, with_stored_ranges};

/// Registers the ranges of `regions` with one entry each. Returns the bytes of those entries, and the lease's record, which also
/// has its own region's range. After each entry, a replica that applies the log must have the leader's ranges.
fn register_all(regions: impl Iterator<Item = usize>, is_gate_open: bool) -> (usize, StoredLease) {
    let own = Region { id: 7, epoch: Some(EPOCH), end: user_key(b""), ..Region::default() };
    let mut script = PipelineFixture::leading_region(own, 10);
    script.pipeline.set_lease_clock(LeaseClock { ended_below: is_gate_open.then_some(0), ..LeaseClock::default() });
    script.work(1, LeaseCommand::Grant { id: 7, ttl: 10 }.into());
    script.go_on(10);
    let (mut bytes, mut replica) = (0, script.pipeline.lease_state(7).expect("a lease").row);
    for region in regions {
        let range = user_range(&format!("{region:04}"), &format!("{:04}", region + 1));
        script.work(2, LeaseCommand::Register { id: 7, range }.into());
        if !script.asks_nothing() {
            let (batch, _) = script.asked();
            script.numbered(batch, 10);
        }
        if script.effects.iter().any(|effect| matches!(effect, Effect::Propose { .. })) {
            let (entry, data) = script.proposed();
            bytes += data.len();
            for row in RegionEntry::decode(data.clone()).expect("an entry").leases {
                assert!(is_gate_open || !row.keeps_ranges, "the previous release would drop the stored ranges");
                let logged = row.lease.expect("a record");
                replica = if row.keeps_ranges { with_stored_ranges(&logged, replica.ranges) } else { logged };
            }
            script.apply((entry, data));
        }
        assert_eq!(script.answer(2), region_response::Result::RegisterLease(RegisterLeaseResponse { found: true }));
        assert_eq!(replica.ranges, script.pipeline.lease_state(7).expect("a lease").row.ranges);
    }
    (bytes, replica)
}

/// The numbers below `count`, in a scattered order. The step is a prime.
fn scattered(count: usize) -> impl Iterator<Item = usize> {
    (0..count).map(move |at| at * 367 % count)
}

#[test]
fn a_registration_logs_few_bytes_however_many_ranges_the_lease_has() {
    let (bytes, record) = register_all(scattered(960), true);
    assert!(bytes < 960 * 50, "{} bytes for a registration", bytes / 960);
    assert_eq!(record.ranges.len(), 1 + 1);
}

#[test]
fn a_revocation_still_asks_only_the_regions_of_a_scattered_lease() {
    let (bytes, record) = register_all(scattered(240).map(|at| 4 * at), true);
    assert!(bytes < 240 * 50, "{} bytes for a registration", bytes / 240);
    assert_eq!(record.ranges.len(), 1 + 240);
}

#[test]
fn replicas_close_the_same_gaps_as_the_leader() {
    let (bytes, record) = register_all(scattered(600).map(|at| 3 * at), true);
    assert!(bytes < 600 * 70, "{} bytes for a registration", bytes / 600);
    assert_eq!(record.ranges.len(), 256);
}

#[test]
fn whole_records_are_logged_while_the_gate_is_closed() {
    let (bytes, record) = register_all(scattered(64).map(|at| 15 * at), false);
    assert!(bytes > 64 * 400, "{} bytes for a registration", bytes / 64);
    assert_eq!(record.ranges.len(), 1 + 64);
}
