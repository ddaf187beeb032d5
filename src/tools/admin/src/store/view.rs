//! A store as shown in the output of admin commands.

use std::collections::BTreeMap;

use braid_control::admin::EVICT_LABEL;
use braid_control::pb::{DrainProgress, StoreState};
use braid_proto::id::StoreId;
use braid_proto::pb::store_stats::Full;
use serde::Serialize;

use crate::output::CommandOutput;
use crate::table::{TextTable, count, size, span};

#[derive(Clone, Debug, Serialize)]
pub struct StoreStateView {
    pub id: u64,
    pub name: String,
    /// "up", "unreachable", "disconnected", "down" or "removed".
    pub state: String,
    pub peer_addr: String,
    pub labels: BTreeMap<String, String>,
    /// The labels by which its replicas are placed: also those that follow from its address.
    pub location: BTreeMap<String, String>,
    pub version: String,
    pub seconds_since_heartbeat: u64,
    /// Its share of the data relative to other stores.
    pub weight: f64,
    /// Regions and leaders, as reported by the store itself.
    pub regions: u32,
    pub leaders: u32,
    pub used_bytes: u64,
    pub available_bytes: u64,
    pub capacity_bytes: u64,
    /// Free bytes of its disk, whatever its quota is.
    pub disk_free_bytes: u64,
    /// Replicas on this store and their total size, as reported by the leaders of their regions.
    pub replicas: u32,
    pub replica_bytes: u64,
    /// Replicas here that lead, as reported by themselves. The JSON output has `leaders` instead.
    #[serde(skip)]
    pub leading: u32,
    pub ops_per_second: u64,
    pub written_per_second: u64,
    /// Peers that are being moved to and from this store.
    pub receiving: u32,
    pub sending: u32,
    /// It rejects puts. `health` has the reason.
    #[serde(skip)]
    pub is_full: bool,
    /// Whether an administrator has evicted its leaders.
    pub evicts_leaders: bool,
    /// Set while the store is being drained.
    pub drain: Option<DrainView>,
    /// Why regions may depend on this store that `replicas` does not count. Empty if placement knows every region.
    pub unknown: String,
}

#[derive(Clone, Debug, Default, Serialize)]
pub struct DrainView {
    pub seconds: u64,
    pub replicas_at_start: u32,
    pub replicas_left: u32,
    pub leaders_left: u32,
    pub bytes_left: u64,
    /// Why nothing is moving; empty if something is.
    pub waits_for: String,
    /// About how long the rest will take, if that is known.
    pub seconds_left: Option<u64>,
}

impl From<StoreState> for StoreStateView {
    fn from(state: StoreState) -> Self {
        let mut store = state.store.unwrap_or_default();
        // `Gate::Since0_8`: a server of 0.7.0 lists an eviction only as this label.
        let has_label = store.labels.get(EVICT_LABEL.0).is_some_and(|value| value == EVICT_LABEL.1);
        let evicts_leaders = state.evicts_leaders.unwrap_or(has_label);
        store.labels.retain(|name, _| !evicts_leaders || name != EVICT_LABEL.0);
        let stats = state.stats.unwrap_or_default();
        Self {
            id: store.id,
            name: state.name,
            state: state.state,
            peer_addr: store.peer_addr,
            labels: store.labels.into_iter().collect(),
            location: state.location.into_iter().collect(),
            version: store.version,
            seconds_since_heartbeat: state.seconds_since_heartbeat,
            weight: state.weight,
            regions: stats.regions,
            leaders: stats.leaders,
            used_bytes: stats.used_bytes,
            available_bytes: stats.available_bytes,
            capacity_bytes: stats.capacity_bytes,
            disk_free_bytes: stats.disk_free_bytes,
            replicas: state.replicas,
            replica_bytes: state.bytes,
            leading: state.leaders,
            ops_per_second: state.ops_per_second,
            written_per_second: state.written_per_second,
            receiving: state.receiving,
            sending: state.sending,
            is_full: stats.full() != Full::NotFull,
            evicts_leaders,
            drain: state.drain.map(|drain| DrainView::new(drain, state.bytes)),
            unknown: state.unknown,
        }
    }
}

impl DrainView {
    fn new(drain: DrainProgress, bytes_left: u64) -> Self {
        Self {
            seconds: drain.seconds,
            replicas_at_start: drain.replicas_at_start,
            replicas_left: drain.replicas_left,
            leaders_left: drain.leaders_left,
            bytes_left,
            waits_for: drain.waits_for,
            seconds_left: Some(drain.seconds_left).filter(|seconds| *seconds > 0),
        }
    }

    /// Whether nothing is left to move.
    pub fn is_done(&self) -> bool {
        self.replicas_left == 0 && self.leaders_left == 0
    }

    /// The share that is done, 0 to 1.
    pub fn share(&self) -> f64 {
        let (left, all) = (self.replicas_left, self.replicas_at_start.max(self.replicas_left));
        if all == 0 { 1.0 } else { 1.0 - f64::from(left) / f64::from(all) }
    }

    pub fn shown(&self) -> String {
        if self.is_done() {
            return "empty".to_owned();
        }
        let waits = if self.waits_for.is_empty() { String::new() } else { format!("; waiting: {}", self.waits_for) };
        let leaders = count(self.leaders_left.into(), "leader");
        let time = self.seconds_left.map(|seconds| format!("; about {} to go", span(seconds))).unwrap_or_default();
        let (left, all, bytes) = (self.replicas_left, self.replicas_at_start, size(self.bytes_left));
        format!("{left} of {all} replicas left, {bytes}, {leaders}{time}{waits}")
    }
}

impl StoreStateView {
    pub fn table() -> TextTable {
        TextTable::new(&[
            "STORE", "ID", "STATE", "HEARD", "ADDRESS", "REGIONS", "LEADERS", "USED", "FREE", "WEIGHT", "LABELS",
            "VERSION",
        ])
    }

    pub fn row(&self, table: &mut TextTable) {
        table.row(vec![
            self.name.clone(),
            StoreId(self.id).to_string(),
            self.state(),
            self.heard(),
            self.peer_addr.clone(),
            self.regions.to_string(),
            self.leaders.to_string(),
            size(self.used_bytes),
            size(self.available_bytes),
            self.weight.to_string(),
            self.labels(),
            self.version.clone(),
        ]);
    }

    pub fn live_table() -> TextTable {
        TextTable::new(&["STORE", "ID", "STATE", "LEADERS", "REPLICAS", "OPS/S", "USED", "FREE"])
    }

    pub fn live_row(&self, table: &mut TextTable) {
        let since = span(self.seconds_since_heartbeat);
        let state = if self.is_up() { self.state.clone() } else { format!("{} for {since}", self.state) };
        table.row(vec![
            self.name.clone(),
            StoreId(self.id).to_string(),
            self.with_more(state),
            self.leading.to_string(),
            self.replicas.to_string(),
            self.ops_per_second.to_string(),
            size(self.used_bytes),
            size(self.available_bytes),
        ]);
    }

    pub fn details(&self) -> TextTable {
        let mut sheet = TextTable::details();
        sheet.add_field("store", &self.name);
        sheet.add_field("id", StoreId(self.id));
        sheet.add_field("state", &self.state);
        sheet.add_field("last heard from", self.heard());
        sheet.add_field("address", &self.peer_addr);
        sheet.add_field("version", &self.version);
        sheet.add_field_lines("labels", self.labels.iter().map(label), "none");
        sheet.add_field_lines("location", self.location.iter().map(label), "unknown");
        sheet.add_field("weight", self.weight);
        sheet.add_field("disk used", size(self.used_bytes));
        sheet.add_field("disk free", size(self.disk_free_bytes));
        sheet.add_field(
            "room for puts",
            format_args!("{} of {}", size(self.available_bytes), size(self.capacity_bytes)),
        );
        let leaders = count(self.leaders.into(), "leader");
        sheet.add_field("regions", format_args!("{}, {leaders}, as reported by the store", self.regions));
        let replicas = count(self.replicas.into(), "replica");
        sheet.add_field("replicas", format_args!("{replicas}, {}, as reported by leaders", size(self.replica_bytes)));
        if !self.unknown.is_empty() {
            sheet.add_field("may hold more", &self.unknown);
        }
        sheet.add_field("reads and writes", format_args!("{} per second", self.ops_per_second));
        sheet.add_field("written", format_args!("{} per second", size(self.written_per_second)));
        sheet.add_field("moving", format_args!("{} in, {} out", count(self.receiving.into(), "replica"), self.sending));
        if self.evicts_leaders {
            sheet.add_field("leaders", "evicted");
        }
        match &self.drain {
            None => sheet.add_field("drain", "none"),
            Some(drain) => {
                sheet.add_field("drain", format_args!("{}; started {} ago", drain.shown(), span(drain.seconds)))
            }
        }
        sheet
    }

    /// Whether it sent a heartbeat recently, and can be reached.
    pub fn is_up(&self) -> bool {
        self.state == "up"
    }

    /// Whether it was removed for good.
    pub fn is_removed(&self) -> bool {
        self.state == "removed"
    }

    /// `name (s3)`.
    pub fn title(&self) -> String {
        StoreId(self.id).with_name(&self.name)
    }

    fn state(&self) -> String {
        self.with_more(self.state.clone())
    }

    /// The state, with what else matters about the store.
    fn with_more(&self, state: String) -> String {
        let state = if self.is_full { format!("{state}, full") } else { state };
        let state = if self.evicts_leaders { format!("{state}, leaders evicted") } else { state };
        match &self.drain {
            None => state,
            Some(drain) if drain.is_done() => format!("{state}, drained"),
            Some(drain) => format!("{state}, draining: {} left", drain.replicas_left),
        }
    }

    fn heard(&self) -> String {
        format!("{} ago", span(self.seconds_since_heartbeat))
    }

    fn labels(&self) -> String {
        self.labels.iter().map(label).collect::<Vec<_>>().join(",")
    }
}

fn label((name, value): (&String, &String)) -> String {
    format!("{name}={value}")
}

#[derive(Serialize)]
pub struct StoreShow {
    pub store: StoreStateView,
}

impl CommandOutput for StoreShow {
    fn text(&self) -> String {
        self.store.details().to_string()
    }
}

#[cfg(test)]
pub mod tests {
    use braid_proto::pb::{Store, StoreStats};

    use super::*;

    /// A store of that id with five replicas.
    pub fn store(id: u64, state: &str, drain: Option<DrainProgress>) -> StoreStateView {
        let labels = [("zone".to_owned(), "a".to_owned()), ("rack".to_owned(), "7".to_owned())];
        StoreStateView::from(StoreState {
            store: Some(Store {
                id,
                peer_addr: "10.0.0.1:2380".to_owned(),
                labels: labels.into(),
                ..Default::default()
            }),
            stats: Some(StoreStats { capacity_bytes: 1 << 30, regions: 5, leaders: 2, ..Default::default() }),
            state: state.to_owned(),
            weight: 1.5,
            replicas: 5,
            bytes: 3 << 20,
            name: format!("store-{id}"),
            drain,
            ..Default::default()
        })
    }

    #[test]
    fn a_store_shows_its_drain() {
        let drain = DrainProgress { replicas_at_start: 8, replicas_left: 2, leaders_left: 1, ..Default::default() };
        let waiting = DrainProgress { waits_for: "the drain scheduler is paused".to_owned(), ..drain.clone() };
        let draining = store(4, "up", Some(drain));
        assert_eq!(draining.state(), "up, draining: 2 left");
        let view = draining.drain.clone().unwrap();
        assert_eq!((view.share(), view.shown().as_str()), (0.75, "2 of 8 replicas left, 3.0 MiB, 1 leader"));
        let waiting = DrainView::new(waiting, 3 << 20).shown();
        assert_eq!(waiting, "2 of 8 replicas left, 3.0 MiB, 1 leader; waiting: the drain scheduler is paused");
        let empty = DrainProgress { replicas_at_start: 8, ..Default::default() };
        assert_eq!(store(4, "up", Some(empty)).state(), "up, drained");
        assert_eq!(StoreStateView { is_full: true, ..store(4, "up", None) }.state(), "up, full");
        let sheet = StoreShow { store: draining }.text();
        assert!(sheet.contains("labels            rack=7\n                  zone=a\n"), "{sheet}");
    }

    #[test]
    fn programs_get_numbers_and_null() {
        let json = serde_json::to_value(StoreShow { store: store(3, "down", None) }).unwrap();
        assert_eq!(json["store"]["weight"], 1.5);
        assert_eq!(json["store"]["labels"]["zone"], "a");
        assert!(json["store"]["drain"].is_null());
        assert_eq!(json["store"]["replicas"], 5);
    }
}
