//! Full reports in several heartbeats: what a store leads is known only when the last part has arrived.
//!
//! What each part says about regions is used at once. But only all parts together show that the store leads nothing else, so until then
//! they are treated like reports of changes. If this leader of placement misses a part, for example because it was elected in between, or
//! receives one twice, the report is incomplete, and the store is asked to repeat it.

use std::collections::{HashMap, HashSet};

use braid_proto::id::{RegionId, StoreId};
use braid_proto::pb::{RegionReport, StoreHeartbeatRequest};

/// Full reports that are arriving, by store.
#[derive(Debug, Default)]
pub(super) struct PartialReports(HashMap<StoreId, PartialReport>);

/// The parts of a store's report that have arrived. This has as many ids as the store leads regions, until its next heartbeat.
#[derive(Debug, Default)]
struct PartialReport {
    incarnation: u64,
    next: u32,
    led: HashSet<RegionId>,
}

impl PartialReports {
    /// Records a heartbeat. Afterwards it is `full` if it completes a report.
    pub(super) fn on_heartbeat(&mut self, beat: &mut StoreHeartbeatRequest) {
        let store = StoreId(beat.store_id);
        let before = self.0.remove(&store);
        let begun = match beat.full {
            true if !beat.more => return,
            true => Some(PartialReport { incarnation: beat.incarnation, ..PartialReport::default() }),
            false => before.filter(|begun| (begun.incarnation, begun.next) == (beat.incarnation, beat.part)),
        };
        let Some(mut begun) = begun else { return };
        begun.next += 1;
        begun.led.extend(beat.leaders.iter().filter_map(led));
        beat.full = !beat.more;
        self.0.insert(store, begun);
    }

    /// The regions named in the earlier parts of a complete report.
    pub(super) fn end(&mut self, store: StoreId) -> HashSet<RegionId> {
        self.0.remove(&store).map(|begun| begun.led).unwrap_or_default()
    }
}

fn led(report: &RegionReport) -> Option<RegionId> {
    report.region.as_ref().map(|region| region.region_id())
}

#[cfg(test)]
mod tests {
    use braid_proto::pb::Region;

    use super::*;

    /// A part of a report by store 1: its number, whether it starts a report, whether more parts follow, and a region.
    fn beat(part: u32, full: bool, more: bool, region: u64) -> StoreHeartbeatRequest {
        let region = Region { id: region, ..Region::default() };
        let leaders = vec![RegionReport { region: Some(region), ..RegionReport::default() }];
        StoreHeartbeatRequest { store_id: 1, incarnation: 5, part, full, more, leaders, ..Default::default() }
    }

    /// Whether each heartbeat completed a report, and the regions in its earlier parts.
    fn take_all(beats: &[StoreHeartbeatRequest]) -> (Vec<bool>, Vec<u64>) {
        let mut parts = PartialReports::default();
        let complete = beats.iter().cloned().map(|mut beat| {
            parts.on_heartbeat(&mut beat);
            beat.full
        });
        let complete = complete.collect();
        let mut led: Vec<u64> = parts.end(StoreId(1)).into_iter().map(|id| id.0).collect();
        led.sort_unstable();
        (complete, led)
    }

    #[test]
    fn only_all_parts_together_are_a_full_report() {
        let (first, second, last) = (beat(0, true, true, 7), beat(1, false, true, 8), beat(2, false, false, 9));
        let of =
            |beats: &[&StoreHeartbeatRequest]| take_all(&beats.iter().map(|beat| (*beat).clone()).collect::<Vec<_>>());
        assert_eq!(of(&[&first, &second, &last]), (vec![false, false, true], vec![7, 8, 9]));
        assert_eq!(of(&[&second, &last]).0, [false, false], "another member led when the report started");
        assert_eq!(of(&[&first, &last]).0, [false, false], "the second was lost");
        assert_eq!(of(&[&first, &second, &second, &last]).0, [false; 4], "one part arrived twice");
        assert_eq!(of(&[&first, &second, &first, &second, &last]).0, [false, false, false, false, true]);
        let restarted = StoreHeartbeatRequest { incarnation: 6, ..second.clone() };
        assert_eq!(of(&[&first, &restarted, &last]).0, [false; 3]);
    }

    #[test]
    fn one_heartbeat_is_what_it_says() {
        assert_eq!(take_all(&[beat(0, true, false, 7)]), (vec![true], vec![]));
        assert_eq!(take_all(&[beat(0, false, false, 7)]), (vec![false], vec![]));
        let given_up = [beat(0, true, true, 7), beat(0, false, false, 8), beat(1, false, false, 9)];
        assert_eq!(take_all(&given_up), (vec![false; 3], vec![]), "a change between the parts ends the report");
    }
}
