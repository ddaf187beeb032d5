//! Decides whether a member takes part in placement's group, and as which peer.
//!
//! A peer belongs to one directory, which contains its votes and its log. Nothing else ever speaks under the id of that peer. A directory
//! that is missing, because it is lost or its disk is not mounted, is to the group just a peer that is down. Raft does the rest: whichever
//! directories disappear and come back, no two majorities can decide differently.
//!
//! An empty directory does not show whether it is the member's first. So a member without the group in its directory asks all others before
//! it does anything:
//!
//! | The others say | The member |
//! |---|---|
//! | all respond, and none has the group | creates it; all of them create the same group |
//! | one has created it, and has recorded this directory | creates it too |
//! | one has the group or knows of it, but has not recorded this directory | asks the leader for a new peer that replaces its old one |
//! | some do not respond, and none has the group | waits |
//!
//! A member that knows that the cluster exists, from `--initial-cluster-state existing` or its process's directory, does not create the
//! group just because no other member has it. If it knows from the directory, it tells the others, so that they do not create it either.
//!
//! 1. Each directory has a random token, created with it. Before a member creates the group, it records the directories of the other
//!    founders.
//!    Before its peer sends anything, it records that the directory has been used. A used directory that has lost its peer gets a new
//!    token, and so counts as a different directory.
//! 2. Only messages for the directory's own peer reach the host ([`InboundFilter`]): a message for another peer would create that peer
//!    without its past.
//! 3. The new peer is first a learner, then a voter. The old peer takes no part in these changes (`join`).
//! 4. The old peer is removed only if a majority of the members would still have permanent directories (`dir_trust`): new ones may vanish
//!    together, when the disks of the old ones are back.
//! 5. An old directory that comes back continues as if it had been switched off, if its peer is still the member's. If its peer was
//!    replaced, the first member that it writes to tells it so; the peer ends, and the member rejoins with that directory.

use std::sync::Arc;
use std::time::Duration;

use braid_common::generation::Generation;
use braid_host::Host;
use braid_proto::id::{PeerId, RegionId};
use braid_proto::pb::{JoinRequest, JoinResponse, MemberDirId, MemberResponse, Region};
use braid_world::world;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::context::PlacementContext;
use crate::context::member_client::MemberStatusResult;
use crate::state::state_machine::random_run_id;

pub mod alarm_findings;
pub mod change;
mod dir_trust;
pub mod error;
pub mod force_new_cluster;
pub mod growth;
mod inbound_filter;
pub mod join;
pub mod leave;
mod lost_changes;
pub mod members;
pub mod proxies;
pub mod readiness;
pub mod replica_surge;
pub mod service;
pub mod stale_member;
pub mod tolerance;

pub use inbound_filter::InboundFilter;

/// Pause between two rounds of questions to the other members.
const PAUSE: Duration = Duration::from_millis(50);
/// Pause between two requests to rejoin.
const JOIN_PAUSE: Duration = Duration::from_millis(200);
/// How often a member checks that it still has its vote.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Waits shorter than this are not logged.
const LOG_AFTER: Duration = Duration::from_secs(1);
/// How often the log repeats what a member is waiting for.
const REPEAT: Duration = Duration::from_secs(10);

/// What a member's process learns about the member's place in the group.
#[derive(Default)]
pub struct Participation {
    /// Whether the member has taken part in the group since it was opened.
    pub has_taken_part: watch::Sender<bool>,
    /// Whether the member has been removed from the cluster.
    pub removed: watch::Sender<bool>,
    /// Why the member has to end, if placement has gone on without it.
    pub left_behind: watch::Sender<Option<&'static str>>,
}

/// What a member without the group does next.
#[derive(Debug, PartialEq)]
enum MembershipStep {
    /// Creates the group, after recording the directories of the other founders.
    Begin(Vec<MemberDirId>),
    /// Requests a new peer.
    Join,
    /// Asks again. These members have not answered, for these reasons.
    Wait(Vec<(u64, String)>),
}

/// Decides what a member with the directory `me` does after the answers of all `others`. `new`: the group may not exist yet.
fn next_step(me: &MemberDirId, others: &[(u64, MemberStatusResult)], new: bool) -> MembershipStep {
    let answers: Vec<&MemberResponse> = others.iter().filter_map(|(_, says)| says.as_ref().ok()).collect();
    let member_dir = |answer: &MemberResponse| MemberDirId { member_id: answer.member_id, token: answer.token };
    if let Some(beginner) = answers.iter().find(|answer| answer.company.contains(me)) {
        let rest = beginner.company.iter().filter(|member_dir| *member_dir != me).copied();
        return MembershipStep::Begin(rest.chain([member_dir(beginner)]).collect());
    }
    if answers.iter().any(|answer| answer.peer_id != 0 || answer.knows_group) {
        return MembershipStep::Join;
    }
    if new && answers.len() == others.len() {
        return MembershipStep::Begin(answers.into_iter().map(member_dir).collect());
    }
    let silent = |(member, says): &(u64, MemberStatusResult)| Some((*member, says.as_ref().err()?.clone()));
    MembershipStep::Wait(others.iter().filter_map(silent).collect())
}

/// Keeps the member in the group for as long as it is polled. `new`: the group may be created.
pub async fn maintain(
    context: Arc<PlacementContext>,
    host: Arc<Host>,
    gate: Arc<InboundFilter>,
    participation: Arc<Participation>,
    group: Region,
    new: bool,
) {
    let id = group.region_id();
    let mut log = WaitLog::default();
    if host.handle(id).is_none() {
        begin_if_due(&context, &host, &gate, &group, new, &mut log).await;
    }
    loop {
        let takes_part = async {
            while context.active_peer_id(&host).is_some() {
                participation.has_taken_part.send_replace(true);
                tokio::time::sleep(CHECK_INTERVAL).await;
            }
        };
        let joins = async {
            takes_part.await;
            rejoin(&context, &host, &gate, &participation, id, &mut log).await;
            // This member may not have applied its promotion yet.
            if context.active_peer_id(&host).is_none() {
                tokio::time::sleep(JOIN_PAUSE).await;
            }
        };
        tokio::select! {
            biased;
            () = stale_member::wait_until_outdated(&context) => stale_member::retire_peer(&context, &host, &gate, &participation).await,
            () = joins => {}
        }
    }
}

/// Creates the group together with the others, unless a group exists that was created without this directory.
async fn begin_if_due(
    context: &Arc<PlacementContext>,
    host: &Arc<Host>,
    gate: &InboundFilter,
    group: &Region,
    new: bool,
    log: &mut WaitLog,
) {
    loop {
        match next_step(&context.member_dir.own(), &context.fetch_all_statuses().await, new) {
            MembershipStep::Begin(company) => match begin(context, host, company, group).await {
                Ok(()) => {
                    gate.open(local_peer_id(host, group.region_id()));
                    tracing::info!("bootstrapping the placement group with the other members");
                    return campaign_first(context, host, group).await;
                }
                Err(why) => log.log(format!("the placement group cannot be created: {why}")),
            },
            MembershipStep::Join => return context.member_dir.hears_of_group(),
            MembershipStep::Wait(silent) if silent.is_empty() => log.log(
                "no member has the placement data, although --initial-cluster-state or this data directory indicates that the cluster \
                 exists: restore the members' data directories, for example by mounting their disks"
                    .to_owned(),
            ),
            MembershipStep::Wait(silent) => log.log(format!(
                "the cluster bootstraps when all members of --initial-cluster are up; a member with an empty data directory waits for all \
                 of them, or for one that has already bootstrapped; {}",
                named(context, &silent)
            )),
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// The id of the local peer; 0: there is none.
fn local_peer_id(host: &Host, group: RegionId) -> u64 {
    host.handle(group).map_or(0, |handle| handle.peer().id)
}

fn named(context: &PlacementContext, silent: &[(u64, String)]) -> String {
    let others = context.other_members();
    let named = silent.iter().filter_map(|(id, why)| {
        let member = others.iter().find(|member| member.id == *id)?;
        Some(format!("{} ({}): {why}", member.name, member.peer_addr))
    });
    named.collect::<Vec<_>>().join("; ")
}

async fn begin(
    context: &Arc<PlacementContext>,
    host: &Arc<Host>,
    company: Vec<MemberDirId>,
    group: &Region,
) -> Result<(), String> {
    let (context, host, group) = (Arc::clone(context), Arc::clone(host), group.clone());
    let begun = world::off_thread(move || {
        context.member_dir.save_founders(company).map_err(|error| error.to_string())?;
        // CRASH: the directories are recorded, but the group is not created. Safe: the member asks again.
        host.create_regions(vec![group])?;
        // CRASH: the group is created, but its peer has not sent anything. Safe: the next start records that the directory is used.
        context.member_dir.mark_used().map_err(|error| error.to_string())
    });
    begun.await.unwrap_or_else(|error| Err(error.to_string()))
}

/// The first peer of a new group campaigns as soon as the others have created theirs. Otherwise all would wait for an election timeout,
/// because the others have missed its first vote requests.
async fn campaign_first(context: &PlacementContext, host: &Host, group: &Region) {
    if group.peers.first().is_none_or(|peer| peer.store_id != context.member) {
        return;
    }
    let Some(handle) = host.handle(group.region_id()) else { return };
    while handle.leader().is_none() {
        let begun = |(_, says): &(u64, MemberStatusResult)| says.as_ref().is_ok_and(|says| says.peer_id != 0);
        if context.fetch_all_statuses().await.iter().all(begun) {
            return handle.campaign();
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// Asks the leader for a peer with a vote: a new one, or the local one if it is a learner.
async fn rejoin(
    context: &Arc<PlacementContext>,
    host: &Arc<Host>,
    gate: &InboundFilter,
    participation: &Participation,
    group: RegionId,
    log: &mut WaitLog,
) {
    let mut peer_id = local_peer_id(host, group);
    gate.admit_only(peer_id);
    match peer_id {
        0 => {
            tracing::warn!("this data directory is no longer part of the placement group: rejoining with a new peer id")
        }
        _ => tracing::info!(peer = %PeerId(peer_id), "requesting to join the placement group as a voter"),
    }
    while let Err(error) = mark(context, peer_id).await {
        log.log(format!("waiting to rejoin: cannot write to the data directory: {error}"));
        tokio::time::sleep(JOIN_PAUSE).await;
    }
    loop {
        gate.admit_only(peer_id);
        match ask_leader(context, peer_id).await {
            Some(answer) if answer.removed => note_removal(participation).await,
            Some(answer) if answer.joined && local_peer_id(host, group) == peer_id => break,
            Some(answer) if answer.peer_id != 0 => peer_id = answer.peer_id,
            Some(answer) if !answer.waits.is_empty() => log.log(format!("waiting to rejoin: {}", answer.waits)),
            Some(_) => {}
            None => log.log(
                "waiting to rejoin: the placement group has no leader; if a majority of members lack placement data, restore their data \
                 directories, for example by mounting their disks"
                    .to_owned(),
            ),
        }
        tokio::time::sleep(JOIN_PAUSE).await;
    }
    participation.removed.send_replace(false);
    tracing::info!(peer = %PeerId(peer_id), "rejoined the placement group");
    gate.open(peer_id);
}

/// Records what the directory is from now on, before any other member relies on it. Whether it is used need not be recorded yet: a
/// directory in this state proves nothing to others until the new peer exists.
async fn mark(context: &Arc<PlacementContext>, peer_id: u64) -> std::io::Result<()> {
    let context = Arc::clone(context);
    let marked = world::off_thread(move || {
        if peer_id == 0 {
            context.member_dir.has_no_peer(random_run_id())?;
        }
        context.member_dir.mark_replacement()
    });
    marked.await.map_err(std::io::Error::other).flatten()
}

/// Notes that the member is removed, and pauses. The member is taken back if placement had only forgotten its store.
async fn note_removal(participation: &Participation) {
    if !participation.removed.send_replace(true) {
        tracing::warn!("this member has been removed from the cluster; let its process run until it exits");
    }
    tokio::time::sleep(REPEAT).await;
}

/// Asks the leader of the newest generation for the next step of this member, whose peer is `peer_id`.
async fn ask_leader(context: &PlacementContext, peer_id: u64) -> Option<JoinResponse> {
    let (cluster_id, member_id) = (context.cluster_id.0, context.member);
    let me = context.config.founders.iter().find(|member| member.id == member_id);
    let name = me.map(|me| me.name.clone()).unwrap_or_default();
    let dropped = if peer_id == 0 { lost_changes::summary(context) } else { None };
    let request = JoinRequest { cluster_id, member_id, peer_id, name, has_lost: false, dropped };
    for member in context.other_members() {
        let Some(answer) = context.member_client.join(&member, request.clone()).await else { continue };
        let Some(header) = &answer.header else { continue };
        context.generations.observe(Generation(header.generation));
        if !header.refused && !context.generations.is_past(Generation(header.generation)) {
            return Some(answer);
        }
    }
    None
}

/// Logs what a member is waiting for, once that has lasted a moment, and repeats it after a while.
struct WaitLog {
    what: String,
    since: Instant,
    logged_at: Option<Instant>,
}

impl Default for WaitLog {
    fn default() -> Self {
        Self { what: String::new(), since: Instant::now(), logged_at: None }
    }
}

impl WaitLog {
    fn log(&mut self, what: String) {
        if self.what != what {
            *self = Self { what, ..Self::default() };
        }
        let (from, log_after) = self.logged_at.map_or((self.since, LOG_AFTER), |at| (at, REPEAT));
        if from.elapsed() >= log_after {
            tracing::info!("{}", self.what);
            self.logged_at = Some(Instant::now());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn folder(member_id: u64, token: u64) -> MemberDirId {
        MemberDirId { member_id, token }
    }

    fn silent(member_id: u64) -> (u64, MemberStatusResult) {
        (member_id, Err("no answer".to_owned()))
    }

    fn empty(member_id: u64) -> (u64, MemberStatusResult) {
        (member_id, Ok(MemberResponse { member_id, token: 10 * member_id, ..Default::default() }))
    }

    fn begun(member_id: u64, peer_id: u64, company: &[MemberDirId]) -> (u64, MemberStatusResult) {
        let company = company.to_vec();
        (member_id, Ok(MemberResponse { member_id, token: 10 * member_id, peer_id, company, ..Default::default() }))
    }

    #[test]
    fn the_group_begins_when_all_are_there_with_empty_folders() {
        let me = folder(1, 10);
        assert_eq!(
            next_step(&me, &[empty(2), empty(3)], true),
            MembershipStep::Begin(vec![folder(2, 20), folder(3, 30)])
        );
        assert_eq!(
            next_step(&me, &[empty(2), silent(3)], true),
            MembershipStep::Wait(vec![(3, "no answer".to_owned())])
        );
        assert!(matches!(next_step(&me, &[silent(2), silent(3)], true), MembershipStep::Wait(both) if both.len() == 2));
        assert_eq!(
            next_step(&me, &[empty(2), empty(3)], false),
            MembershipStep::Wait(vec![]),
            "the cluster should exist already"
        );
    }

    #[test]
    fn who_was_there_when_it_began_begins_it_too() {
        let company = [folder(1, 10), folder(3, 30)];
        let all = MembershipStep::Begin(vec![folder(3, 30), folder(2, 20)]);
        assert_eq!(next_step(&folder(1, 10), &[begun(2, 2, &company), silent(3)], false), all);
        // Member 2 has recorded the founders' directories, but has not created the group yet.
        assert_eq!(next_step(&folder(1, 10), &[begun(2, 0, &company), empty(3)], true), all);
    }

    #[test]
    fn another_folder_of_a_member_is_nobody_that_the_group_knows() {
        let company = [folder(1, 10), folder(3, 30)];
        assert_eq!(next_step(&folder(1, 11), &[begun(2, 2, &company), silent(3)], true), MembershipStep::Join);
        // Member 2 has created its group before tokens existed, or has rejoined itself.
        assert_eq!(next_step(&folder(1, 10), &[begun(2, 2, &[]), empty(3)], false), MembershipStep::Join);
        let others = [begun(2, 0, &company), empty(3)];
        assert_eq!(next_step(&folder(1, 11), &others, true), MembershipStep::Begin(vec![folder(2, 20), folder(3, 30)]));
    }

    #[test]
    fn nobody_begins_a_second_group_while_the_folders_of_the_first_are_away() {
        let mut knows = empty(2);
        knows.1.as_mut().expect("it answers").knows_group = true;
        assert_eq!(next_step(&folder(1, 10), &[knows, empty(3)], true), MembershipStep::Join);
    }
}
