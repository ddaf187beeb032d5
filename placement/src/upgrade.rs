//! Raises the cluster version after an upgrade (docs/decisions/cluster-version.md).
//!
//! 1. The leader counts the time in which all processes run the new release ([`countdown`]).
//! 2. After a day, or on `finalize`, it waits for a fresh report of every member and store, and commits `is_finalizing`. From then on
//!    there is no way back, and every later leader continues.
//! 3. Members learn that from the log, and stores from the header of any response. Each closes its data directory to the previous release,
//!    and then reports that ([`survey`]).
//! 4. When all directories are closed, the leader commits the new version.
//!
//! A process that is downgraded before it has closed its directory keeps serving, and step 4 waits until it is upgraded again.
//!
//! A cluster that has skipped a release takes none of these steps to the previous release. Each process closes its directory when it starts,
//! and the leader's first entry raises the version ([`PlacementState::overdue_rise`]).

use std::time::Duration;

use braid_control::pb::placement_command::Op;
use braid_control::pb::{PendingUpgrade, UpgradeStatus};
use braid_proto::cluster_version::ClusterVersion;
use braid_proto::election_timing::plus_round_trips;
use braid_proto::id::Term;
use braid_proto::pb::cluster_event::Kind;
use tokio::time::{Instant, sleep, timeout};

use crate::context::PlacementContext;
use crate::context::event_log::event;
use crate::regions::dispatch::machines;
use crate::state::{PlacementState, rising_if};
use countdown::{Countdown, CountdownStep};
use survey::Survey;

pub mod countdown;
pub mod findings;
pub mod survey;

/// How often processes are checked while a version is pending.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How often a request checks whether what it waits for has happened.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long the rise waits for a fresh report of every store: two heartbeats.
const REPORTS_TIMEOUT: Duration = Duration::from_secs(2);
/// After this time, `finalize` responds even if the version is still rising. Shorter than clients wait.
const FINALIZE_TIMEOUT: Duration = Duration::from_secs(4);

/// Passes the version in this member's state on to its process, for as long as it is polled.
pub async fn follow_state(context: &PlacementContext) {
    let (mut states, is_pending) =
        (context.replica.cluster_version(), metrics::gauge!("braid_placement_upgrade_pending"));
    loop {
        let state = *states.borrow_and_update();
        is_pending.set(f64::from(state.is_some_and(|(version, _)| version < ClusterVersion::CURRENT)));
        if let Some((version, is_finalizing)) = state {
            context.versions.observe(rising_if(version, is_finalizing));
        }
        states.changed().await.expect("the context has the sender");
    }
}

/// The leader's work in `term`. Returns once this program has no version to raise.
pub async fn run(context: &PlacementContext, term: Term) {
    let mut countdown = Countdown::default();
    loop {
        let (overdue, state, pending) =
            context.replica.read(|state| (state.overdue_rise(), state.version_state(), state.upgrade()));
        let stepped = match (overdue, state) {
            (Some(rise), _) => context.commit(term, rise).await.map(drop).map_err(|error| error.to_string()),
            (None, None) => Ok(()),
            (None, Some(state)) if state.version < ClusterVersion::CURRENT => step(context, term, &mut countdown).await,
            (None, Some(_)) if pending.ready_seconds == 0 => return,
            // A leader of the next release has counted that time, and has been downgraded since.
            (None, Some(_)) => set_ready_seconds(context, term, 0).await,
        };
        if let Err(why) = stepped {
            tracing::debug!(why, "the cluster version cannot rise yet");
        }
        sleep(CHECK_INTERVAL).await;
    }
}

async fn step(context: &PlacementContext, term: Term, countdown: &mut Countdown) -> Result<(), String> {
    let survey = fresh_survey(context, term).await;
    if survey.pending.is_finalizing {
        return raise(context, term).await;
    }
    if survey.has_closed_directory() {
        // Placement has continued from an older copy of its state, after `--force-new-cluster`. The way back is closed all the same.
        return commit_finalizing(context, term, true).await;
    }
    match countdown.step(survey.readiness(), &survey.pending, Instant::now()) {
        CountdownStep::Wait => Ok(()),
        CountdownStep::Save(seconds) => set_ready_seconds(context, term, seconds).await,
        CountdownStep::Rise => {
            confirm_ready(context, term).await?;
            commit_finalizing(context, term, false).await
        }
    }
}

pub async fn status(context: &PlacementContext, term: Term) -> UpgradeStatus {
    let status = fresh_survey(context, term).await.status();
    context.resync(term);
    let leader_cache = context.leader_cache(term);
    let moves = context.replica.read(|state| machines::moves_after_rise(state, &leader_cache));
    UpgradeStatus { moves: Vec::from_iter(moves), ..status }
}

/// Keeps the version from rising by itself.
///
/// # Errors
/// Why not, for the administrator.
pub async fn hold(context: &PlacementContext, term: Term) -> Result<(), String> {
    let is_new = change(context, term, |pending| match pending.is_finalizing {
        true => {
            Err("the cluster version is already rising, and that cannot be undone; see `braid admin upgrade status`"
                .to_owned())
        }
        false => Ok(PendingUpgrade { is_held: true, ..pending }),
    });
    if is_new.await? {
        record(context, term, "an administrator has held the cluster version".to_owned());
    }
    Ok(())
}

/// Begins the rise, and waits a moment for its end. Without a pending version, ends the hold.
///
/// # Errors
/// Why the rise has not begun, for the administrator.
pub async fn finalize(context: &PlacementContext, term: Term) -> Result<(), String> {
    let deadline = Instant::now() + FINALIZE_TIMEOUT;
    let survey = fresh_survey(context, term).await;
    if !survey.is_pending() {
        if change(context, term, |pending| Ok(PendingUpgrade { is_held: false, ..pending })).await? {
            record(context, term, "an administrator has ended the hold of the cluster version".to_owned());
        }
        return Ok(());
    }
    if !survey.pending.is_finalizing {
        confirm_ready(context, term).await?;
        commit_finalizing(context, term, true).await?;
    }
    let mut states = context.replica.cluster_version();
    let has_risen = states.wait_for(|state| state.is_some_and(|(version, _)| version > survey.version));
    _ = tokio::time::timeout_at(deadline, has_risen).await;
    Ok(())
}

/// Asks all members, and takes the last reports of stores and proxies.
async fn fresh_survey(context: &PlacementContext, term: Term) -> Survey {
    context.fetch_all_statuses().await;
    Survey::take(context, &context.leader_cache(term), None)
}

/// Waits until every store has reported the new release after this call. One that has just stopped would still count as up otherwise.
/// The caller has just asked the members.
async fn confirm_ready(context: &PlacementContext, term: Term) -> Result<(), String> {
    let asked = Instant::now();
    loop {
        let survey = Survey::take(context, &context.leader_cache(term), Some(asked));
        let Some(obstacles) = survey.obstacles() else { return Ok(()) };
        if asked.elapsed() >= plus_round_trips(REPORTS_TIMEOUT) {
            return Err(format!("the cluster version stays {}, because {obstacles}", survey.version));
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Commits the point of no return. A hold prevents that unless the rise `overrides_hold`.
async fn commit_finalizing(context: &PlacementContext, term: Term, overrides_hold: bool) -> Result<(), String> {
    let is_new = change(context, term, |pending| {
        // Another request may have completed the rise meanwhile.
        if context.replica.read(PlacementState::cluster_version) >= ClusterVersion::CURRENT {
            return Ok(pending);
        }
        match pending.is_held && !overrides_hold {
            true => Err("the cluster version is held".to_owned()),
            false => Ok(PendingUpgrade { is_held: false, is_finalizing: true, ..pending }),
        }
    });
    if is_new.await? {
        let version = ClusterVersion::CURRENT;
        record(context, term, format!("the cluster version is rising to {version}: a downgrade is no longer possible"));
    }
    Ok(())
}

/// Commits the new version, if every directory is closed.
async fn raise(context: &PlacementContext, term: Term) -> Result<(), String> {
    // No member joins and no store gets an id until the entry is decided. A member that has joined since the last survey counts as down.
    let _joining =
        timeout(CHECK_INTERVAL, context.joining.lock()).await.map_err(|_| "a member is joining".to_owned())?;
    let turn = context.lock_changes().await?;
    let obstacles = Survey::take(context, &context.leader_cache(term), None).obstacles();
    obstacles.map_or(Ok(()), Err)?;
    let version = ClusterVersion::CURRENT;
    context.commit_locked(turn, term, Op::RaiseVersion(version.to_wire())).await.map_err(|error| error.to_string())?;
    record(context, term, format!("the cluster version has risen to {version}"));
    Ok(())
}

async fn set_ready_seconds(context: &PlacementContext, term: Term, ready_seconds: u64) -> Result<(), String> {
    change(context, term, |pending| Ok(PendingUpgrade { ready_seconds, ..pending })).await.map(drop)
}

/// Commits what `edit` makes of the pending upgrade. Returns whether that differs.
async fn change(
    context: &PlacementContext,
    term: Term,
    edit: impl FnOnce(PendingUpgrade) -> Result<PendingUpgrade, String>,
) -> Result<bool, String> {
    let turn = context.lock_changes().await?;
    let before = context.replica.read(PlacementState::upgrade);
    let after = edit(before)?;
    // Also without a difference: only an entry shows that this member still leads, and has read the current state.
    let committed = context.commit_locked(turn, term, Op::SetUpgrade(after)).await;
    committed.map(|_| after != before).map_err(|error| format!("{error}; see `braid admin upgrade status`"))
}

fn record(context: &PlacementContext, term: Term, text: String) {
    tracing::info!("{text}");
    context.event_log.record(event(term, Kind::ClusterVersion), || text);
}
