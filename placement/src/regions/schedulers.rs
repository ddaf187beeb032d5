//! Schedulers, their settings, and operators.

use std::collections::BTreeMap;

use braid_control::pb::placement_command::Op;
use braid_control::pb::{
    OperatorListRequest, OperatorState, SchedulerSetRequest, SchedulerState, SetScheduling, Setting as SettingState,
};
use braid_planner::schedulers::leader_zones;
use braid_planner::{Planner, SchedulerKind, SchedulerSettings, settings};
use braid_proto::id::{RegionId, Term};

use super::texts;
use crate::context::event_log::admin_changes;
use crate::context::{AdminFailure, PlacementContext, member_list, not_committed};
use crate::quotas;

pub mod findings;

/// The name that stands for all schedulers.
const ALL: &str = "all";

/// What each scheduler does or waits for, and all settings.
pub fn list(context: &PlacementContext, term: Term) -> (Vec<SchedulerState>, Vec<SettingState>) {
    context.resync(term);
    let settings = settings(context, term);
    let leader_cache = context.leader_cache(term);
    let (dispatch, now_ms) = (&leader_cache.dispatch, leader_cache.dispatch.now_ms());
    let unready = dispatch.ready().err();
    let planner = dispatch.planner();
    let schedulers = planner.statuses().map(|(kind, said)| SchedulerState {
        name: kind.name().to_owned(),
        paused: planner.is_paused(kind),
        seconds_since: if said.at_ms == 0 { 0 } else { now_ms.saturating_sub(said.at_ms) / 1_000 },
        said: match (planner.is_paused(kind), &unready) {
            (true, Some(why)) => format!("{}; {why}", texts::paused(kind, &context.setup.paused)),
            (true, None) => describe_paused(planner, kind, &context.setup.paused, now_ms),
            (false, Some(why)) => why.clone(),
            (false, None) => said.text,
        },
        started: said.started,
    });
    (schedulers.collect(), settings)
}

/// All settings, including quotas and request limits.
pub fn settings(context: &PlacementContext, term: Term) -> Vec<SettingState> {
    // What an administrator has set is shown also while there are too few servers for it.
    let mut shown = context.leader_cache(term).dispatch.settings().clone();
    shown.config.replicas = context.replica.read(member_list::replicas_set).unwrap_or(shown.config.replicas);
    let defaults = defaults(context);
    let settings = settings::TABLE.iter().map(|setting| SettingState {
        name: setting.name.to_owned(),
        value: setting.value(&shown),
        about: setting.about(),
        default_value: setting.value(&defaults),
    });
    let quotas = context.replica.read(quotas::settings::listed);
    settings.chain(quotas).collect()
}

/// The settings that apply if no administrator has changed them.
fn defaults(context: &PlacementContext) -> SchedulerSettings {
    let mut defaults = context.setup.defaults.clone();
    if !context.setup.has_replicas_flag {
        let grown = context.replica.read(|state| state.member_list().grown_replicas);
        defaults.config.replicas = defaults.config.replicas.max(grown as usize);
    }
    defaults
}

/// Says that a scheduler is paused, and what it would do otherwise.
fn describe_paused(planner: &Planner, kind: SchedulerKind, defaults_paused: &[String], now_ms: u64) -> String {
    format!("{}; if resumed: {}", texts::paused(kind, defaults_paused), planner.propose(kind, now_ms).message)
}

/// Pauses and resumes schedulers, and changes settings, quotas and request limits. Nothing changes if any part of the request is invalid.
pub async fn set(context: &PlacementContext, term: Term, mut request: SchedulerSetRequest) -> Result<(), AdminFailure> {
    let limits = quotas::settings::take(&mut request.settings);
    if limits.is_empty() {
        return set_scheduling(context, term, request).await;
    }
    if request != SchedulerSetRequest::default() {
        context.replica.read(|state| quotas::settings::entry(state, &limits))?;
        // CRASH: the settings without the quotas. Safe: the caller gets no confirmation, and can repeat the request.
        set_scheduling(context, term, request).await?;
    }
    crate::quotas::calls::set(context, term, &limits).await
}

async fn set_scheduling(
    context: &PlacementContext,
    term: Term,
    request: SchedulerSetRequest,
) -> Result<(), AdminFailure> {
    let (pause, resume) = (named(&request.pause)?, named(&request.resume)?);
    if let Some(both) = pause.iter().find(|name| resume.contains(name)) {
        return Err(format!("{both} cannot be paused and resumed at once"));
    }
    let turn = context.lock_changes().await?;
    context.resync(term);
    let (now, repairs) = {
        let leader_cache = context.leader_cache(term);
        (
            leader_cache.dispatch.settings().config.replicas,
            !leader_cache.dispatch.planner().is_paused(SchedulerKind::Repair),
        )
    };
    // What other versions have stored is kept, but the change is checked against what this one makes of it.
    let stored = context.replica.read(|state| state.scheduling().settings.clone());
    let pairs = stored.iter().map(|(name, value)| (name.as_str(), value.as_str()));
    let (in_use, _) = context.setup.defaults.with_stored(pairs);
    let usable = |name: &String| Some((name.clone(), settings::SettingSpec::named(name)?.value(&in_use)));
    let mut settings: BTreeMap<String, String> = stored.keys().filter_map(usable).collect();
    for (name, value) in &request.settings {
        if settings::SettingSpec::named(name).is_none() {
            return Err(format!("there is no setting {name}; `braid admin scheduler settings` shows them"));
        }
        match value.is_empty() {
            true => _ = settings.remove(name),
            false => _ = settings.insert(name.clone(), value.clone()),
        }
    }
    let then = defaults(context).with(settings.iter().map(|(name, value)| (name.as_str(), value.as_str())))?;
    check_leaders(context, term, &request, &then)?;
    let is_repair = |names: &[String]| names.iter().any(|name| name == SchedulerKind::Repair.name());
    // Without the setting, the number follows that of the servers, not the one with which the cluster started.
    let is_chosen = settings.contains_key("replicas") || request.settings.contains_key("replicas");
    check_replicas(&ReplicaCountChange {
        now,
        wanted: if is_chosen { then.config.replicas } else { now },
        founded: context.setup.defaults.config.replicas,
        deletes: !is_repair(&pause) && (repairs || is_repair(&resume)),
    })?;
    let kept = |(name, value): (String, String)| {
        let value = then.stored_value(&name, value);
        (name, value)
    };
    let settings = request.settings.into_iter().map(kept).collect();
    let change = SetScheduling { pause, resume, settings };
    context.commit_locked(turn, term, Op::SetScheduling(change.clone())).await.map_err(not_committed)?;
    admin_changes::scheduling_set(&context.event_log, term, &change);
    context.resync(term);
    Ok(())
}

/// Refuses to prefer a zone or a member that does not exist. A mistyped name would have no effect, and nobody would notice.
fn check_leaders(
    context: &PlacementContext,
    term: Term,
    request: &SchedulerSetRequest,
    then: &SchedulerSettings,
) -> Result<(), AdminFailure> {
    let members: Vec<String> = context.members().into_iter().map(|member| member.name).collect();
    let leader_cache = context.leader_cache(term);
    let zones: Vec<String> = leader_cache
        .map()
        .stores()
        .filter_map(|store| leader_zones::zone_of(store, &then.location_labels))
        .cloned()
        .collect();
    for (setting, wanted, known, hint) in [
        (
            "leader-zones",
            &then.config.leader_zones,
            zones,
            "no store is in that zone; `braid admin store list` shows the labels",
        ),
        (
            "leader-members",
            &then.config.leader_members,
            members,
            "no member has that name; `braid admin member list` shows them",
        ),
    ] {
        if let Some(name) = wanted.iter().find(|name| request.settings.contains_key(setting) && !known.contains(name)) {
            return Err(format!("{setting} cannot include {name:?}: {hint}"));
        }
    }
    Ok(())
}

/// Fails as [`set`] would for this replication factor, while the repair scheduler is paused.
pub fn check_replication_factor(context: &PlacementContext, term: Term, replicas: u32) -> Result<(), AdminFailure> {
    let wanted = defaults(context).with([("replicas", replicas.to_string().as_str())])?.config.replicas;
    let now = context.leader_cache(term).dispatch.settings().config.replicas;
    check_replicas(&ReplicaCountChange { now, wanted, founded: context.setup.defaults.config.replicas, deletes: false })
}

/// A change of the number of replicas.
struct ReplicaCountChange {
    now: usize,
    wanted: usize,
    /// The number with which the cluster started.
    founded: usize,
    /// The repair scheduler is running, and would delete surplus replicas within seconds.
    deletes: bool,
}

/// Rejects numbers without any benefit, and a change to a single replica in one step: programs do not ask before they set it, and deleted
/// replicas cannot be brought back. The current number and the one with which the cluster started (two servers have two replicas) are
/// always accepted.
fn check_replicas(change: &ReplicaCountChange) -> Result<(), AdminFailure> {
    let ReplicaCountChange { now, wanted, founded, deletes } = *change;
    if wanted.is_multiple_of(2) && wanted != now && wanted != founded {
        let (fewer, more) = (wanted - 1, wanted + 1);
        return Err(match wanted {
            2 => "replicas cannot be 2: a region with two is unavailable if either store fails, which is worse than with one; choose 1 or 3"
                .to_owned(),
            _ => format!(
                "replicas cannot be {wanted}: a region with {wanted} tolerates no more store failures than one with {fewer}, and writes \
                 wait for one more replica; choose {fewer} or {more}"
            ),
        });
    }
    if wanted == 1 && now > 1 && deletes {
        return Err(format!(
            "replicas=1 deletes {} of the {now} replicas of every region within seconds, and then the loss of any store loses data: if \
             that is intended, pause the repair scheduler, set it, and resume repair; `braid admin scheduler set replicas=1` does so \
             after confirmation",
            now - 1
        ));
    }
    Ok(())
}

fn named(names: &[String]) -> Result<Vec<String>, AdminFailure> {
    let mut kinds: Vec<SchedulerKind> = Vec::new();
    for name in names {
        match SchedulerKind::named(name) {
            Some(kind) => kinds.push(kind),
            None if name == ALL => kinds.extend(SchedulerKind::ALL),
            None => {
                let known = SchedulerKind::ALL.map(SchedulerKind::name).join(", ");
                return Err(format!("there is no scheduler {name}; choose from {known}, or {ALL} for all of them"));
            }
        }
    }
    Ok(kinds.into_iter().map(|kind| kind.name().to_owned()).collect())
}

/// Operators in progress. If requested, also those that have ended, the last one first.
pub fn operators(context: &PlacementContext, term: Term, request: &OperatorListRequest) -> Vec<OperatorState> {
    let leader_cache = context.leader_cache(term);
    let (operators, now_ms) = (leader_cache.dispatch.planner().operators(), leader_cache.dispatch.now_ms());
    let running = operators.active().map(|operator| texts::running(operator, now_ms));
    let ended = operators.history().filter(|_| request.ended).map(texts::ended);
    let wanted = |state: &OperatorState| request.region_id == 0 || state.region_id == request.region_id;
    running.chain(ended).filter(wanted).collect()
}

/// Cancels the operator of a region, or all operators.
pub fn cancel(context: &PlacementContext, term: Term, region: RegionId) -> Result<usize, AdminFailure> {
    const WHY: &str = "an administrator cancelled it";
    let mut leader_cache = context.leader_cache(term);
    if region.is_valid() {
        return match leader_cache.dispatch.cancel(region, WHY) {
            true => Ok(1),
            false => Err(format!("no operator is in progress on {region}; `braid admin operator list` shows them")),
        };
    }
    let all: Vec<RegionId> =
        leader_cache.dispatch.planner().operators().active().map(|operator| operator.plan.region).collect();
    Ok(all.into_iter().filter(|region| leader_cache.dispatch.cancel(*region, WHY)).count())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_of_replicas_that_help_nobody_are_refused() {
        let change = |now, wanted, founded| check_replicas(&ReplicaCountChange { now, wanted, founded, deletes: true });
        for (now, wanted, founded) in [(3, 3, 3), (3, 5, 3), (5, 3, 3), (1, 3, 1), (4, 4, 3), (2, 2, 2), (3, 2, 2)] {
            assert_eq!(change(now, wanted, founded), Ok(()), "{now} to {wanted}, founded with {founded}");
        }
        assert!(change(3, 2, 3).unwrap_err().ends_with("choose 1 or 3"));
        let four = change(3, 4, 3).unwrap_err();
        assert!(four.contains("no more store failures than one with 3") && four.ends_with("choose 3 or 5"), "{four}");
        assert!(change(2, 4, 2).is_err(), "two servers do not make four right");
    }

    #[test]
    fn the_last_but_one_replica_goes_only_if_repair_was_held_up() {
        let change = |now, deletes| check_replicas(&ReplicaCountChange { now, wanted: 1, founded: 1, deletes });
        let why = change(3, true).unwrap_err();
        assert!(why.starts_with("replicas=1 deletes 2 of the 3 replicas of every region"), "{why}");
        assert_eq!((change(3, false), change(1, true)), (Ok(()), Ok(())));
    }
}
