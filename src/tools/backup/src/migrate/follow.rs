//! `braid migrate follow`: copies the old side's snapshot to the new side, and then every change. The watch for the changes is opened
//! before the snapshot is taken ([`super::change_log`]).

use std::collections::VecDeque;
use std::pin::pin;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use braid_command::client::NoResponseError;
use braid_control::pb::RestorePart;
use braid_proto::error;
use braid_proto::pb::RestoredTxn;
use braid_proto::text::counted;
use braid_proto::url::Url;
use braid_world::backoff::Backoff;
use braid_world::world;
use tokio::sync::Notify;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, sleep_until, timeout};
use tokio_stream::StreamExt as _;

use super::base_snapshot::{self, SnapshotParts};
use super::change_log::{ChangeLog, OldSideChanges};
use super::clusters::{NEW, OLD, Sides, now};
use super::import::Import;
use super::interruption::Interruption;
use super::part_loader::{self, PartLoader, steps};
use super::replication_lag::ReplicationLag;
use super::state_dir::{MigrationDir, MigrationStage, MoveState};
use super::{claim, compaction, fence, lockout, reverse_sync, users};
use crate::ProgramHooks;
use crate::backup::say;

/// Names of the files for the snapshot and for the changes after it.
pub const SNAPSHOT: &str = "snapshot";
const CHANGES: &str = "changes";
/// Name of the file for a later snapshot, from which only the users are read.
const USERS_SNAPSHOT: &str = "users-snapshot";
/// After a snapshot for changed users, the next one waits for this many times as long as it took.
const SNAPSHOT_REST: u32 = 4;
/// Time between two queries for the old side's revision.
const ASK_EVERY: Duration = Duration::from_millis(500);
/// Time between two queries for the old side's compacted revision, and for the version of its users.
const COMPACT_EVERY: Duration = Duration::from_secs(2);
/// How long a full new side may take to drop compacted history. It keeps that for a little longer than the old one.
const FULL_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum bytes of changes waiting for the new side. Beyond that, no more are read from the old one.
const WAITING_BYTES: usize = 64 << 20;
/// Pauses between retries while a side does not answer.
const BACKOFF: Backoff = Backoff::from_millis(500, 4_000);
/// Time between two messages about that.
const SAY_AGAIN: Duration = Duration::from_secs(60);

/// When to stop following.
#[derive(Clone, Copy, Debug)]
pub enum FollowUntil {
    /// Only when it is cancelled.
    Never,
    /// When users or roles of the old side are no longer the saved ones.
    UsersChange,
    /// When the following side lags behind by at most this many revisions.
    Near(i64),
    /// When it has everything up to this revision.
    Revision(i64),
}

impl FollowUntil {
    /// Whether a side at `revision` has reached the goal. `newest` is the other side's revision, if known.
    pub fn is_reached(self, revision: i64, newest: Option<i64>) -> bool {
        match self {
            Self::Never | Self::UsersChange => false,
            Self::Near(lag) => newest.is_some_and(|newest| newest - revision <= lag),
            Self::Revision(wanted) => revision >= wanted,
        }
    }
}

/// Runs the command until it is stopped. `pages` serve the metrics.
pub async fn run(program: &dyn ProgramHooks, sides: &Sides, state_dir: &mut MigrationDir, pages: &[Url]) -> Result<()> {
    let stop = program.stop_on_signals().context("cannot install signal handlers")?;
    sides.behind.serve_metrics(program, "migrate", pages, &stop).await?;
    tokio::select! {
        ended = async {
            if state_dir.begun().is_some_and(|state| matches!(state.stage, MigrationStage::Moved | MigrationStage::Returning)) {
                reverse_sync::begin(sides, state_dir).await?;
                return reverse_sync::follow(sides, state_dir, FollowUntil::Never).await.map(drop);
            }
            begin(sides, state_dir).await?;
            // The next cut-over may be days away.
            state_dir.set_compared(None)?;
            replicate(sides, state_dir).await
        } => ended?,
        () = stop.requested() => {}
    }
    state_dir.write()?;
    if let Some(state) = state_dir.begun().filter(|state| state.stage == MigrationStage::Following) {
        say(format_args!("stopped: the new cluster has everything up to revision {}", state.revision));
    }
    Ok(())
}

/// Follows until it is cancelled, and keeps the saved users current, because a take-over has no others.
async fn replicate(sides: &Sides, state_dir: &mut MigrationDir) -> Result<()> {
    loop {
        until(sides, state_dir, FollowUntil::UsersChange).await?;
        let begun = Instant::now();
        retry_unanswered(async || save_users(sides, state_dir).await).await?;
        let rested = Instant::now() + begun.elapsed() * SNAPSHOT_REST;
        let rest = async || {
            sleep_until(rested).await;
            Ok(())
        };
        retry_unanswered(async || during(sides, state_dir, rest()).await).await?;
    }
}

/// Saves the old side's users and roles, unless they are known to be saved. Keeps following meanwhile.
pub async fn save_users(sides: &Sides, state_dir: &mut MigrationDir) -> Result<()> {
    let version = users::version(&sides.old).await.context(OLD)?;
    if version.is_some() && version == state_dir.state()?.saved_users {
        return Ok(());
    }
    if version.is_some_and(|version| version.is_enabled) {
        state_dir.set_state(MoveState { has_required_login: true, ..state_dir.state()?.clone() })?;
    }
    let mut changes = Vec::new();
    if users::exist(&sides.old).await.context(OLD)? || users::roles_exist(&sides.old).await.context(OLD)? {
        let place = state_dir.path(USERS_SNAPSHOT);
        let saved = during(sides, state_dir, base_snapshot::take(&sides.old, &place)).await?;
        changes = base_snapshot::users(saved).await?.1;
        // If it cannot be deleted, it only takes up space.
        _ = std::fs::remove_file(place);
    }
    let saved = users::part(changes, version);
    state_dir.save(users::SAVED, &saved)?;
    Import::of(state_dir.state()?)?.copy_root(&sides.new, &saved.users).await.context(NEW)?;
    state_dir.set_state(MoveState { saved_users: version, has_required_login: false, ..state_dir.state()?.clone() })
}

/// Checks that both sides belong to this move, and starts the move if necessary.
pub async fn begin(sides: &Sides, state_dir: &mut MigrationDir) -> Result<()> {
    let state = match state_dir.begun() {
        Some(state) => state.clone(),
        None => first(sides, state_dir).await?,
    };
    let old_revision = sides.must_be(&state).await?;
    ensure!(
        old_revision >= state.revision,
        "{OLD} is at revision {}, but the new one has everything up to {}: the old side was restored from an older \
         copy. Start again with empty directories for the new cluster and for this migration",
        old_revision,
        state.revision
    );
    match state.stage {
        MigrationStage::Begun | MigrationStage::Following => {}
        MigrationStage::Moving | MigrationStage::Closing | MigrationStage::Granting | MigrationStage::Opening => bail!(
            "a cut-over was interrupted, and {OLD} may reject writes: run braid migrate cut-over again, or braid \
             migrate undo"
        ),
        MigrationStage::Moved | MigrationStage::Returning => bail!("this migration is finished"),
        MigrationStage::Leaving | MigrationStage::Undoing => {
            bail!("clients are being moved back to the old side: run braid migrate undo again")
        }
        MigrationStage::Undone => bail!(
            "this migration was undone, and the new cluster can no longer be used: start again with empty directories \
             for it and for this migration"
        ),
    }
    let import = Import::of(&state)?;
    claim::take_old(sides, state.id).await?;
    if state.stage == MigrationStage::Begun {
        claim::take_new(sides, &state).await?;
        state_dir.is_at(MigrationStage::Following)?;
    }
    import.progress(&sides.new).await.context(NEW)?;
    sides.authorize(import.secret());
    import.copy_root(&sides.new, &state_dir.load(users::SAVED)?.users).await.context(NEW)?;
    // Another fence would keep the new side closed at the end of a cut-over.
    fence::must_be_alone(&sides.new, state.id).await.context(NEW)?;
    if let Some(why) = lockout::leak(sides, &state).await? {
        say(why);
    }
    Ok(())
}

/// Takes the snapshot, and creates the notes.
async fn first(sides: &Sides, state_dir: &mut MigrationDir) -> Result<MoveState> {
    let (old, new) = sides.now().await?;
    sides.must_come_from_etcd().await?;
    let id = world::random_u64().max(1);
    let secret = random_text();
    // Check this now, not after an hour of copying.
    claim::must_be_free(sides, id, &Import::new(id, &secret)?).await?;
    // Before the snapshot, so that a change during it is noticed.
    let saved_users = users::version(&sides.old).await.context(OLD)?;
    *sides.change_log.lock().await =
        Some(ChangeLog::begin(sides.reconnect_old()?, state_dir.path(CHANGES), old.revision).await?);
    let saved = base_snapshot::take(&sides.old, &state_dir.path(SNAPSHOT)).await?;
    let (saved, changes) = base_snapshot::users(saved).await?;
    state_dir.save(users::SAVED, &users::part(changes, saved_users))?;
    let summary = base_snapshot::check(saved).await?;
    let state = MoveState {
        id,
        from: old.cluster,
        to: new,
        base: summary.revision.max(1),
        base_changes: Some(summary.changes),
        compacted: summary.compacted,
        saved_users,
        password: random_text(),
        secret,
        ..MoveState::default()
    };
    say(format_args!(
        "the snapshot has {} up to revision {}",
        counted(summary.changes, "change", "changes"),
        state.base
    ));
    state_dir.set_state(state.clone())?;
    Ok(state)
}

fn random_text() -> String {
    format!("{:016x}{:016x}", world::random_u64(), world::random_u64())
}

pub async fn until(sides: &Sides, state_dir: &mut MigrationDir, goal: FollowUntil) -> Result<()> {
    {
        let mut change_log = sides.change_log.lock().await;
        if change_log.is_none() {
            let MoveState { revision, base, .. } = *state_dir.state()?;
            *change_log = ChangeLog::resume(sides.reconnect_old()?, state_dir.path(CHANGES), revision, base).await?;
        }
    }
    through(sides, async || session_with_space(sides, state_dir, goal).await).await?;
    state_dir.write()
}

/// Repeats [`session`] while the new side is full, because each one compacts it first.
async fn session_with_space(
    sides: &Sides,
    state_dir: &mut MigrationDir,
    goal: FollowUntil,
) -> Result<(), Interruption> {
    let (mut revision, mut since, mut backoff) = (state_dir.state()?.revision, Instant::now(), BACKOFF);
    loop {
        let ended = session(sides, state_dir, goal).await;
        if state_dir.state()?.revision > revision {
            (revision, since, backoff) = (state_dir.state()?.revision, Instant::now(), BACKOFF);
        }
        let is_full = matches!(&ended, Err(Interruption::New(status)) if status.message() == error::NO_SPACE.message);
        if !is_full || since.elapsed() > FULL_TIMEOUT {
            return ended;
        }
        sleep(backoff.advance()).await;
    }
}

/// After [`until`], copies what the old side has now. Returns the exact revision at which the new side then is.
pub async fn catch_up(sides: &Sides, state_dir: &mut MigrationDir) -> Result<i64> {
    // Each attempt needs a new goal, because a failed one may have copied more than it has recorded.
    let attempt = async || {
        let newest = now(&sides.old).await.context(OLD)?.revision;
        session(sides, state_dir, FollowUntil::Revision(newest)).await
    };
    through(sides, attempt).await?;
    Ok(state_dir.state()?.revision)
}

/// Keeps following during `work`, which may outlast a compaction.
pub async fn during<T>(
    sides: &Sides,
    state_dir: &mut MigrationDir,
    work: impl Future<Output = Result<T>>,
) -> Result<T> {
    let done = Notify::new();
    let following = async {
        while timeout(ASK_EVERY, done.notified()).await.is_err() {
            catch_up(sides, state_dir).await?;
        }
        Ok(())
    };
    let work = async { work.await.inspect(|_| done.notify_one()) };
    Ok(tokio::try_join!(work, following)?.0)
}

/// Repeats `session` through whichever endpoints answer, until it succeeds.
pub async fn through(sides: &Sides, mut session: impl AsyncFnMut() -> Result<(), Interruption>) -> Result<()> {
    let (mut complained, mut backoff) = (None::<Instant>, BACKOFF);
    loop {
        let begun = Instant::now();
        let (side, what, status) = match session().await {
            Ok(()) => return Ok(()),
            Err(Interruption::Old(status)) => (&sides.old, OLD, status),
            Err(Interruption::New(status)) => (&sides.new, NEW, status),
            Err(Interruption::Ended(why)) => return Err(why),
        };
        if let Some(why) = side.must_end(&status) {
            return Err(why.context(what));
        }
        if complained.is_none_or(|since| since.elapsed() > SAY_AGAIN) {
            say(format_args!("{what} does not respond, retrying: {}", status.message()));
            complained = Some(Instant::now());
        }
        side.skip_endpoint();
        // A session that lasted has either worked or waited by itself.
        if begun.elapsed() > BACKOFF.longest() {
            backoff = BACKOFF;
        }
        sleep(backoff.advance()).await;
    }
}

/// Repeats `attempt` for as long as it fails because a side does not answer. Each attempt has waited for that side before it fails.
pub async fn retry_unanswered<T>(mut attempt: impl AsyncFnMut() -> Result<T>) -> Result<T> {
    loop {
        match attempt().await {
            Err(why) if why.is::<NoResponseError>() => say(format_args!("a side does not respond, retrying: {why:#}")),
            ended => return ended,
        }
    }
}

/// Follows through one endpoint of each side.
async fn session(sides: &Sides, state_dir: &mut MigrationDir, goal: FollowUntil) -> Result<(), Interruption> {
    let old = sides.old.session().await.map_err(Interruption::Old)?;
    let new = sides.new.session().await.map_err(Interruption::New)?;
    let import = Import::of(state_dir.state()?)?;
    let mut filling = PartLoader::new(&import, &new);
    if state_dir.state()?.revision < state_dir.state()?.base {
        fill(&mut filling, state_dir).await?;
    }
    let mut change_log = sides.change_log.lock().await;
    let mut paused = sides.paused_watch.lock().await;
    let mut events = OldSideChanges::after(state_dir.state()?.revision, &mut change_log, paused.take(), &old).await?;
    let (mut waiting, mut bytes, mut ready) = (Vec::<RestoredTxn>::new(), 0, VecDeque::new());
    let mut distance = ReplicationLag::towards(goal, &sides.behind);
    let mut ticks = interval(ASK_EVERY);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    // braid's headers are as old as their events, so the old side is asked directly. Failures are left to the watch.
    let mut newest = pin!(
        tokio_stream::iter(std::iter::repeat(())).throttle(ASK_EVERY).then(|()| now(&sides.old)).filter_map(Result::ok)
    );
    let (mut is_ending, mut have_users_changed) = (false, false);
    // Not in the short sessions of a cut-over, which clients may be waiting for.
    let compacts = !matches!(goal, FollowUntil::Revision(_));
    let (mut compacted, mut compact_at) = (0, Instant::now());
    loop {
        if compacts && Instant::now() >= compact_at {
            compacted = compaction::follow(&old, &new, state_dir, compacted).await?;
            if matches!(goal, FollowUntil::UsersChange) {
                let version = users::version_by(&old).await.map_err(Interruption::Old)?;
                have_users_changed = version != state_dir.state()?.saved_users;
            }
            compact_at = Instant::now() + COMPACT_EVERY;
        }
        if !filling.is_busy() {
            // Everything that has arrived in the meantime is sent together.
            if ready.is_empty() {
                (ready, bytes) = (steps(std::mem::take(&mut waiting)), 0);
            }
            if let Some((part, revision)) = ready.pop_front() {
                part_loader::keep(state_dir, &part, revision)?;
                filling.start(state_dir.state()?.revision, part, revision);
                continue;
            }
        }
        let revision = state_dir.state()?.revision;
        is_ending |= events.is_live() && (have_users_changed || goal.is_reached(revision, distance.newest()));
        // All that was received has been copied, so the next session can continue with the same watch.
        if is_ending && !filling.is_busy() {
            events.reached(revision);
            *paused = events.into_watch();
            return Ok(());
        }
        distance.tells("the new side", revision);
        tokio::select! {
            told = events.next(), if !is_ending && bytes < WAITING_BYTES => {
                let told = told?;
                if distance.newest().is_some() {
                    distance.observe_newest(told.newest);
                }
                bytes += told.bytes;
                waiting.extend(told.txns);
            }
            Some(now) = newest.next() => distance.observe_newest(now.revision),
            done = filling.done(), if filling.is_busy() => state_dir.reached(done?)?,
            _ = ticks.tick() => {
                events.request_progress();
                events.reached(revision);
            }
        }
    }
}

/// Copies the snapshot to the new side.
async fn fill(filling: &mut PartLoader<'_>, state_dir: &mut MigrationDir) -> Result<(), Interruption> {
    let (place, base) = (state_dir.path(SNAPSHOT), state_dir.state()?.base);
    let SnapshotParts { mut ready, reading } =
        base_snapshot::read(&place, state_dir.state()?.revision, state_dir.state()?.base_changes);
    let mut goes_on = true;
    while goes_on || filling.is_busy() {
        tokio::select! {
            txns = ready.recv(), if goes_on && !filling.is_busy() => match txns {
                Some(txns) => {
                    // The last transaction may continue in the next part.
                    let before = txns.last().map_or(0, |txn| txn.revision - 1);
                    filling.start(state_dir.state()?.revision, RestorePart { txns, ..RestorePart::default() }, before);
                }
                None => goes_on = false,
            },
            done = filling.done(), if filling.is_busy() => state_dir.reached(done?)?,
        }
    }
    let read = reading.await.map_err(anyhow::Error::from)?;
    read.with_context(|| format!("{} cannot be read", place.display()))?;
    state_dir.reached(base)?;
    state_dir.write()?;
    say(format_args!("the new cluster has the snapshot, and follows from revision {base}"));
    // The file is no longer needed. If it cannot be deleted, it only takes up space.
    _ = std::fs::remove_file(place);
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::io;

    use anyhow::anyhow;
    use braid_command::client::CommandClient;
    use hyper_util::rt::TokioIo;
    use tokio::io::DuplexStream;
    use tonic::transport::{Endpoint, Uri};
    use tower::service_fn;

    use super::*;
    use crate::migrate::clusters;

    #[tokio::test(start_paused = true)]
    async fn only_silence_is_waited_out() {
        let refuse =
            |_: Uri| async { Err::<TokioIo<DuplexStream>, _>(io::Error::from(io::ErrorKind::ConnectionRefused)) };
        let nobody = Endpoint::from_static("http://nobody").connect_with_connector_lazy(service_fn(refuse));
        let (nobody, mut attempts) = (CommandClient::through(nobody), 0);
        let ended = retry_unanswered(async || {
            attempts += 1;
            match attempts {
                1 => clusters::now(&nobody).await.context(NEW).context("cannot keep the old side in sync"),
                _ => Err(anyhow!("a lease has expired")),
            }
        });
        assert_eq!(ended.await.unwrap_err().to_string(), "a lease has expired");
        assert_eq!(attempts, 2);
    }
}
