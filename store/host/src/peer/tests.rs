//! Tests of one peer by itself: messages and ticks go in, effects come out.

use std::time::Duration;

use braid_proto::election_timing::ElectionTiming;
use braid_proto::id::Term;
use braid_proto::pb::{Peer as PeerMeta, Region, RegionEpoch, SnapshotManifest};
use raft::eraftpb::{Entry, EntryType, Message, MessageType};

use super::*;
use crate::liveness::store_liveness::SupportConfig;
use crate::log::memory::MemoryLog;
use crate::mailbox::{InboundMessage, IncomingSnapshot, PeerCommand, SnapshotDir};
use crate::meta::Change;
use crate::tasks::HelperTask;

struct Machine;

impl crate::RegionMachine for Machine {
    fn apply(&self, _: &[crate::DataEntry], _: braid_rows::WriteBatch) {}
    fn on_leader(&self, _: Term) {}
    fn on_follower(&self, _: Term, _: Option<PeerMeta>) {}
    fn on_region(&self, _: &Region) {}
    fn approximate_size(&self) -> (u64, u64) {
        (0, 0)
    }
}

const LEADER: PeerMeta = PeerMeta { id: 11, store_id: 1, learner: false, changing: false };

/// What the peers of host 3 share.
fn env(seed: u64) -> PeerContext {
    let support = Arc::new(SupportTable::new(3, 1, SupportConfig::default()));
    let keep = LogRetention { entries: 100, bytes: 1 << 20 };
    PeerContext {
        host_id: 3,
        timing: HostTiming::default(),
        log_retention: keep,
        queues: RaftQueues::default(),
        support,
        rng: Rng::from_seed(seed),
        logger: raft_logger(),
        fences: Default::default(),
        snapshot_sends: Arc::default(),
        kv: "kv".into(),
    }
}

/// The same with an election timeout of so many seconds, and a tenth of that between heartbeats.
fn env_far_away(seconds: u64) -> PeerContext {
    let timeout = Duration::from_secs(seconds);
    PeerContext { timing: HostTiming::of(ElectionTiming::new(timeout / 10, timeout)), ..env(1) }
}

/// Region 1, on hosts 1 to 3.
fn region() -> Region {
    Region {
        id: 1,
        epoch: Some(RegionEpoch { conf_ver: 1, version: 1 }),
        peers: vec![PeerMeta::voter(13, 3), LEADER, PeerMeta::voter(12, 2)],
        ..Region::default()
    }
}

/// One pass of a worker. Returns the indexes that are passed to the apply thread.
fn pass(peer: &mut RaftPeer, log: &MemoryLog, at: MonotonicTime, env: &PeerContext) -> Vec<u64> {
    let mut effects = PeerEffects::default();
    if let Some(ready) = peer.collect(at, env, true, &mut effects) {
        log.write(std::mem::take(&mut effects.log), effects.sync).unwrap();
        peer.finish(ready, at, env, &mut effects);
    }
    if let Some(HelperTask::WriteIntent(install)) = effects.installs.pop() {
        assert!(peer.collect(at, env, true, &mut effects).is_none(), "the intent comes first");
        peer.on_intent_written(install);
        return pass(peer, log, at, env);
    }
    effects.committed.iter().flat_map(|committed| &committed.entries).map(|entry| entry.index).collect()
}

/// Peer 13 of region 1 on host 3, created by a message from another host.
struct Follower {
    env: PeerContext,
    peer: RaftPeer,
    log: Arc<MemoryLog>,
    region: Region,
}

impl Follower {
    const TERM: u64 = 6;

    fn new() -> Self {
        Self::with(env(1))
    }

    fn with(env: PeerContext) -> Self {
        let region = region();
        let log = Arc::new(MemoryLog::default());
        let store: Arc<dyn LogStore> = Arc::clone(&log) as _;
        let peer = RaftPeer::uninitialised(
            &env,
            PeerHandle::detached(&region),
            store,
            None,
            VoteGuard::default(),
            MonotonicTime(0),
        );
        Self { env, peer, log, region }
    }

    fn message(kind: MessageType) -> Message {
        let mut message = Message { from: 11, to: 13, term: Self::TERM, ..Message::default() };
        message.set_msg_type(kind);
        message
    }

    fn snapshot(&mut self, index: u64, at: MonotonicTime) {
        let manifest = SnapshotManifest { region: Some(self.region.clone()), ..SnapshotManifest::default() };
        let mut message = Self::message(MessageType::MsgSnapshot);
        let meta = message.mut_snapshot().mut_metadata();
        (meta.index, meta.term) = (index, Self::TERM);
        meta.set_conf_state(conf_state(&self.region.peers));
        let inbound_message = InboundMessage {
            region: 1,
            to: self.peer.handle.peer(),
            from: LEADER,
            shape: Some(self.region.clone()),
            gone: false,
            message,
        };
        let parcel = IncomingSnapshot {
            host: 1,
            incarnation: 1,
            inbound: inbound_message,
            manifest,
            dir: SnapshotDir::default(),
        };
        assert!(self.peer.step_snapshot(parcel, at, &self.env), "raft accepts the snapshot");
    }

    /// Delivers the entry after `index`, which is committed.
    fn entry_after(&mut self, index: u64, at: MonotonicTime) {
        let entry = Entry { index: index + 1, term: Self::TERM, data: b"k=v".as_slice().into(), ..Entry::default() };
        let mut append = Self::message(MessageType::MsgAppend);
        (append.index, append.log_term, append.commit) = (index, Self::TERM, index + 1);
        append.entries = vec![entry].into();
        self.peer.step((LEADER, 1), 1, append, at, &self.env);
    }

    fn pass(&mut self, at: MonotonicTime) -> Vec<u64> {
        pass(&mut self.peer, &self.log, at, &self.env)
    }
}

#[test]
fn entries_that_came_with_a_snapshot_wait_for_its_data() {
    let mut follower = Follower::new();
    // Later than the time for which a new peer does not answer entries.
    let at = MonotonicTime(0).plus(follower.env.timing.election() * 10);
    follower.snapshot(500, at);
    follower.entry_after(500, at);
    assert_eq!(follower.pass(at), [0; 0], "the data is not installed");
    assert_eq!(follower.pass(at), [0; 0], "it is still not installed");
    follower.peer.on_installed(Arc::new(Machine), ApplyState::at(500, Follower::TERM));
    assert_eq!(follower.pass(at), [501]);
    follower.entry_after(501, at);
    assert_eq!(follower.pass(at), [502], "only once, and the next one as usual");
}

#[test]
fn changes_of_peers_from_before_a_snapshot_do_not_change_its_configuration() {
    let mut follower = Follower::new();
    let at = MonotonicTime(0).plus(follower.env.timing.election() * 10);
    follower.snapshot(500, at);
    follower.pass(at);
    follower.peer.on_installed(Arc::new(Machine), ApplyState::at(500, Follower::TERM));
    follower.entry_after(500, at);
    assert_eq!(follower.pass(at), [501]);
    // Arrives while the apply thread is still busy with entry 501, which adds a peer that does not exist any more.
    follower.snapshot(600, at);
    let add = Change { conf_ver: 1, version: 1, add: Some(PeerMeta::learner(14, 4)), ..Change::default() };
    let effect = ApplyEffects { changes: vec![add], ..ApplyEffects::default() };
    let bytes = follower.peer.apply_bytes;
    follower.peer.on_applied((501, bytes), &effect, at, &follower.env);
    assert!(follower.peer.raw.raft.prs().get(14).is_none());
}

#[test]
fn conf_change_applies_only_after_commit_index_is_durable() {
    let mut follower = Follower::new();
    let at = MonotonicTime(0).plus(follower.env.timing.election() * 10);
    follower.snapshot(500, at);
    follower.pass(at);
    follower.peer.on_installed(Arc::new(Machine), ApplyState::at(500, Follower::TERM));
    let mut entry = Entry { index: 501, term: Follower::TERM, ..Entry::default() };
    entry.set_entry_type(EntryType::EntryConfChangeV2);
    let mut append = Follower::message(MessageType::MsgAppend);
    (append.index, append.log_term, append.entries) = (500, Follower::TERM, vec![entry].into());
    follower.peer.step((LEADER, 1), 1, append, at, &follower.env);
    assert_eq!(follower.pass(at), [0; 0]);
    let heartbeat = Message { commit: 501, ..Follower::message(MessageType::MsgHeartbeat) };
    follower.peer.step((LEADER, 1), 1, heartbeat, at, &follower.env);
    assert_eq!(follower.pass(at), [501]);
    let commit = follower.log.raft_state(1).unwrap().map(|state| state.commit);
    assert_eq!((commit, follower.log.unsynced()), (Some(501), 0));
}

/// Peer 13, which leads a region with configuration 2, and has committed its first entry together with peer 11.
struct Leader {
    env: PeerContext,
    peer: RaftPeer,
    log: Arc<MemoryLog>,
}

impl Leader {
    const COMMITTED: u64 = ApplyState::INITIAL.applied_index + 1;

    fn new() -> Self {
        Self::with(env(1))
    }

    fn with(env: PeerContext) -> Self {
        let log = Arc::new(MemoryLog::default());
        let region = Region { epoch: Some(RegionEpoch { conf_ver: 2, version: 1 }), ..region() };
        let (handle, store, guard) = (PeerHandle::detached(&region), Arc::clone(&log) as _, VoteGuard::default());
        let mut peer = RaftPeer::new(&env, handle, Arc::new(Machine), store, None, ApplyState::INITIAL, guard);
        peer.campaign(MonotonicTime(1), &env);
        let mut leader = Self { env, peer, log };
        leader.hear(MessageType::MsgRequestPreVoteResponse, 1, 0);
        leader.hear(MessageType::MsgRequestVoteResponse, 1, 0);
        leader.hear(MessageType::MsgAppendResponse, 1, Self::COMMITTED);
        assert_eq!(leader.peer.raw.raft.raft_log.committed, Self::COMMITTED);
        leader
    }

    /// A message from peer 11. Returns whether that is told to take over.
    fn hear(&mut self, kind: MessageType, conf_ver: u64, index: u64) -> bool {
        let message = Message { index, term: ApplyState::INITIAL.applied_term + 1, ..Follower::message(kind) };
        let commit = if kind == MessageType::MsgHeartbeatResponse { Self::COMMITTED } else { 0 };
        self.peer.step((LEADER, conf_ver), 1, Message { commit, ..message }, MonotonicTime(1), &self.env);
        pass(&mut self.peer, &self.log, MonotonicTime(1), &self.env);
        self.peer.raw.raft.lead_transferee.is_some()
    }

    fn transfer(&mut self, cause: Option<LeaderCause>) -> std::sync::mpsc::Receiver<Result<(), String>> {
        let (sender, receiver) = std::sync::mpsc::channel();
        let (term, done) = (self.peer.raw.raft.term, Box::new(move |ended| _ = sender.send(ended)));
        self.peer.command(PeerCommand::Transfer { term, to: LEADER.id, cause, done }, MonotonicTime(1), &self.env);
        receiver
    }

    /// Lets ticks pass in which peer 11 says that it has applied the log up to `applied`.
    fn wait(&mut self, ticks: usize, applied: u64) {
        for _ in 0..ticks {
            self.peer.tick(MonotonicTime(1), &self.env, true);
            assert!(!self.hear(MessageType::MsgHeartbeatResponse, 2, applied), "proposals go on");
        }
    }
}

#[test]
fn a_target_is_told_to_take_over_only_when_it_has_applied_every_change_of_peers() {
    let mut leader = Leader::new();
    let ended = leader.transfer(Some(LeaderCause::Ordered));
    assert!(!leader.hear(MessageType::MsgHeartbeatResponse, 1, Leader::COMMITTED), "it could not campaign");
    assert!(!leader.hear(MessageType::MsgHeartbeatResponse, 2, 1), "it has no data yet");
    assert!(leader.hear(MessageType::MsgHeartbeatResponse, 2, Leader::COMMITTED));
    assert!(ended.try_recv().is_err());
}

#[test]
fn an_heir_is_ready_when_it_applies_in_a_short_time_what_is_committed() {
    let (mut leader, behind) = (Leader::new(), Leader::COMMITTED - 1);
    let election = leader.env.timing.election_ticks;
    let ended = leader.transfer(None);
    leader.wait(2 * election, behind);
    assert!(ended.try_recv().unwrap().unwrap_err().contains("apply backlog"));
    let ended = leader.transfer(None);
    leader.wait(election, behind);
    leader.wait(1, Leader::COMMITTED);
    assert!(ended.try_recv().is_err(), "that took long, so it is asked again");
    leader.wait(1, Leader::COMMITTED);
    assert_eq!(ended.try_recv(), Ok(Ok(())));
}

#[test]
fn a_restarted_target_is_told_to_take_over_only_when_it_can_get_votes() {
    let (mut leader, asks) = (Leader::new(), braid_proto::pb::Support { request_seq: 1, ..Default::default() });
    leader.env.support.on_frame(LEADER.store_id, 7, &asks, MonotonicTime(1));
    let ended = leader.transfer(Some(LeaderCause::Ordered));
    assert!(!leader.hear(MessageType::MsgHeartbeatResponse, 2, Leader::COMMITTED), "it is another incarnation");
    assert!(ended.try_recv().is_err());
}

#[test]
fn a_peer_without_data_asks_for_it_after_three_seconds_however_long_elections_take() {
    let mut follower = Follower::with(env_far_away(50));
    let answers = |ms| {
        follower.entry_after(500, MonotonicTime(0).plus(Duration::from_millis(ms)));
        !std::mem::take(&mut follower.peer.raw.raft.msgs).is_empty()
    };
    assert_eq!([2_999, 3_000].map(answers), [false, true]);
}

#[test]
fn a_leader_that_has_to_greet_sends_heartbeats_with_the_next_tick_however_long_their_interval_is() {
    let (env, log) = (env_far_away(5), Arc::new(MemoryLog::default()));
    let region = Region { peers: vec![PeerMeta::voter(13, 3), PeerMeta::learner(12, 2)], ..region() };
    let (store, guard) = (Arc::clone(&log) as _, VoteGuard::default());
    let handle = PeerHandle::detached(&region);
    let mut peer = RaftPeer::new(&env, handle, Arc::new(Machine), store, None, ApplyState::INITIAL, guard);
    peer.campaign(MonotonicTime(1), &env);
    pass(&mut peer, &log, MonotonicTime(1), &env);
    assert!(peer.is_leader());
    let other = SupportTable::new(2, 1, SupportConfig::default());
    for (_, request) in env.support.tick([2].into_iter(), MonotonicTime(1)) {
        env.support.on_frame(
            2,
            1,
            &other.on_frame(3, 1, &request, MonotonicTime(1)).expect("a grant"),
            MonotonicTime(1),
        );
    }
    for tick in 0..40 {
        peer.schedule_heartbeat();
        peer.tick(MonotonicTime(1), &env, true);
        let sent = &peer.raw.raft.msgs;
        let heartbeats = sent.iter().filter(|message| message.get_msg_type() == MessageType::MsgHeartbeat);
        assert_eq!(heartbeats.count(), 1, "tick {tick}");
        pass(&mut peer, &log, MonotonicTime(1), &env);
    }
}

/// A copy of the leader's directory runs beside the leader, as the same peer, and requests votes.
#[test]
fn a_copy_of_a_leaders_folder_does_not_end_what_the_leader_was_promised() {
    let mut follower = Follower::new();
    let support = Arc::clone(&follower.env.support);
    let asks = braid_proto::pb::Support { request_seq: 1, ..Default::default() };
    let at = MonotonicTime(0).plus(follower.env.timing.election() * 10);
    assert!(support.on_frame(LEADER.store_id, 1, &asks, at).is_some());
    follower.snapshot(500, at);
    follower.pass(at);
    follower.peer.on_installed(Arc::new(Machine), ApplyState::at(500, Follower::TERM));
    follower.entry_after(500, at);
    let mut follows_after_vote_of = |incarnation, at| {
        let message = Message { term: Follower::TERM + 1, ..Follower::message(MessageType::MsgRequestPreVote) };
        follower.peer.step((LEADER, 1), incarnation, message, at, &follower.env);
        follower.peer.guard().followed().is_some()
    };
    assert!(follows_after_vote_of(2, at), "the incarnation that leads is still heard");
    let later = at.plus(SupportConfig::default().period);
    assert!(support.on_frame(LEADER.store_id, 2, &asks, later).is_some());
    assert!(!follows_after_vote_of(2, later), "it was a restart");
}

#[test]
fn who_counts_on_a_leader_hears_of_the_end_of_its_term() {
    let (env, log) = (env(1), Arc::new(MemoryLog::default()));
    let handle = PeerHandle::detached(&Region { peers: vec![PeerMeta::voter(13, 3)], ..region() });
    let (store, guard) = (Arc::clone(&log) as _, VoteGuard::default());
    let mut peer = RaftPeer::new(&env, handle.clone(), Arc::new(Machine), store, None, ApplyState::INITIAL, guard);
    peer.campaign(MonotonicTime(1), &env);
    pass(&mut peer, &log, MonotonicTime(1), &env);
    let term = handle.term();
    assert!(handle.is_leader(term));
    assert_eq!(handle.0.quorum.load().term, term.0);
    let (sender, receiver) = std::sync::mpsc::channel();
    let done = Box::new(move |leads| sender.send(leads).unwrap());
    peer.command(PeerCommand::Confirm { term: term.0, done }, MonotonicTime(1), &env);
    pass(&mut peer, &log, MonotonicTime(1), &env);
    assert!(receiver.try_recv().is_err(), "nothing of the term is applied yet");
    peer.step_down(term.0);
    pass(&mut peer, &log, MonotonicTime(1), &env);
    assert_eq!(receiver.try_recv(), Ok(false));
    assert!(!handle.is_leader(term));
    assert_eq!(handle.0.quorum.load().term, 0);
}

#[test]
fn a_sole_voter_does_not_lead_again_before_its_log_is_written() {
    let (env, log) = (env(1), Arc::new(MemoryLog::default()));
    let handle = PeerHandle::detached(&Region { peers: vec![PeerMeta::voter(13, 3)], ..region() });
    let (store, guard) = (Arc::clone(&log) as _, VoteGuard::default());
    let mut peer = RaftPeer::new(&env, handle.clone(), Arc::new(Machine), store, None, ApplyState::INITIAL, guard);
    peer.campaign(MonotonicTime(1), &env);
    pass(&mut peer, &log, MonotonicTime(1), &env);
    let term = handle.term().0;
    peer.propose(term, b"k=v".as_slice().into(), Box::new(|_| ()));
    // The first entry of the term is not applied yet, and the apply thread takes no more.
    assert!(peer.collect(MonotonicTime(1), &env, false, &mut PeerEffects::default()).is_none());
    peer.step_down(term);
    peer.campaign(MonotonicTime(1), &env);
    let ticks = 3 * env.timing.election_ticks;
    (0..ticks).for_each(|_| peer.tick(MonotonicTime(1), &env, true));
    assert!(!peer.is_leader());
    pass(&mut peer, &log, MonotonicTime(1), &env);
    for _ in 0..ticks {
        peer.tick(MonotonicTime(1), &env, true);
        pass(&mut peer, &log, MonotonicTime(1), &env);
    }
    assert!(peer.leads(term + 1), "once it is written, as usual");
}

/// For how many ticks a peer waits before it requests votes, in each of several terms without a known leader. With `has_leaders`, a term
/// with a leader precedes each of them.
fn timeouts(seed: u64, terms: u64, has_leaders: bool) -> Vec<usize> {
    let (env, region, log) = (env(seed), region(), Arc::new(MemoryLog::default()));
    let (handle, store) = (PeerHandle::detached(&region), Arc::clone(&log) as _);
    let mut peer =
        RaftPeer::new(&env, handle, Arc::new(Machine), store, None, ApplyState::INITIAL, VoteGuard::default());
    let wait = |term| {
        let heartbeat = Message { term: 100 + 2 * term, ..Follower::message(MessageType::MsgHeartbeat) };
        let answer = Message { term: 101 + 2 * term, ..Follower::message(MessageType::MsgAppendResponse) };
        for message in has_leaders.then_some(heartbeat).into_iter().chain([answer]) {
            peer.step((LEADER, 1), 1, message, MonotonicTime(1), &env);
            pass(&mut peer, &log, MonotonicTime(1), &env);
        }
        let mut ticks = 0;
        while peer.raw.raft.state == StateRole::Follower {
            peer.tick(MonotonicTime(1), &env, true);
            pass(&mut peer, &log, MonotonicTime(1), &env);
            ticks += 1;
        }
        ticks
    };
    (0..terms).map(wait).collect()
}

#[test]
fn equal_dice_make_equal_election_timeouts_of_one_to_two_times_the_shortest() {
    let seen = timeouts(7, 100, true);
    assert_eq!(seen, timeouts(7, 100, true));
    assert_ne!(seen, timeouts(8, 100, true));
    let shortest = HostTiming::default().election_ticks;
    let mut different = seen;
    different.sort_unstable();
    different.dedup();
    assert_eq!(different, (shortest..2 * shortest).collect::<Vec<_>>());
}

#[test]
fn election_timeout_doubles_with_each_failed_term_up_to_a_limit() {
    let shortest = HostTiming::default().election_ticks;
    let factors: Vec<usize> = timeouts(7, 7, false).iter().map(|ticks| 1 << (ticks / shortest).ilog2()).collect();
    assert_eq!(factors, [1, 2, 4, 8, 16, 16, 16]);
}

/// Otherwise a region would have no leader for long after a network partition has ended.
#[test]
fn unanswered_campaigns_do_not_back_off() {
    let (env, log) = (env(1), Arc::new(MemoryLog::default()));
    let (handle, store) = (PeerHandle::detached(&region()), Arc::clone(&log) as _);
    let mut peer =
        RaftPeer::new(&env, handle, Arc::new(Machine), store, None, ApplyState::INITIAL, VoteGuard::default());
    // The partition begins after several failed terms.
    for term in 100..110 {
        let answer = Message { term, ..Follower::message(MessageType::MsgAppendResponse) };
        peer.step((LEADER, 1), 1, answer, MonotonicTime(1), &env);
        pass(&mut peer, &log, MonotonicTime(1), &env);
    }
    let mut ticks_to_campaign = || {
        let campaigns = |_: &usize| {
            peer.tick(MonotonicTime(1), &env, true);
            let has_asked = !std::mem::take(&mut peer.raw.raft.msgs).is_empty();
            pass(&mut peer, &log, MonotonicTime(1), &env);
            has_asked
        };
        (1..1_000).find(campaigns).expect("it campaigns")
    };
    let longest = 2 * env.timing.election_ticks;
    assert!(ticks_to_campaign() > longest);
    assert!((0..100).all(|_| ticks_to_campaign() < longest));
}

#[test]
fn a_learner_has_caught_up_only_when_it_says_that_it_has_applied_nearly_everything() {
    let (env, log, learner) = (env(1), Arc::new(MemoryLog::default()), PeerMeta::learner(12, 2));
    let handle = PeerHandle::detached(&Region { peers: vec![PeerMeta::voter(13, 3), learner], ..region() });
    let (store, guard) = (Arc::clone(&log) as _, VoteGuard::default());
    let mut peer = RaftPeer::new(&env, handle.clone(), Arc::new(Machine), store, None, ApplyState::INITIAL, guard);
    peer.campaign(MonotonicTime(1), &env);
    pass(&mut peer, &log, MonotonicTime(1), &env);
    let term = handle.term().0;
    (0..2 * catch_up::LAG_MAX).for_each(|_| peer.propose(term, b"k=v".as_slice().into(), Box::new(|_| ())));
    let last = *pass(&mut peer, &log, MonotonicTime(1), &env).last().unwrap();
    assert_eq!(handle.report().unwrap().catching_up, [12], "silence proves nothing");
    let mut report_after = |kind, index| {
        let message = Message { from: 12, term, index, commit: last, ..Follower::message(kind) };
        peer.step((learner, 1), 1, message, MonotonicTime(1), &env);
        peer.report_catching_up(MonotonicTime(1), &env);
        handle.report().unwrap()
    };
    assert_eq!(report_after(MessageType::MsgAppendResponse, last).catching_up, [12], "it only has the log");
    let reports = [1, 100, last - 10].map(|applied| report_after(MessageType::MsgHeartbeatResponse, applied));
    assert_eq!(reports.each_ref().map(|report| report.catching_up.len()), [1, 1, 0]);
    assert_ne!(reports[0].catch_up_progress, reports[1].catch_up_progress);
}

#[test]
fn an_idle_leader_sends_few_heartbeats_to_stores_without_support() {
    let Leader { env, mut peer, log } = Leader::new();
    pass(&mut peer, &log, MonotonicTime(1), &env);
    let sent = (1..env.timing.election_ticks).flat_map(|_| {
        peer.tick(MonotonicTime(1), &env, true);
        std::mem::take(&mut peer.raw.raft.msgs)
    });
    let heartbeats = sent.filter(|message| message.get_msg_type() == MessageType::MsgHeartbeat);
    assert_eq!(heartbeats.count(), 2, "one for each follower");
}

#[test]
fn applied_data_wakes_the_worker_only_if_reads_or_entries_wait_for_it() {
    let awaits_apply = |room, is_read| {
        let (Leader { env, mut peer, .. }, mut effects) = (Leader::new(), PeerEffects::default());
        if is_read {
            peer.command(
                PeerCommand::Confirm { term: peer.raw.raft.term, done: Box::new(drop) },
                MonotonicTime(1),
                &env,
            );
        }
        peer.apply_bytes = 1;
        peer.collect(MonotonicTime(1), &env, room, &mut effects);
        effects.awaits_apply
    };
    assert_eq!([awaits_apply(true, false), awaits_apply(false, false), awaits_apply(true, true)], [false, true, true]);
}

#[test]
fn small_host_limits_unacknowledged_appends_to_a_slow_follower() {
    let Leader { env, mut peer, log } = Leader::with(PeerContext { queues: RaftQueues::within(32 << 20), ..env(1) });
    let term = peer.raw.raft.term;
    for _ in 0..20 {
        peer.propose(term, b"k=v".as_slice().into(), Box::new(|_| ()));
        pass(&mut peer, &log, MonotonicTime(1), &env);
        peer.limit_inflight();
    }
    assert_eq!(peer.raw.raft.prs().get(LEADER.id).unwrap().ins.count(), 8);
}

#[test]
fn first_heartbeat_response_resumes_replication_after_a_window_of_lost_appends() {
    let Leader { env, mut peer, log } = Leader::new();
    let term = peer.raw.raft.term;
    for _ in 0..=catch_up::LAG_MAX {
        peer.propose(term, b"k=v".as_slice().into(), Box::new(|_| ()));
        pass(&mut peer, &log, MonotonicTime(1), &env);
    }
    let progress = |peer: &RaftPeer| peer.raw.raft.prs().get(LEADER.id).unwrap().clone();
    assert_eq!(progress(&peer).ins.count(), env.queues.appends_max);
    peer.limit_inflight();
    assert!(progress(&peer).is_paused(), "a follower that is only slow gets nothing more");
    let response = Message { term, ..Follower::message(MessageType::MsgHeartbeatResponse) };
    peer.step((LEADER, 2), 1, response, MonotonicTime(1), &env);
    assert!(peer.raw.raft.msgs.iter().any(|message| message.get_msg_type() == MessageType::MsgAppend));
}

#[test]
fn new_leader_reports_a_caught_up_follower_without_a_tick() {
    let mut leader = Leader::new();
    assert_eq!(leader.peer.handle.report().unwrap().catching_up, [11, 12]);
    leader.hear(MessageType::MsgHeartbeatResponse, 2, Leader::COMMITTED);
    assert_eq!(leader.peer.handle.report().unwrap().catching_up, [12]);
}

#[test]
fn transfer_to_a_draining_host_is_rejected_at_once() {
    let (mut leader, target) = (Leader::new(), SupportTable::new(LEADER.store_id, 1, SupportConfig::default()));
    assert_eq!(target.tick([3].into_iter(), MonotonicTime(1)).len(), 1);
    target.begin_drain();
    for (_, request) in target.tick([3].into_iter(), MonotonicTime(1)) {
        leader.env.support.on_frame(LEADER.store_id, 1, &request, MonotonicTime(1));
    }
    assert!(leader.transfer(Some(LeaderCause::Ordered)).try_recv().unwrap().is_err());
    leader.env.support.begin_drain();
    assert!(leader.transfer(Some(LeaderCause::Stopping)).try_recv().unwrap().is_err(), "also if both drain");
}

#[test]
fn election_starts_early_only_if_the_leader_is_unreachable_and_its_promise_has_ended() {
    let campaigns = |unreachable: u64, at: MonotonicTime| {
        let (env, log) = (env(1), Arc::new(MemoryLog::default()));
        // In region 2, this peer has the first turn.
        let handle = PeerHandle::detached(&Region { id: 2, ..region() });
        let (store, guard) = (Arc::clone(&log) as _, VoteGuard::default());
        let mut peer = RaftPeer::new(&env, handle.clone(), Arc::new(Machine), store, None, ApplyState::INITIAL, guard);
        let request = braid_proto::pb::Support { request_seq: 1, ..Default::default() };
        env.support.on_frame(LEADER.store_id, 1, &request, MonotonicTime(1));
        peer.step((LEADER, 1), 1, Follower::message(MessageType::MsgHeartbeat), MonotonicTime(1), &env);
        pass(&mut peer, &log, MonotonicTime(1), &env);
        for _ in 0..2 {
            peer.maybe_expire_election_timeout(&[unreachable], at, &env);
            peer.tick(at, &env, true);
            pass(&mut peer, &log, at, &env);
        }
        handle.is_leader_or_candidate()
    };
    let ended = MonotonicTime(1).plus(SupportConfig::default().period);
    assert_eq!([campaigns(1, MonotonicTime(1)), campaigns(2, ended), campaigns(1, ended)], [false, false, true]);
}

/// raft would read the whole backlog into memory with each campaign.
#[test]
fn a_follower_campaigns_only_once_its_apply_backlog_is_small() {
    const LAST: u64 = 532;
    let mut follower = Follower::new();
    let at = MonotonicTime(0).plus(follower.env.timing.election() * 10);
    follower.snapshot(500, at);
    follower.pass(at);
    follower.peer.on_installed(Arc::new(Machine), ApplyState::at(500, Follower::TERM));
    let entry = |index| Entry { index, term: Follower::TERM, data: vec![0; 1 << 20].into(), ..Entry::default() };
    let mut append = Follower::message(MessageType::MsgAppend);
    (append.index, append.log_term, append.commit) = (500, Follower::TERM, LAST);
    append.entries = (501..=LAST).map(entry).collect::<Vec<_>>().into();
    follower.peer.step((LEADER, 1), 1, append, at, &follower.env);
    follower.pass(at);

    let later = at.plus(follower.env.timing.election() * 100);
    let campaigns = |follower: &mut Follower| {
        (0..10 * follower.env.timing.election_ticks).any(|_| {
            follower.peer.tick(later, &follower.env, true);
            follower.pass(later);
            follower.peer.raw.raft.state != raft::StateRole::Follower
        })
    };
    assert!(!campaigns(&mut follower));
    follower.peer.campaign(later, &follower.env);
    follower.peer.step((LEADER, 1), 1, Follower::message(MessageType::MsgTimeoutNow), later, &follower.env);
    assert_eq!(follower.peer.raw.raft.state, raft::StateRole::Follower);
    assert!(follower.peer.scheduled_index < LAST, "the apply thread has confirmed nothing");

    while follower.peer.applied() < LAST {
        let applied = (follower.peer.scheduled_index, follower.peer.apply_bytes);
        follower.peer.on_applied(applied, &ApplyEffects::default(), later, &follower.env);
        follower.pass(later);
    }
    assert!(campaigns(&mut follower));
}
