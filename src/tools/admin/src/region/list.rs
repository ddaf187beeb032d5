//! `braid admin region list`.

use std::cmp::Reverse;

use anyhow::{Result, bail};
use braid_control::pb::{RegionListRequest, RegionState, StoreListRequest, StoreState};
use braid_proto::key::user_key;
use braid_proto::pb::RegionReport;
use braid_proto::quota::key_range;
use bytes::Bytes;
use serde::Serialize;

use super::totals::RegionTotals;
use super::view::RegionStateView;
use crate::args::region::{RegionListFlags, RegionSortArg};
use crate::args::types::KeyArg;
use crate::connection::AdminSession;
use crate::output::CommandOutput;

/// Regions in the requested order.
#[derive(Serialize)]
pub struct RegionList {
    regions: Vec<RegionStateView>,
    #[serde(flatten)]
    totals: RegionTotals,
}

/// Converts a range of etcd keys to internal keys. Empty means unbounded.
pub fn bounds(start: Option<&KeyArg>, end: Option<&KeyArg>) -> Result<(Bytes, Bytes)> {
    if let (Some(start), Some(end)) = (start, end)
        && start.0 >= end.0
    {
        bail!("--start must sort before --end");
    }
    let internal = |key: Option<&KeyArg>| key.map(|key| user_key(&key.0)).unwrap_or_default();
    Ok((internal(start), internal(end)))
}

/// `store_id` is that of `--store`, or 0.
pub async fn run(connection: &mut AdminSession, args: &RegionListFlags, store_id: u64) -> Result<RegionList> {
    let (start, end) =
        match args.prefix.as_ref().filter(|prefix| !prefix.0.is_empty()).map(|prefix| key_range(&prefix.0)) {
            Some(range) => (range.start, range.end),
            None => bounds(args.start.as_ref(), args.end.as_ref())?,
        };
    let request = RegionListRequest {
        start,
        end,
        store_id,
        region_id: 0,
        lagging: false,
        limit: args.limit.filter(|_| args.sort.is_none()).unwrap_or(0),
    };
    let mut answer = connection.query(request).await?;
    if let Some(sort) = args.sort {
        answer.regions.sort_by_key(|region| Reverse(region.report.as_ref().map(|report| amount(report, sort))));
        answer.regions.truncate(args.limit.map_or(usize::MAX, |limit| limit as usize));
    }
    Ok(RegionList::new(&answer.regions, &connection.query(StoreListRequest {}).await?.stores))
}

impl RegionList {
    fn new(regions: &[RegionState], stores: &[StoreState]) -> Self {
        let totals = RegionTotals::new(regions, stores);
        let names = totals.unique_names();
        let regions = regions.iter().map(|region| RegionStateView::from(region).with_store_names(&names)).collect();
        Self { regions, totals }
    }
}

fn amount(report: &RegionReport, sort: RegionSortArg) -> u64 {
    match sort {
        RegionSortArg::Size => report.approximate_bytes,
        RegionSortArg::Keys => report.approximate_keys,
        RegionSortArg::Load => report.ops_per_second,
        RegionSortArg::Written => report.written_per_second,
    }
}

impl CommandOutput for RegionList {
    fn text(&self) -> String {
        let mut table = RegionStateView::table();
        self.regions.iter().for_each(|region| region.row(&mut table));
        format!("{table}\n{}", self.totals.text())
    }
}

#[cfg(test)]
mod tests {
    use braid_proto::pb::{Peer, Region, Store};
    use serde_json::json;

    use super::*;

    #[test]
    fn stores_are_named_and_have_totals() {
        let region = |(id, stores): (u64, [u64; 2])| {
            let peers = stores.iter().map(|store| Peer::voter(id * 10 + store, *store)).collect();
            let region = Some(Region { id, peers, ..Region::default() });
            let report =
                RegionReport { region, approximate_bytes: id << 20, approximate_keys: id, ..Default::default() };
            RegionState { report: Some(report), leader_store: stores[0], operator: None }
        };
        let store = |(id, name): (u64, &str)| StoreState {
            store: Some(Store { id, ..Store::default() }),
            name: name.to_owned(),
            ..StoreState::default()
        };
        let stores = [(1, "disk"), (2, "twin"), (3, "twin"), (4, "idle")].map(store);
        let list = RegionList::new(&[(1, [1, 2]), (2, [3, 1])].map(region), &stores);
        let (text, fields) = (list.text(), serde_json::to_value(&list).unwrap());
        assert!(text.contains("p11@disk p12@s2  disk ") && text.contains("p23@s3 p21@disk  s3 "), "{text}");
        assert!(text.ends_with("2 regions listed, with about 3 keys and 3.0 MiB in one replica\n"), "{text}");
        assert_eq!(fields["total"], json!({"regions": 2, "approximate_bytes": 3 << 20, "approximate_keys": 3}));
        assert_eq!(
            fields["stores"][0],
            json!({"id": 1, "name": "disk", "leaders": 1, "regions": 2, "approximate_bytes": 3 << 20, "approximate_keys": 3})
        );
        assert_eq!((fields["stores"][3].is_null(), &fields["regions"][0]["peers"][0]["store"]), (true, &json!(1)));
    }

    #[test]
    fn ranges_are_internal_keys() {
        let key = |text: &str| text.parse::<KeyArg>().unwrap();
        let (start, end) = bounds(Some(&key("a")), Some(&key("b"))).unwrap();
        assert_eq!((&start[..], &end[..]), (&b"\x20a"[..], &b"\x20b"[..]));
        assert_eq!(bounds(None, None).unwrap(), (Bytes::new(), Bytes::new()));
        for (start, end) in [("b", "a"), ("a", "a")] {
            let error = bounds(Some(&key(start)), Some(&key(end))).unwrap_err().to_string();
            assert_eq!(error, "--start must sort before --end");
        }
    }
}
