//! Writes entries, rows and answers in the old forms until the cluster version allows `Gate::Since0_7`. So members of 0.6.0 apply the same
//! log and install the same raft snapshots, and a downgrade finds its data.

use std::collections::BTreeSet;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use braid_control::admin::EVICT_LABEL;
use braid_control::alarm::{OLD_RESTORE_ALARM, UNFINISHED_MOVE};
use braid_control::pb::placement_command::Op;
use braid_control::pb::{
    FoundCluster, HistoryHold, PendingUpgrade, PlannerNote, QuotaLimit, RestoreState, SetScheduling, StoredBackupState,
    StoredCluster, StoredScheduling,
};
use braid_planner::handover_notes::HandoverNote;
use braid_proto::cluster_version::Gate;
use braid_proto::pb::{ClosedBy, MemberList, RaisedAlarm};
use braid_proto::quota;
use prost::Message as _;

use super::{BACKUP_STATE_PREFIX, FORMAT, NOTE_PREFIX, UPGRADE_FINALIZING, UPGRADE_HELD, UPGRADE_READY_PREFIX};
use crate::state::PlacementState;
use crate::state::rows::{StateRow, stored_labels, stored_store};

fn has_risen(state: &PlacementState) -> bool {
    state.version.allows(Gate::Since0_7)
}

/// The entry to propose for `op`.
///
/// An old entry replaces two parts of the state together: the members and `ClosedBy`, or the holds and the checkpoint. The other part is
/// taken from `state`, so these operations and `SetUpgrade` must be proposed one at a time (`PlacementContext::lock_changes`).
pub fn entry(state: &PlacementState, op: Op) -> Op {
    if has_risen(state) {
        return op;
    }
    match op {
        Op::ListProxy(listed) => Op::FoundCluster(FoundCluster { old_proxy: Some(listed), ..FoundCluster::default() }),
        Op::SetMembers(members) => Op::OldSetMembers(member_list(members, state.closed_by)),
        Op::SetClosedBy(closed_by) => Op::OldSetMembers(member_list(state.member_list.clone(), closed_by)),
        Op::SetStore(mut set) => {
            match set.evict_leaders.take() {
                Some(true) => _ = set.labels.insert(EVICT_LABEL.0.to_owned(), EVICT_LABEL.1.to_owned()),
                Some(false) => _ = set.labels.entry(EVICT_LABEL.0.to_owned()).or_default(),
                None => {}
            }
            Op::SetStore(set)
        }
        Op::SetQuotas(set) => {
            let setting = |QuotaLimit { prefix, limit_bytes }| {
                (quota::setting_name(&prefix), limit_bytes.map(|limit| limit.to_string()).unwrap_or_default())
            };
            let settings = set.quotas.into_iter().map(setting).collect();
            Op::SetScheduling(SetScheduling { settings, ..SetScheduling::default() })
        }
        Op::SetHolds(set) => replace_names(&state.old_backup_names, &backup_names(set.holds, state.restore.clone())),
        Op::SetRestore(restore) => replace_names(&state.old_backup_names, &backup_names(state.holds.clone(), restore)),
        Op::SetUpgrade(upgrade) => replace_names(&upgrade_names(state.upgrade), &upgrade_names(upgrade)),
        Op::ChangeNotes(change) => {
            let name = |note: PlannerNote| note_name(&HandoverNote::from_stored(note).expect("a note of this release"));
            let [pause, resume] = [change.added, change.removed].map(|notes| notes.into_iter().map(name).collect());
            Op::SetScheduling(SetScheduling { pause, resume, ..SetScheduling::default() })
        }
        op => op,
    }
}

/// The rows to write after the typed `rows` have changed.
pub fn changed_rows(state: &PlacementState, rows: Vec<StateRow>) -> Vec<StateRow> {
    if has_risen(state) {
        return rows;
    }
    let container = |row| match row {
        StateRow::Proxy(_) => StateRow::Cluster,
        StateRow::ClosedBy => StateRow::MemberList,
        StateRow::Upgrade | StateRow::Notes | StateRow::Quota(_) | StateRow::Holds | StateRow::Restore => {
            StateRow::Scheduling
        }
        row => row,
    };
    let mut rows: Vec<StateRow> = rows.into_iter().map(container).collect();
    rows.dedup();
    rows
}

/// The value of `row` in its old form; `None` if the typed one applies.
pub fn row(state: &PlacementState, row: &StateRow) -> Option<Vec<u8>> {
    if has_risen(state) {
        return None;
    }
    Some(match row {
        StateRow::Cluster => {
            let old_proxies = state.proxies().cloned().collect();
            StoredCluster { format: FORMAT, old_proxies, ..state.stored_cluster() }.encode_to_vec()
        }
        StateRow::MemberList => member_list(state.member_list.clone(), state.closed_by).encode_to_vec(),
        StateRow::Store(id) => {
            let mut record = state.store(*id)?.clone();
            if std::mem::take(&mut record.evicts_leaders) {
                record.set_labels.insert(EVICT_LABEL.0.to_owned(), EVICT_LABEL.1.to_owned());
            }
            stored_store(&record).encode_to_vec()
        }
        StateRow::Scheduling => {
            let (mut paused, mut settings) = (state.scheduling.paused.clone(), state.scheduling.settings.clone());
            paused.extend(state.old_backup_names.iter().cloned());
            paused.extend(upgrade_names(state.upgrade));
            paused.extend(state.notes.iter().map(note_name));
            settings
                .extend(state.quotas.iter().map(|(prefix, limit)| (quota::setting_name(prefix), limit.to_string())));
            StoredScheduling { paused: Vec::from_iter(paused), settings: stored_labels(&settings) }.encode_to_vec()
        }
        _ => return None,
    })
}

/// The alarms for the heartbeat of a proxy. One of 0.6.0 learns only from them that a restore has closed the cluster.
pub fn proxy_alarms(state: &PlacementState) -> Vec<RaisedAlarm> {
    if has_risen(state) {
        state.listed_alarms()
    } else {
        member_list(state.member_list.clone(), state.closed_by).alarms
    }
}

fn member_list(mut member_list: MemberList, closed_by: ClosedBy) -> MemberList {
    member_list.alarms.extend(closed_by.restore.then_some(OLD_RESTORE_ALARM));
    member_list.alarms.extend(closed_by.migration.then_some(UNFINISHED_MOVE));
    member_list.alarms.sort_unstable_by_key(|alarm| (alarm.member_id, alarm.kind));
    member_list
}

/// `old` must be spelt as the members of 0.6.0 have it, or they would keep both names.
fn replace_names(old: &BTreeSet<String>, new: &BTreeSet<String>) -> Op {
    let (pause, resume) = (new.difference(old).cloned().collect(), old.difference(new).cloned().collect());
    Op::SetScheduling(SetScheduling { pause, resume, ..SetScheduling::default() })
}

fn backup_names(holds: Vec<HistoryHold>, restore: RestoreState) -> BTreeSet<String> {
    let stored = StoredBackupState { holds, restore: restore.checkpoint, fills: restore.fills };
    [format!("{BACKUP_STATE_PREFIX}{}", STANDARD.encode(stored.encode_to_vec()))].into()
}

fn upgrade_names(upgrade: PendingUpgrade) -> BTreeSet<String> {
    let PendingUpgrade { is_held, ready_seconds, is_finalizing } = upgrade;
    let names = [
        is_held.then(|| UPGRADE_HELD.to_owned()),
        is_finalizing.then(|| UPGRADE_FINALIZING.to_owned()),
        (ready_seconds > 0).then(|| format!("{UPGRADE_READY_PREFIX}{ready_seconds}")),
    ];
    names.into_iter().flatten().collect()
}

fn note_name(note: &HandoverNote) -> String {
    match note {
        HandoverNote::Spreading => format!("{NOTE_PREFIX}spreading"),
        HandoverNote::Strength { store, percent } => {
            format!("{NOTE_PREFIX}strength {} {}.{:02}", store.0, percent / 100, percent % 100)
        }
        HandoverNote::Leader { region, store } => format!("{NOTE_PREFIX}leader {} {}", region.0, store.0),
        HandoverNote::Mismatch { .. } | HandoverNote::PreSplit { .. } => {
            unreachable!("this note is stored only once `Gate::Since0_7` is open")
        }
        HandoverNote::Move { region, by, stores, leader } => {
            let stores: Vec<String> = stores.iter().map(|id| id.0.to_string()).collect();
            format!("{NOTE_PREFIX}move {} {by} {} {}", region.0, stores.join(","), leader.map_or(0, |id| id.0))
        }
    }
}
