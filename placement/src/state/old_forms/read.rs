//! Translates entries and rows in the old forms to the typed state.
//!
//! Entries are translated at every cluster version: one that was proposed before the version rose may be applied afterwards.

use std::collections::BTreeMap;
use std::mem::take;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use braid_control::admin::EVICT_LABEL;
use braid_control::alarm::{OLD_RESTORE_ALARM, UNFINISHED_MOVE};
use braid_control::pb::placement_command::Op;
use braid_control::pb::{
    ChangeNotes, FoundCluster, HistoryHolds, QuotaLimit, RestoreState, SetQuotas, SetScheduling, SetStore,
    StoredBackupState,
};
use braid_planner::handover_notes::HandoverNote;
use braid_proto::cluster_version::ClusterVersion;
use braid_proto::id::{RegionId, StoreId};
use braid_proto::pb::{ClosedBy, MemberList, ProxyMember};
use braid_proto::{byte_size, quota};
use prost::Message as _;
use thiserror::Error;

use super::{BACKUP_STATE_PREFIX, NOTE_PREFIX, UPGRADE_FINALIZING, UPGRADE_HELD, UPGRADE_READY_PREFIX};
use crate::state::{PlacementState, SchedulingRecord};

/// A text that begins like an old form, and is none.
#[derive(Debug, Error, PartialEq, Eq)]
pub enum OldFormError {
    #[error("the holds of backups and the checkpoint of a restore cannot be decoded")]
    BackupState,
    #[error("the note {0:?} cannot be decoded")]
    Note(String),
    #[error("the {name} with the limit {limit:?} cannot be decoded")]
    Quota { name: String, limit: String },
}

/// The typed operations that `op` stands for. Of `state`, only `old_backup_names` changes.
pub fn entry(state: &mut PlacementState, op: Op) -> Result<Vec<Op>, OldFormError> {
    Ok(match op {
        Op::FoundCluster(FoundCluster { old_proxy: Some(listed), .. }) => vec![Op::ListProxy(listed)],
        Op::OldSetMembers(member_list) => members(member_list).into(),
        Op::SetStore(set) => vec![Op::SetStore(eviction(set))],
        Op::SetScheduling(set) => scheduling(state, set)?,
        op => vec![op],
    })
}

/// Completes a `state` that was loaded from rows in the old forms. `proxies` are those in its row `c`.
pub fn rows(state: &mut PlacementState, proxies: Vec<ProxyMember>) -> Result<(), OldFormError> {
    state.proxies = proxies.into_iter().map(|proxy| (proxy.member_id, proxy)).collect();
    for record in state.stores.values_mut() {
        if record.set_labels.get(EVICT_LABEL.0).is_some_and(|value| value == EVICT_LABEL.1) {
            record.set_labels.remove(EVICT_LABEL.0);
            record.evicts_leaders = true;
        }
    }
    let SchedulingRecord { paused, settings } = take(&mut state.scheduling);
    let set =
        SetScheduling { pause: Vec::from_iter(paused), resume: Vec::new(), settings: settings.into_iter().collect() };
    let member_list = take(&mut state.member_list);
    for op in scheduling(state, set)?.into_iter().chain(members(member_list)) {
        state.apply_typed(op);
    }
    Ok(())
}

/// Completes a `state` that was loaded from converted rows, at cluster version 0.6.
pub fn backup_names(state: &mut PlacementState) {
    let names = take(&mut state.scheduling.paused).into_iter();
    (state.old_backup_names, state.scheduling.paused) = names.partition(|name| name.starts_with(BACKUP_STATE_PREFIX));
}

fn members(mut member_list: MemberList) -> [Op; 2] {
    let alarms = &mut member_list.alarms;
    let closed_by =
        ClosedBy { restore: alarms.contains(&OLD_RESTORE_ALARM), migration: alarms.contains(&UNFINISHED_MOVE) };
    alarms.retain(|alarm| ![OLD_RESTORE_ALARM, UNFINISHED_MOVE].contains(alarm));
    [Op::SetMembers(member_list), Op::SetClosedBy(closed_by)]
}

/// Any other value of the label replaces the one that evicts, and is an ordinary label.
fn eviction(mut set: SetStore) -> SetStore {
    if set.evict_leaders.is_none()
        && let Some(value) = set.labels.get(EVICT_LABEL.0)
    {
        set.evict_leaders = Some(value == EVICT_LABEL.1);
        set.labels.retain(|name, value| (name.as_str(), value.as_str()) != EVICT_LABEL);
    }
    set
}

/// Takes everything out of `set` that is no setting or name of a scheduler. As in all such entries, `resume` applies after `pause`.
fn scheduling(state: &mut PlacementState, mut set: SetScheduling) -> Result<Vec<Op>, OldFormError> {
    let mut ops = backup_state(state, &mut set)?;
    ops.extend(upgrade(state, &mut set)?);
    ops.extend(notes(&mut set)?);
    ops.extend(quotas(&mut set)?);
    ops.push(Op::SetScheduling(set));
    Ok(ops)
}

/// Removes the names that are `wanted` from `set`, and returns the paused and the resumed ones.
fn take_names(set: &mut SetScheduling, wanted: fn(&str) -> bool) -> [Vec<String>; 2] {
    [&mut set.pause, &mut set.resume].map(|names| names.extract_if(.., |name| wanted(name)).collect())
}

fn backup_state(state: &mut PlacementState, set: &mut SetScheduling) -> Result<Vec<Op>, OldFormError> {
    let [added, removed] = take_names(set, |name| name.starts_with(BACKUP_STATE_PREFIX));
    let mut names = state.old_backup_names.clone();
    names.extend(added);
    names.retain(|name| !removed.contains(name));
    if names == state.old_backup_names {
        return Ok(Vec::new());
    }
    let decode = |name: &String| {
        let bytes = STANDARD.decode(&name[BACKUP_STATE_PREFIX.len()..]).ok()?;
        StoredBackupState::decode(&bytes[..]).ok()
    };
    let decoded: Vec<_> = names.iter().map(decode).collect::<Option<_>>().ok_or(OldFormError::BackupState)?;
    // Each change replaces the name. If there were several, the old releases would use the first.
    let StoredBackupState { holds, restore, fills } = decoded.into_iter().next().unwrap_or_default();
    if state.version == ClusterVersion::INITIAL {
        state.old_backup_names = names;
    }
    Ok(vec![
        Op::SetHolds(HistoryHolds { holds }),
        Op::SetRestore(RestoreState { checkpoint: restore, fills, ..RestoreState::default() }),
    ])
}

fn upgrade(state: &PlacementState, set: &mut SetScheduling) -> Result<Option<Op>, OldFormError> {
    let [added, removed] = take_names(set, |name| {
        [UPGRADE_HELD, UPGRADE_FINALIZING].contains(&name) || name.starts_with(UPGRADE_READY_PREFIX)
    });
    let mut upgrade = state.upgrade;
    for (name, is_added) in added.iter().map(|name| (name, true)).chain(removed.iter().map(|name| (name, false))) {
        match name.strip_prefix(UPGRADE_READY_PREFIX).map(str::parse::<u64>) {
            Some(Ok(seconds)) if is_added => upgrade.ready_seconds = seconds,
            Some(Ok(seconds)) if seconds == upgrade.ready_seconds => upgrade.ready_seconds = 0,
            Some(Ok(_)) => {}
            Some(Err(_)) => return Err(OldFormError::Note(name.clone())),
            None if name == UPGRADE_HELD => upgrade.is_held = is_added,
            None => upgrade.is_finalizing = is_added,
        }
    }
    Ok((upgrade != state.upgrade).then_some(Op::SetUpgrade(upgrade)))
}

fn notes(set: &mut SetScheduling) -> Result<Option<Op>, OldFormError> {
    let [added, removed] = take_names(set, |name| name.starts_with(NOTE_PREFIX)).map(|names| {
        let stored = |name: String| note(&name).map(|note| note.to_stored()).ok_or(OldFormError::Note(name));
        names.into_iter().map(stored).collect::<Result<Vec<_>, _>>()
    });
    let change = ChangeNotes { added: added?, removed: removed? };
    Ok((change != ChangeNotes::default()).then_some(Op::ChangeNotes(change)))
}

fn note(name: &str) -> Option<HandoverNote> {
    let store = |id: &str| id.parse().ok().map(StoreId);
    let region = |id: &str| id.parse().ok().map(RegionId);
    Some(match name.strip_prefix(NOTE_PREFIX)?.split(' ').collect::<Vec<_>>()[..] {
        ["spreading"] => HandoverNote::Spreading,
        ["strength", id, strength] => {
            let strength = strength.parse::<f64>().ok().filter(|strength| (0.0..=1.0).contains(strength))?;
            HandoverNote::Strength { store: store(id)?, percent: (strength * 100.0).round() as u32 }
        }
        ["leader", id, leader] => HandoverNote::Leader { region: region(id)?, store: store(leader)? },
        ["move", id, by, stores, leader] => HandoverNote::Move {
            region: region(id)?,
            by: by.to_owned(),
            stores: stores.split_terminator(',').map(store).collect::<Option<_>>()?,
            leader: Some(store(leader)?).filter(|id| id.is_valid()),
        },
        _ => return None,
    })
}

fn quotas(set: &mut SetScheduling) -> Result<Option<Op>, OldFormError> {
    let settings: BTreeMap<String, String> =
        set.settings.extract_if(|name, _| name.starts_with(quota::QUOTA)).collect();
    let decode = |name: &str, limit: &str| {
        let limit_bytes = if limit.is_empty() { None } else { Some(byte_size::parse(limit)?) };
        Some(QuotaLimit { prefix: quota::subject_of(quota::QUOTA, name)?, limit_bytes, name: String::new() })
    };
    let quotas =
        settings.into_iter().map(|(name, limit)| decode(&name, &limit).ok_or(OldFormError::Quota { name, limit }));
    let quotas: Vec<QuotaLimit> = quotas.collect::<Result<_, _>>()?;
    Ok((!quotas.is_empty()).then_some(Op::SetQuotas(SetQuotas { quotas, ..SetQuotas::default() })))
}
