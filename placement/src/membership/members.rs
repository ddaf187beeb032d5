//! The members of placement's group: which ones respond, lead, vote and lag. Any member can report that about the others. If there is no
//! leader, this is also all that administrators are told.

use std::collections::BTreeSet;
use std::time::Duration;

use braid_control::pb::{HealthResponse, MemberState};
use braid_proto::cluster_version::Release;
use braid_proto::election_timing;
use braid_proto::id::{StoreId, Term};
use braid_proto::pb::{MemberResponse, PlacementHeader, RegionReport};
use braid_world::world;
use futures::future::join_all;
use tokio::time::Instant;

use crate::context::PlacementContext;
use crate::context::findings::{HealthFindings, Kind};
use crate::context::member_client::MemberStatusResult;
use crate::context::member_list::{MemberConfig, quorum};

/// How long a member that knows no leader waits for one. An election takes less, unless there is no majority.
const ELECTION: Duration = Duration::from_secs(2);
/// In this time, a new leader hears from all healthy members, and knows which ones lag.
const ANSWERS: Duration = Duration::from_secs(1);
/// Pause between two checks meanwhile.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const RECOVER: &str = "If a majority is permanently lost, follow docs/operations/recover.md";

/// The state of every member, as this one finds it now. What the group's leader knows is not enough, because it sends nothing while there
/// is nothing to replicate.
pub async fn list(context: &PlacementContext) -> Vec<MemberState> {
    let members = context.members();
    let says = join_all(members.iter().map(async |member| match member.id == context.member {
        true => Ok(context.own_status()),
        false => context.fetch_member_status(member.id).await,
    }));
    let (says, group) = tokio::join!(says, PlacementGroupView::at_rest(context));
    let lacking_users = context.leader_term().map(|term| lacking_users(context, term)).unwrap_or_default();
    let state = |(member, says): (&MemberConfig, MemberStatusResult)| {
        // It may have moved since its address was configured here.
        let (peer_addr, learns) = (context.addr_of(member.id), context.is_learner(member.id));
        MemberState { peer_addr, learns, lacks_users: lacking_users.contains(&member.id), ..group.state(member, says) }
    };
    members.iter().zip(says).map(state).collect()
}

/// The ids of the proxies that have not loaded users and roles. A server's proxy has the id of its member.
fn lacking_users(context: &PlacementContext, term: Term) -> BTreeSet<u64> {
    let leader_cache = context.leader_cache(term);
    let proxies = leader_cache.liveness.proxies(Instant::now()).into_iter();
    proxies.filter(|proxy| proxy.lacks_users_for.is_some()).map(|proxy| proxy.member.member_id).collect()
}

/// The members as their leader knows them without waiting for those that are down: by the group's replication, and by the heartbeats of
/// their stores. Only members without a store are asked, for their kernel.
pub async fn last_known(context: &PlacementContext, term: Term) -> Vec<MemberState> {
    let (group, stores, now) = (PlacementGroupView::of(context), context.stores(), Instant::now());
    let state = async |member: MemberConfig| {
        let peer_addr = context.addr_of(member.id);
        let peer = group.voters.iter().find(|(id, _)| *id == member.id).map(|(_, peer)| peer);
        let own_store = stores.iter().rfind(|store| store.peer_addr == peer_addr);
        let is_down = peer.is_some_and(|peer| group.report.down_peers.contains(peer))
            || own_store.is_some_and(|store| !context.leader_cache(term).liveness.is_up(StoreId(store.id), now));
        let kernel = match own_store.is_some() || is_down {
            true => 0,
            false if member.id == context.member => world::kernel(),
            false => context.fetch_member_status(member.id).await.map_or(0, |says| says.kernel),
        };
        MemberState {
            kernel,
            member_id: member.id,
            name: member.name,
            peer_addr,
            silent: if is_down { "it does not respond".to_owned() } else { String::new() },
            votes: peer.is_some(),
            learns: context.is_learner(member.id),
            ..MemberState::default()
        }
    };
    join_all(context.members().into_iter().map(state)).await
}

/// The state of every member, as soon as one of them leads, or after more time than an election takes.
pub async fn list_when_led(context: &PlacementContext) -> Vec<MemberState> {
    let deadline = Instant::now() + election_timing::plus_elections(ELECTION);
    loop {
        let members = list(context).await;
        if members.iter().any(|member| member.leads) || Instant::now() >= deadline {
            return members;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// What this member knows about the group.
#[derive(Default)]
struct PlacementGroupView {
    /// The members that vote, each with the id of its peer. Empty if this member has no replica.
    voters: BTreeSet<(u64, u64)>,
    leader: Option<u64>,
    /// The leader's report. Empty if this member does not lead.
    report: RegionReport,
}

impl PlacementGroupView {
    /// The group, after a moment if some members seem to lag: to a new leader, every member that has not answered yet seems to lag.
    async fn at_rest(context: &PlacementContext) -> Self {
        let deadline = Instant::now() + ANSWERS;
        loop {
            let group = Self::of(context);
            if group.report.catching_up.is_empty() || Instant::now() >= deadline {
                return group;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    fn of(context: &PlacementContext) -> Self {
        let Some(handle) = context.replica.handle() else { return Self::default() };
        let region = handle.region();
        let voters = region.peers.iter().filter(|peer| !peer.learner).map(|peer| (peer.store_id, peer.id));
        Self {
            voters: voters.collect(),
            leader: handle.leader().map(|peer| peer.store_id),
            report: handle.report().unwrap_or_default(),
        }
    }

    fn state(&self, member: &MemberConfig, says: MemberStatusResult) -> MemberState {
        let votes_as = |peer_id: u64| self.voters.contains(&(member.id, peer_id));
        let lags = |peer_id: u64| self.report.catching_up.contains(&peer_id);
        // If a member is unresponsive, it is only known whether it has a vote.
        let (votes, lags) = match &says {
            // Without a replica, only a member's own response shows that it has no vote.
            _ if self.voters.is_empty() => (says.as_ref().ok().is_none_or(|says| says.takes_part), false),
            Ok(says) => (votes_as(says.peer_id), lags(says.peer_id)),
            Err(_) => (self.voters.iter().any(|(id, _)| *id == member.id), false),
        };
        let silent = says.as_ref().err().cloned().unwrap_or_default();
        let MemberResponse { recent_crashes, failing_tasks, unreachable_members, pace, kernel, .. } =
            says.unwrap_or_default();
        // A member without contact to the others still believes in its last leader.
        let leads = self.leader == Some(member.id) && silent.is_empty();
        MemberState {
            member_id: member.id,
            name: member.name.clone(),
            peer_addr: member.peer_addr.clone(),
            silent,
            leads,
            votes,
            lags,
            recent_crashes,
            failing_tasks,
            unreachable_members,
            pace,
            kernel,
            ..MemberState::default()
        }
    }
}

/// The health of the cluster without a leader, according to this member: no other process can say what is wrong.
pub fn without_leader(context: &PlacementContext, members: Vec<MemberState>) -> HealthResponse {
    let all = context.members();
    let me = all.iter().find(|member| member.id == context.member);
    let text = leaderless(me.map_or("", |me| &me.name), &members);
    let mut found = HealthFindings::default();
    found.outage(Kind::NoPlacementLeader, text);
    // Without the release, the caller would take this member for one that is too old, and refuse its answer.
    let (cluster_id, release) = (context.cluster_id.0, Release::CURRENT.to_wire());
    HealthResponse {
        header: Some(PlacementHeader { cluster_id, release, ..PlacementHeader::default() }),
        members,
        ..found.into_response()
    }
}

/// Why there is no leader, as seen by the member `me`. Learners do not count: they have no vote.
fn leaderless(me: &str, members: &[MemberState]) -> String {
    let voters: Vec<&MemberState> = members.iter().filter(|member| !member.learns).collect();
    let silent: Vec<&MemberState> = voters.iter().filter(|member| !member.silent.is_empty()).copied().collect();
    let (all, needed, left) = (voters.len(), quorum(voters.len()), voters.len() - silent.len());
    let responding = |votes: bool| -> Vec<&str> {
        let found = voters.iter().filter(|member| member.silent.is_empty() && member.votes == votes);
        found.map(|member| member.name.as_str()).collect()
    };
    let (intact, empty) = (responding(true), responding(false));
    let names: Vec<&str> = silent.iter().map(|member| member.name.as_str()).collect();
    let sentence = |what: &str, names: &[&str]| match names {
        [] => String::new(),
        _ => format!("{what}: {}. ", listed(names)),
    };
    let with_data = sentence("Members with data", &intact);
    let without_data = sentence("Members that have lost their data or not joined yet", &empty);
    if left >= needed && intact.len() < needed {
        return format!(
            "writes are unavailable, because placement has no leader: {} of {all} members respond to {me} and have data, {needed} are \
             needed. {with_data}{without_data}{}See their logs, and start them with their original data directories. {RECOVER}",
            intact.len(),
            sentence("Members that are down", &names)
        );
    }
    if left >= needed {
        return format!(
            "writes are unavailable, because placement has no leader known to {me}, although {left} of {all} members respond: see their \
             logs for the reason; until there is a leader, the state of the stores is unknown"
        );
    }
    let (are, them) = if silent.len() == 1 { ("is", "it") } else { ("are", "them") };
    let places: Vec<String> =
        silent.iter().map(|member| format!("{} at {}: {}", member.name, member.peer_addr, member.silent)).collect();
    format!(
        "{} {are} down: restart {them}; until then writes are unavailable, because placement has no leader: {left} of {all} members \
         respond to {me}, {needed} are needed ({}). If they are running, check their CPUs, then the network. \
         {with_data}{without_data}{RECOVER}",
        listed(&names),
        places.join("; ")
    )
}

/// `n1, n2 and n3`.
fn listed(names: &[&str]) -> String {
    match names {
        [first @ .., last] if !first.is_empty() => format!("{} and {last}", first.join(", ")),
        _ => names.concat(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(id: u64) -> MemberConfig {
        MemberConfig { id, name: format!("n{id}"), peer_addr: format!("n{id}:1") }
    }

    #[test]
    fn a_member_votes_with_the_peer_that_it_has_now() {
        let report = RegionReport { catching_up: vec![12], ..RegionReport::default() };
        let group = PlacementGroupView { voters: BTreeSet::from([(1, 11), (2, 12), (3, 13)]), leader: Some(1), report };
        let state = |id, peer_id| {
            let says = MemberResponse { member_id: id, peer_id, ..MemberResponse::default() };
            let state = group.state(&member(id), Ok(says));
            (state.leads, state.votes, state.lags)
        };
        assert_eq!(state(1, 11), (true, true, false));
        assert_eq!(state(2, 12), (false, true, true));
        assert_eq!(state(3, 0), (false, false, false), "it has lost its folder and is waiting");
        let gone = group.state(&member(3), Err("connection refused".to_owned()));
        assert_eq!((gone.votes, gone.silent.as_str()), (true, "connection refused"));
    }

    #[test]
    fn every_member_names_the_survivor_after_quorum_loss() {
        let survivor =
            PlacementGroupView { voters: BTreeSet::from([(1, 11), (2, 12), (3, 13)]), ..PlacementGroupView::default() };
        for group in [survivor, PlacementGroupView::default()] {
            let mut members = [(1, 11), (2, 0), (3, 0)].map(|(id, peer_id)| {
                group.state(
                    &member(id),
                    Ok(MemberResponse { peer_id, takes_part: id == 1, ..MemberResponse::default() }),
                )
            });
            assert_eq!(members.each_ref().map(|member| member.votes), [true, false, false]);
            let text = leaderless("n2", &members);
            let named = "Members with data: n1. Members that have lost their data or not joined yet: n2 and n3.";
            assert!(text.contains(named) && text.ends_with("recover.md"), "{text}");

            members[0] = group.state(&member(1), Err("no answer".to_owned()));
            let text = leaderless("n2", &members);
            assert!(members[0].votes && text.contains("Members that are down: n1."), "{text}");
        }
    }

    #[test]
    fn who_is_missing_is_named_where_nobody_leads() {
        let state = |id, silent: &str| MemberState {
            name: format!("n{id}"),
            peer_addr: format!("n{id}:1"),
            silent: silent.to_owned(),
            votes: true,
            ..MemberState::default()
        };
        let two_gone = leaderless("n1", &[state(1, ""), state(2, "no answer"), state(3, "no answer")]);
        assert!(
            two_gone.starts_with("n2 and n3 are down: restart them; until then writes are unavailable"),
            "{two_gone}"
        );
        let said = "placement has no leader: 1 of 3 members respond to n1, 2 are needed (n2 at n2:1: no answer; n3 at";
        assert!(two_gone.contains(said) && two_gone.ends_with("docs/operations/recover.md"), "{two_gone}");
        let torn = leaderless("n1", &[state(1, ""), state(2, ""), state(3, "no answer")]);
        assert!(
            torn.starts_with("writes are unavailable, because placement has no leader known to n1, although 2 of 3")
        );
        let learner = MemberState { learns: true, ..state(3, "") };
        let half = leaderless("n1", &[state(1, ""), state(2, "no answer"), learner]);
        assert!(half.starts_with("n2 is down: restart it; "), "two of two votes are needed: {half}");
        let most = ["", "no answer", "no answer", "no answer", ""];
        let most: Vec<MemberState> = (1..).zip(most).map(|(id, silent)| state(id, silent)).collect();
        let most = leaderless("n1", &most);
        assert!(most.starts_with("n2, n3 and n4 are down: restart them; "), "{most}");
    }
}
