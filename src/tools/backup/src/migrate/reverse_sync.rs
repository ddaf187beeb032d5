//! The way back: after the cut-over, the old side is kept in sync with the new one, revision by revision, until clients return to it or
//! this is stopped.
//!
//! 1. The [`lockout`] keeps everyone else out, so the fence can be removed.
//! 2. Both sides are compared at the old side's revision, which also shows where to continue after a crash.
//! 3. Each revision of the new side is [`replay`]ed as one transaction. A revision that no transaction has is replayed as a put to a key
//!    that only the move uses.
//! 4. Leases are granted when a put needs them, the others from time to time. They are kept [`lease_renewal`].
//! 5. What the new side compacts is compacted on the old one, too.
//! 6. If anything else writes to the old side, or the new side's revision jumps too far, the old side is fenced again, and stays so.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use braid_command::client::{CommandClient, EndpointSession};
use braid_command::stop::StopSignal;
use braid_proto::pb::RestoredTxn;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, sleep_until, timeout};

use super::changed_keys::ActiveSide;
use super::clusters::{self, NEW, OLD, Sides};
use super::compare::{Mismatch, SideComparison};
use super::events::{ChangeBatch, SideWatch};
use super::follow::{FollowUntil, retry_unanswered, through};
use super::interruption::Interruption;
use super::replay::{Diverged, TooFarAhead, compact, must_be_at, replay, void};
use super::replication_lag::ReplicationLag;
use super::state_dir::{MigrationDir, MigrationStage, MoveState};
use super::{claim, fence, lease_renewal, leases, lockout, old_members, servers, undo, users};
use crate::backup::{history_hold, say};

/// Time between two queries for the new side's revision.
const ASK_EVERY: Duration = Duration::from_millis(200);
/// Time between two checks for leases, servers and compacted history of the new side.
const SWEEP_EVERY: Duration = Duration::from_secs(10);
/// A server that takes longer than this to answer may have been paused.
const PAUSED: Duration = Duration::from_secs(1);
/// Pause after the new side has started to reject writes.
const MOMENT: Duration = Duration::from_millis(500);
/// A lag of this many revisions takes only a moment to replay, even if each takes a round trip over a slow line.
const NEAR: i64 = 200;
/// How long keys are compared at one revision. The replay pauses meanwhile, and needs a new watch afterwards.
const SCAN_TIME: Duration = Duration::from_secs(20);
/// TTL in seconds of a lease that has already ended on the new side. Its keys are about to be deleted.
const ENDED_TTL: i64 = 60;
/// What follows once the old side cannot have the same revisions as the new one.
const DIVERGED: &str = "the old side can no longer be kept in sync, and rejects writes again; to roll back, restore a snapshot of the \
     new side, or discard its later writes with braid migrate undo --lose-writes";

/// How far the old side is replayed and compared.
pub struct SyncState {
    /// Its revision.
    at: i64,
    comparison: SideComparison,
}

/// Changes the old side from rejecting all writes to accepting only ours. Idempotent.
pub async fn begin(sides: &Sides, state_dir: &mut MigrationDir) -> Result<()> {
    let state = state_dir.state()?.clone();
    ensure!(
        state.is_locked && !state.needs_stop,
        "{OLD} cannot be kept in sync, because no lock keeps its clients from renewing leases there: keep it stopped"
    );
    sides.must_be(&state).await?;
    ensure!(
        !fence::is_up(&sides.new, state.id).await.context(NEW)?,
        "an undo was interrupted, and {NEW} rejects writes: run braid migrate undo again, or cut-over to stay there"
    );
    if state.stage == MigrationStage::Moved {
        if let Some(why) = lockout::leak(sides, &state).await? {
            bail!(why);
        }
        claim::old_must_be_closed(sides, &state).await?;
        fence::must_be_alone(&sides.old, state.id).await.context(OLD)?;
        // Before anything changes, because an expired lease would end at once.
        lease_renewal::renew_all(&sides.old).await?;
        // The old side will also have the leases that clients get on the new one.
        if let Some(why) = old_members::find_renewing(sides, &state).await? {
            bail!("{why}, so it cannot be kept in sync");
        }
        state_dir.is_at(MigrationStage::Returning)?;
    }
    lock(sides, state_dir.state()?).await
}

/// Locks everyone else out of the old side, and removes its fence. Idempotent.
async fn lock(sides: &Sides, state: &MoveState) -> Result<()> {
    ensure!(!state.has_diverged, DIVERGED);
    claim::old_must_be_closed(sides, state).await?;
    lockout::close(&sides.old, &state.password).await?;
    lease_renewal::lower_fence(&sides.old, state.id).await
}

/// Keeps the old side in sync until `goal` is reached.
pub async fn follow(sides: &Sides, state_dir: &mut MigrationDir, goal: FollowUntil) -> Result<SyncState> {
    let followed =
        retry_unanswered(async || lease_renewal::during(sides, compare_and_follow(sides, state_dir, goal)).await).await;
    fence_if_diverged(sides, state_dir, followed).await
}

/// Passes `result` on. If it shows that the old side has changes of its own or cannot follow, that side is fenced first.
async fn fence_if_diverged<T>(sides: &Sides, state_dir: &mut MigrationDir, result: Result<T>) -> Result<T> {
    match result {
        Err(why) if why.is::<Diverged>() || why.is::<Mismatch>() || why.is::<TooFarAhead>() => {
            let fenced = fence::raise(&sides.old, state_dir.state()?.id).await;
            fenced.with_context(|| format!("{why:#}; {OLD} may still accept writes: run this again"))?;
            state_dir.set_state(MoveState { has_diverged: true, ..state_dir.state()?.clone() })?;
            Err(why.context(DIVERGED))
        }
        result => result,
    }
}

async fn compare_and_follow(sides: &Sides, state_dir: &mut MigrationDir, goal: FollowUntil) -> Result<SyncState> {
    let (mut at, opened) = (clusters::now(&sides.old).await.context(OLD)?.revision, state_dir.state()?.opened);
    // The new side has no changes between the cut-over and that revision, and may be compacted there.
    if at < opened {
        void(&sides.old, at, opened).await?;
        at = opened;
    }
    must_be_at(at.min(clusters::now(&sides.new).await.context(NEW)?.revision), at)?;
    let mut sync = SyncState { at, comparison: SideComparison::new(ActiveSide::New) };
    say(compare(sides, state_dir, &mut sync).await.context("cannot keep the old side in sync")?);
    if matches!(goal, FollowUntil::Never) {
        // Closes its watch, which nothing would read.
        sync.comparison = SideComparison::new(ActiveSide::New);
    }
    until(sides, state_dir, &mut sync.at, goal).await?;
    compare(sides, state_dir, &mut sync).await?;
    until(sides, state_dir, &mut sync.at, goal).await?;
    Ok(sync)
}

/// Compares and replays in turn, until both sides are known to be equal at the old side's revision.
async fn compare(sides: &Sides, state_dir: &mut MigrationDir, sync: &mut SyncState) -> Result<String> {
    loop {
        if let Some(same) = sync.comparison.round(sides, None, (sync.at, sync.at), SCAN_TIME).await? {
            return Ok(same);
        }
        let newest = clusters::now(&sides.new).await.context(NEW)?.revision;
        until(sides, state_dir, &mut sync.at, FollowUntil::Revision(newest)).await?;
    }
}

/// Replays from `at`, where the old side must still be, and advances it. A comparison of the new side's changes would miss other writes.
async fn until(sides: &Sides, state_dir: &mut MigrationDir, at: &mut i64, goal: FollowUntil) -> Result<()> {
    must_be_at(*at, clusters::now(&sides.old).await.context(OLD)?.revision)?;
    let leases = leases::ids(&sides.old).await.context(OLD)?;
    let mut replaying = Replayer { sides, state_dir, old: &sides.old, new: &sides.new, at: *at, leases, compacted: 0 };
    through(sides, async || replaying.session(goal).await).await?;
    *at = replaying.at;
    Ok(())
}

struct Replayer<'r> {
    sides: &'r Sides,
    state_dir: &'r mut MigrationDir,
    old: &'r CommandClient,
    new: &'r CommandClient,
    /// The old side's revision.
    at: i64,
    leases: BTreeSet<i64>,
    /// The revision at which this has compacted it last.
    compacted: i64,
}

impl Replayer<'_> {
    /// Replays the events of one watch.
    async fn session(&mut self, goal: FollowUntil) -> Result<(), Interruption> {
        let session = self.new.session().await.map_err(Interruption::New)?;
        let mut events = SideWatch::of_new(&session, self.at).await?;
        let (mut distance, mut next_sweep) =
            (ReplicationLag::towards(goal, &self.sides.behind), Instant::now() + SWEEP_EVERY);
        let mut ticks = interval(ASK_EVERY);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        while !goal.is_reached(self.at, distance.newest()) {
            distance.tells("the old side", self.at);
            if next_sweep <= Instant::now() {
                self.leases = leases::copy_back(self.sides).await?;
                servers::record_addresses(self.new, self.state_dir).await?;
                self.compact(&session).await?;
                next_sweep = Instant::now() + SWEEP_EVERY;
            }
            tokio::select! {
                told = events.next() => {
                    let ChangeBatch { txns, newest: reported, is_report, .. } = told?;
                    let known = self.at;
                    for txn in txns.iter().filter(|txn| txn.revision > known) {
                        self.take(txn).await?;
                    }
                    if is_report {
                        self.skip_to(reported).await?;
                    }
                }
                // The newest revision reported by the watch is as old as its events, so the new side is asked directly.
                _ = ticks.tick() => {
                    distance.observe_newest(clusters::now_by(&session).await.map_err(Interruption::New)?.revision);
                    events.request_progress();
                    must_be_at(self.at, clusters::now(self.old).await.context(OLD)?.revision)?;
                }
            }
        }
        Ok(())
    }

    async fn take(&mut self, txn: &RestoredTxn) -> Result<()> {
        self.skip_to(txn.revision - 1).await?;
        for lease in txn.changes.iter().filter_map(|change| change.kv.as_ref()).map(|kv| kv.lease) {
            if lease != 0 && !self.leases.contains(&lease) {
                let ttl = leases::ttl(self.new, lease).await.context(NEW)?.unwrap_or(ENDED_TTL);
                leases::grant(self.old, lease, ttl).await.context(OLD)?;
                self.leases.insert(lease);
            }
        }
        replay(self.old, txn).await?;
        self.at = txn.revision;
        Ok(())
    }

    /// The new side has no transactions at the revisions up to this one that the watch has not sent.
    async fn skip_to(&mut self, revision: i64) -> Result<()> {
        if self.at < revision {
            void(self.old, self.at, revision).await?;
            self.at = revision;
        }
        Ok(())
    }

    /// Compacts the old side where the new one is compacted, because otherwise it would keep all history until its quota is used up.
    async fn compact(&mut self, new: &EndpointSession) -> Result<(), Interruption> {
        let revision = history_hold::compacted_at(new).await.map_err(Interruption::New)?.min(self.at);
        if revision > self.compacted {
            compact(self.old, revision).await?;
            self.compacted = revision;
        }
        Ok(())
    }
}

/// Moves clients back to an old side that was kept in sync, without losing a write.
pub async fn run(sides: &Sides, state_dir: &mut MigrationDir, at_most: Duration, stop: &StopSignal) -> Result<()> {
    let moving = async {
        let mut sync = prepare(sides, state_dir).await?;
        let begun = Instant::now();
        let went = timeout(at_most, go(sides, state_dir, &mut sync)).await;
        went.unwrap_or_else(|_| Err(anyhow!("it took longer than --at-most {at_most:?}")))?;
        anyhow::Ok(begun.elapsed().as_secs_f64())
    };
    let moved = tokio::select! {
        moved = moving => moved,
        () = stop.requested() => Err(anyhow!("it was stopped")),
    };
    let why = match moved {
        Ok(seconds) => {
            say(format_args!("the old side has all writes; they were rejected for {seconds:.1} s"));
            return Ok(());
        }
        Err(why) => why,
    };
    if matches!(state_dir.state()?.stage, MigrationStage::Leaving | MigrationStage::Undoing) {
        return Err(
            why.context("the old side may be open, and the new one rejects writes: run braid migrate undo again")
        );
    }
    // Even if this command has not closed it: an earlier one may have, and was killed.
    let reopened = async {
        sides.must_be_new(state_dir.state()?).await?;
        claim::open_new(sides, state_dir.state()?).await
    };
    match reopened.await {
        Ok(()) => Err(why.context("clients stay on the new side, which accepts writes as before")),
        Err(error) => Err(why.context(format!(
            "clients were not moved, and the new side may still reject writes ({error:#}): run braid migrate undo \
             again, or cut-over to stay there"
        ))),
    }
}

/// Does whatever takes long while clients still write to the new side.
async fn prepare(sides: &Sides, state_dir: &mut MigrationDir) -> Result<SyncState> {
    sides.must_be_old(state_dir.state()?).await?;
    // The command that started this may have been killed before.
    lock(sides, state_dir.state()?).await?;
    let ready = async {
        let hint = "if the new cluster is permanently lost, use --new-side-is-gone";
        sides.must_be_new(state_dir.state()?).await.context(hint)?;
        must_have_no_users(sides).await?;
        servers::must_respond(sides, state_dir.state()?).await?;
        leases::copy_back(sides).await
    };
    lease_renewal::during(sides, ready).await?;
    follow(sides, state_dir, FollowUntil::Near(NEAR)).await
}

/// Fails if the new side has users. Nobody can read their passwords, so the old side would serve everyone.
async fn must_have_no_users(sides: &Sides) -> Result<()> {
    ensure!(
        !users::exist(&sides.new).await.context(NEW)?,
        "{NEW} has users. They cannot be copied back, so the old side would allow unauthenticated access. Disable \
         authentication and delete them, or restore a snapshot of the new side"
    );
    Ok(())
}

async fn go(sides: &Sides, state_dir: &mut MigrationDir, sync: &mut SyncState) -> Result<()> {
    let closed = lease_renewal::during(sides, close(sides, state_dir, sync)).await;
    fence_if_diverged(sides, state_dir, closed).await?;
    state_dir.is_at(MigrationStage::Leaving)?;
    undo::back(sides, state_dir, undo::AcceptedLosses::default()).await
}

/// Makes the new side reject writes, and brings the rest to the old one.
async fn close(sides: &Sides, state_dir: &mut MigrationDir, sync: &mut SyncState) -> Result<()> {
    let state = state_dir.state()?.clone();
    say("the new side rejects writes from now on");
    fence::raise(&sides.new, state.id).await.context(NEW)?;
    servers::must_reject(sides, &state, state.id).await?;
    let mut settled = Instant::now() + fence::SETTLED;
    // Most writes that were let in before end within moments.
    sleep(MOMENT).await;
    let mut last = clusters::now(&sides.new).await.context(NEW)?.revision;
    loop {
        until(sides, state_dir, &mut sync.at, FollowUntil::Revision(last)).await?;
        say(compare(sides, state_dir, sync).await?);
        leases::copy_back(sides).await?;
        sleep_until(settled).await;
        let asked = Instant::now();
        servers::must_reject(sides, &state, state.id).await?;
        if asked.elapsed() > PAUSED {
            // A server that was paused may only now continue with what it had let in.
            settled = Instant::now() + fence::SETTLED;
        }
        let now = clusters::now(&sides.new).await.context(NEW)?.revision;
        if now == last && settled <= Instant::now() {
            return must_have_no_users(sides).await;
        }
        last = now;
    }
}
