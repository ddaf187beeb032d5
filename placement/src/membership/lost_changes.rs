//! Detects changes of users and settings that `--force-new-cluster` has lost.
//!
//! A member that returns after the recovery sends a summary of the state that it drops. The leader compares it with its own, and records an
//! event, from which `health` makes a finding. Only the process that was forced knows where the two histories forked. Any other leader
//! reports every difference, even if the dropped state was merely older.

use braid_auth::AuthRowKey;
use braid_control::admin::EVICT_LABEL;
use braid_proto::id::Term;
use braid_proto::pb::cluster_event::Kind;
use braid_proto::pb::{JoinRequest, StateSummary};
use crc32c::crc32c_append;
use prost::Message as _;

use crate::context::PlacementContext;
use crate::context::event_log::event;
use crate::quotas;
use crate::state::PlacementState;

/// Summarizes this member's state, which outlasts its peer until the next one opens. `None`: it has no state.
pub fn summary(context: &PlacementContext) -> Option<StateSummary> {
    let applied_index = context.replica.handle()?.applied_index();
    context.replica.read(|state| state.cluster_id().is_valid().then(|| summarize(state, applied_index)))
}

/// Records an event if the member that sends `request` had changes that the leader of `term` lacks.
pub fn report(context: &PlacementContext, term: Term, request: &JoinRequest) {
    let Some(dropped) = request.dropped.filter(|dropped| dropped.generation < context.generation().0) else { return };
    let lost = summary(context)
        .map(|current| lost(&dropped, &current, context.recovery.forced_from.get()))
        .unwrap_or_default();
    if lost.is_empty() {
        return;
    }
    let text =
        format!("--force-new-cluster has dropped the state of {}, which had {}", request.name, lost.join(" and "));
    if context.event_log.record_once(event(term, Kind::ChangesDropped), text.clone()) {
        tracing::warn!("{text}");
    }
}

/// Leaves out what changes without an administrator: token keys, the planner's notes, the state of backups, and the list of stores.
fn summarize(state: &PlacementState, applied_index: u64) -> StateSummary {
    let users =
        state.users().rows().into_iter().filter(|row| AuthRowKey::from_key(&row.name) != Some(AuthRowKey::Settings));
    // Members of neighbouring releases compare their checksums, so these texts and their order are fixed.
    let mut settings = Vec::from_iter(state.scheduling().paused.iter().cloned());
    let mut values = state.scheduling().settings.clone();
    values.extend(quotas::settings::listed(state).into_iter().map(|quota| (quota.name, quota.value)));
    settings.extend(values.iter().map(|(name, value)| format!("{name}={value}")));
    for record in state.stores() {
        let id = record.store.id;
        let mut labels = record.set_labels.clone();
        labels.extend(record.evicts_leaders.then(|| (EVICT_LABEL.0.to_owned(), EVICT_LABEL.1.to_owned())));
        settings.extend(labels.iter().map(|(name, value)| format!("{id}:{name}={value}")));
        settings.extend(record.weight.total_cmp(&1.0).is_ne().then(|| format!("{id}:{}", record.weight)));
    }
    StateSummary {
        generation: state.generation().0,
        applied_index,
        is_auth_enabled: state.users().is_enabled(),
        users_checksum: users.fold(0, |sum, row| crc32c_append(sum, &row.encode_to_vec())),
        settings_checksum: crc32c_append(0, settings.join("\n").as_bytes()),
    }
}

/// What `dropped` has, and `current` lacks. `fork` is the state from which the recovery continued, if that is known.
fn lost(dropped: &StateSummary, current: &StateSummary, fork: Option<&StateSummary>) -> Vec<&'static str> {
    // Indexes of different generations cannot be compared.
    let fork = fork.filter(|fork| fork.generation == dropped.generation);
    let is_lost = |part: fn(&StateSummary) -> u32| {
        part(dropped) != part(current)
            && fork.is_none_or(|fork| dropped.applied_index > fork.applied_index && part(dropped) != part(fork))
    };
    let auth = if dropped.is_auth_enabled { "authentication enabled" } else { "authentication disabled" };
    let parts = [
        is_lost(|state| state.is_auth_enabled.into()).then_some(auth),
        is_lost(|state| state.users_checksum).then_some("other users or roles"),
        is_lost(|state| state.settings_checksum).then_some("other settings of schedulers or stores"),
    ];
    parts.into_iter().flatten().collect()
}

#[cfg(test)]
mod tests {
    use braid_control::pb::placement_command::Op;
    use braid_control::pb::{AdmitStore, ChangeNotes, QuotaLimit, SetQuotas, SetScheduling, SetStore};

    use super::*;

    #[test]
    fn only_changes_after_the_fork_that_were_not_repeated_are_lost() {
        let at = |applied_index, users_checksum| StateSummary { applied_index, users_checksum, ..Default::default() };
        let (fork, current) = (at(10, 1), at(30, 2));
        assert_eq!(lost(&at(11, 3), &current, Some(&fork)), ["other users or roles"]);
        for (dropped, why) in [(at(9, 3), "older"), (at(11, 1), "unchanged"), (at(11, 2), "repeated")] {
            assert!(lost(&dropped, &current, Some(&fork)).is_empty(), "{why}");
        }
        assert_eq!(lost(&at(9, 3), &current, None), ["other users or roles"], "it may be newer");
        let closed = StateSummary { is_auth_enabled: true, ..at(11, 1) };
        assert_eq!(lost(&closed, &current, Some(&fork)), ["authentication enabled"]);
    }

    #[test]
    fn only_administrators_change_the_settings() {
        let pause =
            |name: &str| Op::SetScheduling(SetScheduling { pause: vec![name.to_owned()], ..Default::default() });
        let mut state = PlacementState::default();
        let before = summarize(&state, 0);
        let added = vec![braid_planner::handover_notes::HandoverNote::Spreading.to_stored()];
        state.apply(Op::ChangeNotes(ChangeNotes { added, removed: Vec::new() }));
        state.apply(Op::AdmitStore(AdmitStore { name: "n1".to_owned(), ..Default::default() }));
        assert_eq!(summarize(&state, 0), before);
        let quotas = vec![QuotaLimit { prefix: "/a/".into(), limit_bytes: Some(0), ..Default::default() }];
        let evict = SetStore { store_id: 1, evict_leaders: Some(true), ..Default::default() };
        for change in [pause("hot"), Op::SetQuotas(SetQuotas { quotas, ..Default::default() }), Op::SetStore(evict)] {
            let before = summarize(&state, 0);
            state.apply(change);
            assert_eq!(lost(&summarize(&state, 1), &before, None), ["other settings of schedulers or stores"]);
        }
        let of_previous_release = crc32c_append(0, b"hot\nquota \"/a/\"=0\n1:evict-leaders=true");
        assert_eq!(summarize(&state, 1).settings_checksum, of_previous_release);
    }
}
