//! A region as shown in the output of admin commands.

use std::collections::BTreeMap;

use braid_control::pb::RegionState;
use braid_proto::id::{PeerId, RegionId, StoreId};
use braid_proto::key::{TAG_LEASE, TAG_USER};
use braid_proto::pb::Region;
use braid_proto::region::COUNTED_BYTES_MAX;
use serde::Serialize;

use crate::key_text::escape;
use crate::operator::view::OperatorView;
use crate::table::{TextTable, size};

/// Tables cut longer bounds. JSON has them in full.
const BOUND_CHARS_MAX: usize = 200;

/// A region's epoch, keys and peers.
#[derive(Debug, Serialize)]
pub struct RegionShape {
    id: u64,
    conf_ver: u64,
    version: u64,
    start: RangeBoundView,
    end: RangeBoundView,
    peers: Vec<PeerView>,
}

/// A region with its leader's last report.
#[derive(Debug, Serialize)]
pub struct RegionStateView {
    #[serde(flatten)]
    shape: RegionShape,
    leader_store: Option<u64>,
    /// Whether a quorum of its voters responds.
    has_quorum: bool,
    term: u64,
    approximate_bytes: u64,
    approximate_keys: u64,
    ops_per_second: u64,
    written_per_second: u64,
    /// The oldest large delete that it is still applying.
    delete_revision: Option<i64>,
    /// An upper bound for the keys that large deletes have left, if it is known.
    delete_keys_left: Option<u64>,
    /// The operator in progress.
    operator: Option<OperatorView>,
}

#[derive(Debug, Serialize)]
struct PeerView {
    id: u64,
    store: u64,
    /// Shown instead of the store's id. In JSON, the names are in the list of stores.
    #[serde(skip)]
    store_name: Option<String>,
    learner: bool,
    /// Whether it has been silent for some seconds.
    down: bool,
    /// Whether it responds but lacks much of the log.
    catching_up: bool,
}

/// One end of a region's range.
#[derive(Debug, Serialize)]
struct RangeBoundView {
    /// The etcd key, with `\xNN` for bytes other than printable ASCII. Absent if the bound is not an etcd key.
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<String>,
    /// The internal key in hexadecimal. Empty means unbounded.
    internal_hex: String,
    #[serde(skip)]
    shown: String,
}

impl RangeBoundView {
    fn new(internal: &[u8], unbounded: &str) -> Self {
        let hex = |bytes: &[u8]| format!("{:x}", bytes::Bytes::copy_from_slice(bytes));
        let (key, shown) = match internal {
            [] => (None, unbounded.to_owned()),
            [TAG_USER, key @ ..] => (Some(escape(key)), format!("\"{}\"", escape(key))),
            [TAG_LEASE, lease @ ..] => (None, format!("lease {}", hex(lease))),
            other => (None, format!("internal {}", hex(other))),
        };
        Self { key, internal_hex: hex(internal), shown }
    }

    fn cell(&self) -> String {
        format!("{:.BOUND_CHARS_MAX$}{}", self.shown, if self.shown.len() > BOUND_CHARS_MAX { "..." } else { "" })
    }
}

impl From<&Region> for RegionShape {
    fn from(region: &Region) -> Self {
        let epoch = region.region_epoch();
        let peers = region.peers.iter();
        Self {
            id: region.id,
            conf_ver: epoch.conf_ver,
            version: epoch.version,
            start: RangeBoundView::new(&region.start, "(first)"),
            end: RangeBoundView::new(&region.end, "(last)"),
            peers: peers
                .map(|peer| PeerView {
                    id: peer.id,
                    store: peer.store_id,
                    store_name: None,
                    learner: peer.learner,
                    down: false,
                    catching_up: false,
                })
                .collect(),
        }
    }
}

impl From<&RegionState> for RegionStateView {
    fn from(state: &RegionState) -> Self {
        let report = state.report.clone().unwrap_or_default();
        let mut shape = RegionShape::from(&report.region.unwrap_or_default());
        for peer in &mut shape.peers {
            peer.down = report.down_peers.contains(&peer.id);
            peer.catching_up = report.catching_up.contains(&peer.id);
        }
        let voters = || shape.peers.iter().filter(|peer| !peer.learner);
        let has_quorum = voters().filter(|peer| !peer.down).count() > voters().count() / 2;
        Self {
            shape,
            has_quorum,
            leader_store: (state.leader_store != 0).then_some(state.leader_store),
            term: report.term,
            approximate_bytes: report.approximate_bytes,
            approximate_keys: report.approximate_keys,
            ops_per_second: report.ops_per_second,
            written_per_second: report.written_per_second,
            delete_revision: report.running_delete.map(|delete| delete.revision),
            delete_keys_left: report.running_delete.and_then(|delete| delete.keys_left),
            operator: state.operator.clone().map(OperatorView::from),
        }
    }
}

impl RegionShape {
    pub fn table() -> TextTable {
        TextTable::new(&["REGION", "EPOCH", "START", "END", "PEERS"])
    }

    pub fn row(&self, table: &mut TextTable) {
        table.row(self.cells());
    }

    /// `r7`.
    pub fn name(&self) -> String {
        RegionId(self.id).to_string()
    }

    /// Its first key and its end, as shown to people.
    pub fn bounds(&self) -> [String; 2] {
        [&self.start, &self.end].map(|bound| bound.shown.clone())
    }

    fn cells(&self) -> Vec<String> {
        vec![
            RegionId(self.id).to_string(),
            format!("e{}.{}", self.conf_ver, self.version),
            self.start.cell(),
            self.end.cell(),
            self.peers.iter().map(PeerView::shown).collect::<Vec<_>>().join(" "),
        ]
    }
}

impl RegionStateView {
    /// An empty table of regions with their reports.
    pub fn table() -> TextTable {
        TextTable::new(&[
            "REGION",
            "EPOCH",
            "START",
            "END",
            "PEERS",
            "LEADER",
            "TERM",
            "SIZE",
            "KEYS",
            "OPS/S",
            "UNDER WAY",
        ])
    }

    /// Shows the stores that are in `names` by name.
    pub fn with_store_names(mut self, names: &BTreeMap<u64, &str>) -> Self {
        for peer in &mut self.shape.peers {
            peer.store_name = names.get(&peer.store).map(|name| (*name).to_owned());
        }
        self
    }

    pub fn row(&self, table: &mut TextTable) {
        let mut cells = self.shape.cells();
        cells.extend([
            self.leader(),
            format!("t{}", self.term),
            format!("~{}", size(self.approximate_bytes)),
            self.keys("~"),
            self.ops_per_second.to_string(),
            self.operator.as_ref().map(OperatorView::step).unwrap_or_default(),
        ]);
        table.row(cells);
    }

    /// An empty table for a live display, with one line for each region on most terminals.
    pub fn live_table() -> TextTable {
        TextTable::new(&["REGION", "FROM", "LEADER", "STORES", "SIZE", "KEYS", "OPS/S"])
    }

    pub fn live_row(&self, table: &mut TextTable) {
        table.row(vec![
            RegionId(self.shape.id).to_string(),
            self.shape.start.shown.clone(),
            self.leader(),
            self.shape.peers.iter().map(PeerView::place).collect::<Vec<_>>().join(" "),
            format!("~{}", size(self.approximate_bytes)),
            self.keys("~"),
            self.ops_per_second.to_string(),
        ]);
    }

    pub fn has_leader(&self) -> bool {
        self.leader_store.is_some()
    }

    /// Whether all its replicas are up and have caught up.
    pub fn is_whole(&self) -> bool {
        self.shape.peers.iter().all(|peer| !peer.down && !peer.catching_up)
    }

    pub fn details(&self) -> TextTable {
        let (mut sheet, shape) = (TextTable::details(), &self.shape);
        sheet.add_field("region", RegionId(shape.id));
        sheet.add_field("epoch", format_args!("e{}.{}", shape.conf_ver, shape.version));
        sheet.add_field("first key", &shape.start.shown);
        sheet.add_field("end", &shape.end.shown);
        sheet.add_field("leader", self.leader());
        sheet.add_field("term", format_args!("t{}", self.term));
        sheet.add_field_lines("peers", shape.peers.iter().map(PeerView::shown), "none");
        sheet.add_field("size", format_args!("about {}", size(self.approximate_bytes)));
        sheet.add_field("keys", self.keys("about "));
        sheet.add_field("reads and writes", format_args!("{} per second", self.ops_per_second));
        sheet.add_field("written", format_args!("{} per second", size(self.written_per_second)));
        if let Some(revision) = self.delete_revision {
            let left = self.delete_keys_left.map(|keys| format!(", up to {keys} keys left")).unwrap_or_default();
            sheet.add_field("large delete", format_args!("revision {revision}{left}"));
        }
        match &self.operator {
            None => sheet.add_field("under way", "nothing"),
            Some(operator) => operator.on(&mut sheet),
        }
        sheet
    }

    /// The number of keys, after `mark` if it is an estimate.
    fn keys(&self, mark: &str) -> String {
        let mark = if self.approximate_bytes > COUNTED_BYTES_MAX { mark } else { "" };
        format!("{mark}{}", self.approximate_keys)
    }

    fn leader(&self) -> String {
        match self.leader_store {
            Some(store) => {
                let peer = self.shape.peers.iter().find(|peer| peer.store == store);
                peer.map_or_else(|| StoreId(store).to_string(), PeerView::store_title)
            }
            None if self.has_quorum => "none".to_owned(),
            None => "no quorum".to_owned(),
        }
    }
}

impl PeerView {
    fn shown(&self) -> String {
        format!("{}@{}", PeerId(self.id), self.place())
    }

    /// The peer's store, and any problems.
    fn place(&self) -> String {
        let learner = if self.learner { ",learner" } else { "" };
        let down = if self.down { ",down" } else { "" };
        let behind = if self.catching_up { ",catching-up" } else { "" };
        format!("{}{learner}{down}{behind}", self.store_title())
    }

    fn store_title(&self) -> String {
        self.store_name.clone().unwrap_or_else(|| StoreId(self.store).to_string())
    }
}

#[cfg(test)]
mod tests {
    use braid_proto::pb::{Peer, RegionReport, RunningDelete};

    use super::*;

    #[test]
    fn a_region_without_a_quorum_says_so() {
        let leader = |leader_store, down: &[u64]| {
            let peers = (1..=3).map(|id| Peer::voter(id, id)).chain([Peer::learner(4, 4)]).collect();
            let region = Some(Region { id: 7, peers, ..Region::default() });
            let report = RegionReport { region, down_peers: down.to_vec(), ..RegionReport::default() };
            let state = RegionState { report: Some(report), leader_store, ..RegionState::default() };
            RegionStateView::from(&state).leader()
        };
        assert_eq!(leader(2, &[1]), "s2");
        assert_eq!(leader(0, &[1]), "none");
        assert_eq!(leader(0, &[1, 2]), "no quorum");
        assert_eq!(leader(0, &[1, 4]), "none", "a learner does not count");
    }

    #[test]
    fn a_running_delete_is_shown_with_its_remaining_keys() {
        let running_delete = Some(RunningDelete { revision: 7, keys_left: Some(900) });
        let report = Some(RegionReport { running_delete, ..RegionReport::default() });
        let view = RegionStateView::from(&RegionState { report, ..RegionState::default() });
        assert!(view.details().to_string().contains("revision 7, up to 900 keys left"));
        assert_eq!(serde_json::to_value(&view).unwrap()["delete_keys_left"], 900);
    }

    #[test]
    fn estimates_are_marked_for_people_only() {
        for (mib, cells) in [(1, "~1.0 MiB  7"), (17, "~17.0 MiB  ~7")] {
            let report = RegionReport { approximate_bytes: mib << 20, approximate_keys: 7, ..RegionReport::default() };
            let view = RegionStateView::from(&RegionState { report: Some(report), ..RegionState::default() });
            let mut table = RegionStateView::live_table();
            view.live_row(&mut table);
            assert!(table.to_string().contains(cells), "{table}");
            assert_eq!(serde_json::to_value(&view).unwrap()["approximate_keys"], 7);
        }
    }

    #[test]
    fn the_console_marks_the_same_counts() {
        let line = format!("const COUNTED_BYTES_MAX = {} << 20;", COUNTED_BYTES_MAX >> 20);
        assert!(include_str!("../../../../../proxy/console/regions.js").contains(&line));
    }

    #[test]
    fn bounds_show_etcd_keys_as_such() {
        let shown = |internal: &[u8]| RangeBoundView::new(internal, "(first)").shown;
        assert_eq!(shown(b""), "(first)");
        assert_eq!(shown(b"\x20pods/a\x00"), "\"pods/a\\x00\"");
        assert_eq!(shown(b"\x20"), "\"\"");
        assert_eq!(shown(b"\x10\x00\x01"), "lease 0001");
        assert_eq!(shown(b"\x21"), "internal 21");
    }

    #[test]
    fn long_bounds_are_cut_in_tables_only() {
        let shape = RegionShape::from(&Region { start: vec![TAG_USER; 70_001].into(), ..Region::default() });
        assert_eq!((shape.cells()[2].len(), shape.start.key.unwrap().len()), (BOUND_CHARS_MAX + 3, 70_000));
    }
}
