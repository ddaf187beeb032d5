//! How a member learns that placement's group was recovered without its copy, and what it does then (rule G3).
//!
//! 1. The member asks the members that it does not hear, and a leader also asks the stores that are unresponsive. A healthy cluster asks
//!    nobody. The store and proxy of its process report a recovery too. A heartbeat only prompts a question.
//! 2. From then on the member neither votes nor leads, but keeps its copy: the recovered placement may be lost again.
//! 3. If the leader of that placement takes the member back, the member ends its peer, and joins like any member without one. Otherwise its
//!    process ends.
//!
//! Nobody asks a server that was given up. If that one is recovered too, it finds this out by asking, and ends.

use std::sync::atomic::Ordering;
use std::time::Duration;

use braid_common::generation::Generation;
use braid_host::{Host, spans_recovery};
use braid_proto::election_timing::{plus_elections, plus_round_trips};
use braid_proto::id::{PeerId, StoreId, Term};
use braid_proto::pb::{MemberResponse, Store};
use braid_world::backoff::Backoff;
use futures::future::join_all;
use tokio::time::{Instant, sleep};

use super::{InboundFilter, JOIN_PAUSE, Participation, ask_leader, note_removal};
use crate::context::{PlacementContext, member_list};
use crate::state::StoreRecord;
use crate::state::state_machine::REGION;

/// Why the process ends.
const LEFT_BEHIND: &str = "the placement group was recovered without this member, which cannot rejoin it: restart this process once the \
    recovered group is running; if it exits again, export what you need with `braid admin recover --export`, remove its store \
    permanently, and add it with an empty data directory; only if the recovered group is permanently lost, start it with \
    --force-new-cluster";
const GIVEN_UP: &str = "this server was permanently removed by a placement group that is still running, so its own recovery is invalid: \
    export what you need with `braid admin recover --export`, and add it with an empty data directory";
/// How long a member looks for the leader of the recovered placement.
const FIND_LEADER_TIMEOUT: Duration = Duration::from_secs(20);
/// Pause between two rounds of questions. The pause grows while the same processes stay unresponsive.
const BACKOFF: Backoff = Backoff::from_millis(1_000, 4_000);

/// Resolves when the member is outdated.
pub(super) async fn wait_until_outdated(context: &PlacementContext) {
    let mut unanswered = 0;
    loop {
        let next_generation = context.generations.after(context.generations.newest());
        if context.is_outdated() {
            return;
        }
        let ask = async {
            sleep(BACKOFF.after(unanswered)).await;
            let given_up = context.given_up_addresses();
            let counts = |member: &u64| !given_up.contains(&context.addr_of(*member));
            let members: Vec<u64> = unheard(context).into_iter().filter(counts).collect();
            let asked = members.into_iter().map(async |member| {
                let says = context.fetch_member_status(member).await.unwrap_or_default();
                context.generations.observe(Generation(says.generation));
            });
            if join_all(asked).await.is_empty() { 0 } else { unanswered + 1 }
        };
        tokio::select! {
            biased;
            _ = next_generation => {}
            next = ask => unanswered = next,
        }
    }
}

/// The members that may have gone on without this one.
fn unheard(context: &PlacementContext) -> Vec<u64> {
    let Some(handle) = context.peer() else { return Vec::new() };
    if !context.hears_leader() {
        return context.other_members().into_iter().map(|member| member.id).collect();
    }
    let down = handle.report().unwrap_or_default().down_peers;
    handle.region().peers.iter().filter(|peer| down.contains(&peer.id)).map(|peer| peer.store_id).collect()
}

/// Asks the stores that do not report to the leader of `term`, for as long as it is polled. After two recoveries, neither placement may
/// have a member that knows the other.
pub async fn probe_stores(context: &PlacementContext, participation: &Participation, term: Term) {
    let mut backoff = BACKOFF;
    loop {
        sleep(backoff.advance()).await;
        let silent: Vec<Store> = {
            let (leader_cache, now) = (context.leader_cache(term), Instant::now());
            context.replica.read(|state| {
                let is_silent = |record: &&StoreRecord| !leader_cache.liveness.is_up(StoreId(record.store.id), now);
                state.present_stores().filter(is_silent).map(StoreRecord::as_seen).collect()
            })
        };
        let answers =
            join_all(silent.iter().map(|store| context.orders.ping(store, plus_round_trips(BACKOFF.pause())))).await;
        if answers.iter().flatten().any(|says| has_given_up(says, context)) {
            participation.left_behind.send_replace(Some(GIVEN_UP));
        }
    }
}

/// Asks a store at its registered address, after a heartbeat in its name has `claimed` a newer generation. The heartbeat proves nothing: it
/// may come from a copy of the store's directory, on which a recovery is rehearsed.
pub async fn confirm(context: &PlacementContext, store: StoreId, claimed: Generation) {
    if let Some(store) = context.store(store).filter(|_| claimed > context.generations.newest()) {
        context.orders.ping(&store, plus_round_trips(BACKOFF.pause())).await;
    }
}

/// Whether the member that `says` this belongs to an older placement that works, and has given up this server. That placement stays.
fn has_given_up(says: &MemberResponse, context: &PlacementContext) -> bool {
    let works = says.takes_part && says.has_leader && Generation(says.generation) < context.generation();
    works
        && context.replica.read(|state| {
            let own =
                state.listed_member(context.member).map(|me| member_list::stores_of(state, me)).unwrap_or_default();
            own.iter().any(|store| says.given_up.contains(&store.0))
        })
}

/// Returns when the member is no longer outdated: its peer has ended, or it has been recovered itself.
pub(super) async fn retire_peer(
    context: &PlacementContext,
    host: &Host,
    gate: &InboundFilter,
    participation: &Participation,
) {
    tracing::warn!("the placement group was recovered without this member, which has stopped using its stale replica");
    gate.admit_only(0);
    let mut answered = Instant::now();
    while let Some(handle) = context.peer().filter(|_| context.is_outdated()) {
        let epoch = handle.region().region_epoch();
        let makes_up = *context.recovery.has_lost_entries.borrow() && handle.region().peers.len() == 1;
        if makes_up || context.recovery.is_forced.load(Ordering::Relaxed) {
            answered = Instant::now();
        } else if context.is_outdated() {
            context.sequencer.step_down(handle.term(), String::new());
            // Once it leads, it has applied its whole log, which may have a recovery of its own.
            let knows_nobody = context.other_members().is_empty() && context.leads(handle.term());
            match ask_leader(context, 0).await {
                Some(answer) if answer.removed => {
                    note_removal(participation).await;
                    answered = Instant::now();
                }
                // Otherwise this copy has been through a recovery that the other has not, and is ahead of it in terms and peer ids.
                Some(answer) if spans_recovery(epoch.conf_ver, answer.conf_ver) => {
                    host.destroy_peer(REGION, PeerId(handle.peer().id), epoch);
                }
                _ if knows_nobody || answered.elapsed() > plus_elections(FIND_LEADER_TIMEOUT) => {
                    participation.left_behind.send_replace(Some(LEFT_BEHIND));
                }
                _ => {}
            }
        }
        sleep(JOIN_PAUSE).await;
    }
    if let Some(peer) = context.active_peer_id(host) {
        gate.open(peer);
    }
}
