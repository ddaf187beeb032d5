//! Adding and removing members, as clients request it.

use braid_control::alarm::UNFINISHED_MOVE;
use braid_control::pb::placement_command::Op;
use braid_proto::error::{self, EtcdStatus};
use braid_proto::pb::change_members_request::Change;
use braid_proto::pb::members_server::Members as _;
use braid_proto::pb::{AddMember, ChangeMembersRequest, ChangeMembersResponse, ListedMember, RaisedAlarm};
use futures::FutureExt as _;

use super::recovery::allocate;
use super::scheduling::World;
use super::*;

impl Group {
    /// The leader's response to a client's request.
    async fn wish(&self, change: Change) -> ChangeMembersResponse {
        // Requests that fail only because of their time limit are repeated.
        let timeout = if matches!(change, Change::Promote(_)) { LIMIT / 20 } else { LIMIT };
        let request = ChangeMembersRequest {
            cluster_id: CLUSTER.0,
            patience_ms: timeout.as_millis() as u32,
            learners_max: 1,
            change: Some(change),
            ..Default::default()
        };
        self.change(request).await
    }

    async fn change(&self, request: ChangeMembersRequest) -> ChangeMembersResponse {
        self.ask(async |leader| {
            let service = MembersService::new(Arc::clone(&leader.context));
            let answer = service.change_members(Request::new(request.clone())).await.expect("answered").into_inner();
            (answer.header.clone(), answer)
        })
        .await
    }

    /// Adds a member and starts it. Returns its id.
    async fn add(&mut self, name: &str, learner: bool) -> u64 {
        let answer = self.wish(Change::Add(AddMember { peer_urls: vec![format!("http://{name}:1")], learner })).await;
        assert_eq!(answer.error, None);
        let id = answer.member_id;
        self.dirs.insert(id, TempDir::new().expect("a folder"));
        self.config.members.push(MemberConfig { id, name: name.to_owned(), peer_addr: format!("{name}:1") });
        (self.config.new, self.config.added) = (false, true);
        self.open(id).await;
        id
    }

    /// Waits until a removed member knows that it was removed.
    async fn ends(&mut self, id: u64) {
        let removed = self.members[&id].removed();
        tokio::time::timeout(LIMIT, removed).await.expect("it is told that it was removed");
        self.stop(id).await;
    }
}

fn refusal(answer: &ChangeMembersResponse) -> Option<&str> {
    answer.error.as_ref().map(|error| error.message.as_str())
}

fn says(status: EtcdStatus) -> Option<&'static str> {
    Some(status.message)
}

#[tokio::test(start_paused = true)]
async fn a_group_of_one_grows_to_three_and_shrinks_to_the_last_that_came() {
    let mut group = Group::start(1).await;
    let mut ids = allocate(&group, 5).await;
    let second = group.add("n2", false).await;
    assert!(group.votes_as(second).await >= 100);
    let third = group.add("n3", false).await;
    group.votes_as(third).await;
    for gone in [1, second] {
        // A leader hands over before it is removed. That fails if a slow disk delays the election.
        let late = says(error::TIMEOUT_LEADER_TRANSFER);
        let in_time = async || Some(group.wish(Change::Remove(gone)).await).filter(|answer| refusal(answer) != late);
        let answer = eventually("a handover", in_time).await;
        assert_eq!(refusal(&answer), None);
        group.ends(gone).await;
        let before = std::mem::replace(&mut ids, allocate(&group, 5).await);
        assert!(ids >= before + 5, "the earlier state is still there");
    }
    assert_eq!(group.peers().await.len(), 1);
    assert_eq!(refusal(&group.wish(Change::Remove(third)).await), says(error::MEMBER_NOT_ENOUGH_STARTED));
    assert_eq!(refusal(&group.wish(Change::Remove(1)).await), says(error::MEMBER_NOT_FOUND));
    // The directory of a removed member cannot be used any more.
    group.open(second).await;
    group.ends(second).await;
    group.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn a_change_whose_client_has_gone_is_not_undone_by_the_next() {
    let mut group = Group::start(1).await;
    let alarm = |member_id| RaisedAlarm { member_id, kind: 1 };
    let raise = |member_id| Change::Raise(alarm(member_id));
    assert_eq!(refusal(&group.wish(raise(1)).await), None);
    // The change is proposed, but the client does not wait for the result.
    let leave = async |change| {
        let service = MembersService::new(Arc::clone(&group.leader().await.context));
        let request = ChangeMembersRequest { cluster_id: CLUSTER.0, change: Some(change), ..Default::default() };
        // If this thread is preempted, the result may be there at once.
        if let Some(answer) = service.change_members(Request::new(request)).now_or_never() {
            assert_eq!(answer.expect("answered").into_inner().error, None);
        }
    };
    for gone in (2..20).step_by(2) {
        leave(raise(gone)).await;
        assert_eq!(refusal(&group.wish(raise(gone + 1)).await), None);
        // A request that lowers an alarm covers one that is being raised.
        leave(raise(100)).await;
        assert_eq!(refusal(&group.wish(Change::Lower(alarm(100))).await), None);
    }
    let raised =
        group.leader().await.member_list().borrow().alarms.iter().map(|alarm| alarm.member_id).collect::<Vec<_>>();
    assert_eq!(raised, (1..20).collect::<Vec<_>>());
    group.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn whoever_lowers_all_alarms_does_not_open_a_cluster_with_an_unfinished_restore() {
    let mut group = Group::start(1).await;
    let full = RaisedAlarm { member_id: 1, kind: 1 };
    for change in [Change::SetRestoring(true), Change::Raise(UNFINISHED_MOVE), Change::Raise(full)] {
        assert_eq!(refusal(&group.wish(change).await), None);
    }
    let stored =
        async || group.leader().await.context.replica.read(|state| (state.listed_alarms(), state.closed_by().restore));
    assert_eq!(stored().await, (vec![full, UNFINISHED_MOVE], true));
    assert_eq!(group.leader().await.member_list().borrow().alarms, [full], "a migration is not stored as an alarm");
    assert_eq!(refusal(&group.wish(Change::Lower(RaisedAlarm::default())).await), None);
    assert_eq!(stored().await, (vec![], true));
    assert_eq!(refusal(&group.wish(Change::SetRestoring(false)).await), None);
    assert_eq!(stored().await, (vec![], false));
    group.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn too_many_alarms_are_rejected_and_do_not_keep_a_restore_from_closing_the_cluster() {
    let mut group = Group::start(1).await;
    let raise = |member_id| Change::Raise(RaisedAlarm { member_id, kind: 1 });
    for member_id in 1..=100 {
        assert_eq!(refusal(&group.wish(raise(member_id)).await), None);
    }
    assert!(group.wish(raise(101)).await.error.is_some_and(|error| error.message.contains("100 alarms are raised")));
    assert_eq!(refusal(&group.wish(Change::SetRestoring(true)).await), None);
    assert!(group.leader().await.context.replica.read(|state| state.closed_by().restore));
    group.stop_all().await;
}

/// Each of them could be added alone.
#[tokio::test(start_paused = true)]
async fn of_two_members_that_are_added_at_once_the_eighth_is_refused() {
    let mut group = Group::start(1).await;
    let add = async |number: u64| {
        let new = AddMember { peer_urls: vec![format!("http://x{number}:1")], learner: false };
        let change = Some(Change::Add(new));
        group
            .change(ChangeMembersRequest { cluster_id: CLUSTER.0, unchecked: true, change, ..Default::default() })
            .await
    };
    for number in 2..7 {
        assert_eq!(refusal(&add(number).await), None);
    }
    let (one, other) = tokio::join!(add(7), add(8));
    let refused = [refusal(&one), refusal(&other)].into_iter().flatten().collect::<Vec<_>>();
    assert!(refused.len() == 1 && refused[0].contains("supports at most 7 members"), "{refused:?}");
    assert_eq!(group.leader().await.member_list().borrow().members.len(), 7);
    group.stop_all().await;
}

/// Builds before 0.1.0 let a cluster grow further. If its members did not start, none could be removed.
#[tokio::test(start_paused = true)]
async fn a_cluster_with_more_members_than_can_be_added_starts_and_shrinks() {
    let mut group = Group::start(1).await;
    let ids = 1..=MEMBERS_MAX as u64 + 1;
    let listed = |id: u64| {
        let peer_urls = vec![format!("http://n{id}:1")];
        ListedMember { id, name: format!("n{id}"), peer_urls, ..Default::default() }
    };
    let member_list = MemberList { members: ids.clone().map(listed).collect(), replicas_max: 3, ..Default::default() };
    let leader = group.leader().await;
    let term = leader.context.leader_term().expect("the only member leads");
    leader.context.commit(term, Op::SetMembers(member_list)).await.expect("committed");
    group.stop(1).await;
    let member = |id| MemberConfig { id, name: format!("n{id}"), peer_addr: format!("n{id}:1") };
    group.config.members = ids.map(member).collect();
    group.config.new = false;
    group.open(1).await;
    let request = ChangeMembersRequest {
        cluster_id: CLUSTER.0,
        patience_ms: LIMIT.as_millis() as u32,
        unchecked: true,
        change: Some(Change::Remove(MEMBERS_MAX as u64 + 1)),
        ..Default::default()
    };
    assert_eq!(refusal(&group.change(request).await), None);
    assert_eq!(group.leader().await.member_list().borrow().members.len(), MEMBERS_MAX);
    group.stop_all().await;
}

/// Each of them could be removed alone. Together they would leave one member of two that has been started.
#[tokio::test(start_paused = true)]
async fn of_two_members_that_are_removed_at_once_one_has_to_stay() {
    let mut group = Group::start(3).await;
    let waits = AddMember { peer_urls: vec!["http://x:1".into()], learner: false };
    assert_eq!(refusal(&group.wish(Change::Add(waits)).await), None);
    let leader = group.leader().await.id();
    let others: Vec<u64> = (1..=3).filter(|id| *id != leader).collect();
    let (first, second) = tokio::join!(group.wish(Change::Remove(others[0])), group.wish(Change::Remove(others[1])));
    let mut refused = [refusal(&first), refusal(&second)];
    let gone = others[usize::from(refused[0].is_some())];
    refused.sort_unstable();
    assert_eq!(refused, [None, says(error::MEMBER_NOT_ENOUGH_STARTED)]);
    group.ends(gone).await;
    group.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn a_learner_has_no_vote_until_it_is_promoted() {
    let mut group = Group::start(1).await;
    let waits =
        group.wish(Change::Add(AddMember { peer_urls: vec!["http://x:1".into()], learner: true })).await.member_id;
    assert_eq!(refusal(&group.wish(Change::Promote(waits)).await), says(error::LEARNER_NOT_READY));
    assert_eq!(refusal(&group.wish(Change::Remove(waits)).await), None);
    let learner = group.add("n2", true).await;
    let has = async |group: &Group, learner: u64, votes: bool| {
        let peers = group.peers().await;
        peers.iter().any(|(member, _, voter)| (*member, *voter) == (learner, votes)).then_some(())
    };
    eventually("a learner", async || has(&group, learner, false).await).await;
    assert_eq!(refusal(&group.wish(Change::Promote(1)).await), says(error::MEMBER_NOT_LEARNER));
    group.kill(learner).await;
    assert_eq!(refusal(&group.wish(Change::Promote(learner)).await), says(error::LEARNER_NOT_READY), "it is down");
    group.open(learner).await;
    eventually("its promotion", async || {
        let refused = group.wish(Change::Promote(learner)).await;
        assert!([None, says(error::LEARNER_NOT_READY)].contains(&refusal(&refused)), "{refused:?}");
        refused.error.is_none().then_some(())
    })
    .await;
    has(&group, learner, true).await.expect("it votes");
    group.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn the_first_promotion_does_not_wait_for_a_tick_of_the_schedulers() {
    let mut world = World::start(3, 3, |setup| setup.tick = Duration::from_secs(20)).await;
    world.until_ready().await;
    let learner = world.group.add("n4", true).await;
    let store = world.join("n4").await;
    let learns = async |world: &World| world.group.peers().await.iter().any(|(id, ..)| *id == learner).then_some(());
    world.until("the learner has a peer", learns).await;
    let change = Some(Change::Promote(learner));
    let request = ChangeMembersRequest { cluster_id: CLUSTER.0, patience_ms: 10_000, change, ..Default::default() };
    let answer = tokio::select! {
        answer = world.group.change(request) => answer,
        never = world.until("the promotion ends", async |_| None) => never,
    };
    assert_eq!((refusal(&answer), world.group.stores.held(store)), (None, 12));

    let added = world.group.wish(Change::Add(AddMember { peer_urls: vec!["http://n5:1".into()], learner: true })).await;
    assert_eq!(refusal(&added), None);
    world.join("n5").await;
    let promoted = world.group.wish(Change::Promote(added.member_id));
    let early = tokio::time::timeout(Duration::from_millis(500), promoted).await;
    assert!(early.is_err(), "a learner whose store has joined is about to be admitted: {early:?}");
    world.group.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn a_learner_does_not_delay_a_voter_that_has_lost_its_folder() {
    let mut group = Group::start(3).await;
    let learner = group.add("n4", true).await;
    let learns = async || group.peers().await.iter().any(|(member, ..)| *member == learner).then_some(());
    eventually("a learner", learns).await;
    let lost = group.follower().await;
    group.kill(lost).await;
    group.dirs.insert(lost, TempDir::new().expect("a folder"));
    // Unlike the learner, it has had another directory.
    group.config.added = false;
    group.open(lost).await;
    assert!(group.votes_as(lost).await > 3);
    group.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn a_member_that_is_down_can_be_removed_but_none_can_be_added_beside_it() {
    let mut group = Group::start(3).await;
    let down = group.follower().await;
    let add = || Change::Add(AddMember { peer_urls: vec!["http://n4:1".into()], learner: false });
    group.kill(down).await;
    // Three of four members would have to respond.
    assert_eq!(refusal(&group.wish(add()).await), says(error::UNHEALTHY));
    assert_eq!(
        refusal(&group.wish(Change::Remove(down)).await),
        None,
        "a member that is down does not count towards the majority now"
    );
    group.stop_all().await;
}
