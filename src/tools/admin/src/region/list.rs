//! `braid admin region list`.

use std::cmp::Reverse;

use anyhow::{Result, bail};
use braid_proto::key::user_key;
use braid_proto::pb::{RegionListRequest, RegionReport};
use bytes::Bytes;
use serde::Serialize;

use super::view::RegionStateView;
use crate::args::region::{RegionListArgs, RegionSortArg};
use crate::args::types::KeyArg;
use crate::connection::AdminSession;
use crate::output::CommandOutput;

/// Regions in the requested order.
#[derive(Serialize)]
pub struct RegionList {
    regions: Vec<RegionStateView>,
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

pub async fn run(connection: &mut AdminSession, args: RegionListArgs) -> Result<RegionList> {
    let (start, end) = bounds(args.start.as_ref(), args.end.as_ref())?;
    let store_id = args.store.map_or(0, |store| store.0);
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
    Ok(RegionList { regions: answer.regions.iter().map(RegionStateView::from).collect() })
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
        table.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
