//! Divides the region reports of a heartbeat into messages of a size that placement accepts.
//!
//! In a full report, the first part has `full` set and the others are numbered, so that placement knows when it has all of them. Changes
//! need no numbers: each of their parts is a heartbeat like any other.

use braid_proto::pb::{CensusPart, Holdings, QuotaReport, RegionReport, StoreHeartbeatRequest};
use prost::Message as _;

/// Bytes of reports in one heartbeat. gRPC accepts 4 MiB, but this much blocks placement for a shorter time.
const PART_BYTES: usize = 1 << 20;

/// The heartbeats that contain all of `leaders`; at least one. Everything else is copied from `beat`, but its lists and `times`
/// are only in the first one. A census follows in heartbeats of its own.
pub fn parts(mut beat: StoreHeartbeatRequest, leaders: Vec<RegionReport>) -> Vec<StoreHeartbeatRequest> {
    let census = beat.holdings.as_mut().and_then(|holdings| holdings.census.take());
    let later = StoreHeartbeatRequest {
        holdings: beat.holdings.clone().map(|holdings| Holdings { missed: Vec::new(), ..holdings }),
        full: false,
        lonely: Vec::new(),
        leaderless: Vec::new(),
        unled: Vec::new(),
        absorbed: Vec::new(),
        times: None,
        quotas: beat.quotas.clone().map(|quotas| QuotaReport { usage: None, ..quotas }),
        ..beat.clone()
    };
    let (whole, mut parts, mut bytes) = (beat.full, vec![beat], 0);
    for report in leaders {
        let size = report.encoded_len();
        if bytes > 0 && bytes + size > PART_BYTES {
            let part = if whole { parts.len() as u32 } else { 0 };
            parts.push(StoreHeartbeatRequest { part, ..later.clone() });
            bytes = 0;
        }
        bytes += size;
        if let Some(last) = parts.last_mut() {
            last.leaders.push(report);
        }
    }
    let count = parts.len();
    parts.iter_mut().take(count - 1).for_each(|part| part.more = whole);
    for census in census.into_iter().flat_map(divide) {
        let mut part = later.clone();
        part.holdings.get_or_insert_default().census = Some(census);
        parts.push(part);
    }
    parts
}

fn divide(census: CensusPart) -> Vec<CensusPart> {
    let (mut parts, mut replicas, mut bytes) = (Vec::new(), Vec::new(), 0);
    for replica in census.replicas {
        let size = replica.encoded_len();
        if bytes > 0 && bytes + size > PART_BYTES {
            parts.push(CensusPart { number: parts.len() as u32, more: true, replicas: std::mem::take(&mut replicas) });
            bytes = 0;
        }
        bytes += size;
        replicas.push(replica);
    }
    parts.push(CensusPart { number: parts.len() as u32, more: false, replicas });
    parts
}

#[cfg(test)]
mod tests {
    use braid_proto::pb::{Region, StalePeer};

    use super::*;

    fn report(id: u64, key_bytes: usize) -> RegionReport {
        let region = Region { id, start: vec![b'k'; key_bytes].into(), ..Region::default() };
        RegionReport { region: Some(region), ..RegionReport::default() }
    }

    /// For each part whether it is full, its number, whether more follow, and how many reports it has.
    fn cut(full: bool, reports: impl Iterator<Item = RegionReport>) -> Vec<(bool, u32, bool, usize)> {
        let lonely = vec![StalePeer::default()];
        let beat = StoreHeartbeatRequest { full, store_id: 7, lonely, ..StoreHeartbeatRequest::default() };
        let parts = parts(beat, reports.collect());
        assert!(parts.iter().all(|part| part.store_id == 7 && part.encoded_len() < 2 * PART_BYTES));
        assert_eq!(parts.iter().map(|part| part.lonely.len()).sum::<usize>(), 1, "it is named once");
        parts.iter().map(|part| (part.full, part.part, part.more, part.leaders.len())).collect()
    }

    #[test]
    fn what_fits_is_one_heartbeat() {
        assert_eq!(cut(true, [].into_iter()), [(true, 0, false, 0)]);
        assert_eq!(cut(false, (0..100).map(|id| report(id, 100))), [(false, 0, false, 100)]);
        assert_eq!(cut(true, (0..100).map(|id| report(id, 100))), [(true, 0, false, 100)]);
    }

    #[test]
    fn a_full_report_has_numbered_parts_and_changes_have_none() {
        let large = || (0..5).map(|id| report(id, PART_BYTES / 3));
        assert_eq!(cut(true, large()), [(true, 0, true, 2), (false, 1, true, 2), (false, 2, false, 1)]);
        assert_eq!(cut(false, large()), [(false, 0, false, 2), (false, 0, false, 2), (false, 0, false, 1)]);
        assert_eq!(cut(true, (0..20_000).map(|id| report(id, 200))).iter().map(|part| part.3).sum::<usize>(), 20_000);
    }

    #[test]
    fn a_report_above_the_bound_goes_alone() {
        let reports = [report(1, 9), report(2, PART_BYTES + 9), report(3, 9)];
        assert_eq!(cut(true, reports.into_iter()).iter().map(|part| part.3).collect::<Vec<_>>(), [1, 1, 1]);
    }
}
