//! A region that decides without a lock (rule M10).

use braid_proto::pb::{LastAgent, OutcomeRequest, Participant};

use super::*;

const OVER: &str = "Decide(DecideResponse { over: true, revision: 0 })";

/// Puts "z", which is locked elsewhere, and "hot".
fn create(script: &PipelineFixture) -> LastAgent {
    let put = |key| RequestOp { request: Some(request_op::Request::RequestPut(put_request(key, "new"))) };
    LastAgent {
        txn: Some(TxnRequest { success: vec![put("z"), put("hot")], ..TxnRequest::default() }),
        leader: script.pipeline.leader_token(),
        ranges: exclusive(&["hot"]),
        participants: vec![Participant { token: Some(ELSEWHERE), ranges: exclusive(&["z"]), ..Participant::default() }],
        ..LastAgent::default()
    }
}

fn decision(txn: TxnId, sent: LastAgent) -> Command {
    Command::LastAgent(Box::new(LastAgentTxn::new(txn, sent)))
}

fn resolve(script: &mut PipelineFixture, read_at: i64, expects_decision: bool) -> TxnOutcome {
    let question = OutcomeRequest { txn: Some(M), read_at, expects_decision, ..OutcomeRequest::default() };
    script.pipeline.resolve(&question, &mut script.effects)
}

#[test]
fn last_agent_commits_on_hot_key_share_one_entry() {
    let mut script = PipelineFixture::leading(10);
    for id in 1..=3 {
        let command = decision(TxnId { high: 1, low: id.into() }, create(&script));
        script.pipeline.submit(id, command, EPOCH, true, &mut script.effects);
    }
    script.pump();
    assert!(matches!(resolve(&mut script, 10, true), TxnOutcome::Wait(_)));
    let (batch, count) = script.asked();
    assert_eq!(count, 3);
    script.numbered(batch, 40);
    let entry = script.proposed();
    script.apply(entry);
    assert_eq!(script.answers(), ["1 txn true @41", "2 txn true @42", "3 txn true @43"]);
    assert_eq!((script.applied.0[&key("hot")].version, script.value("z")), (3, None));
    let shares: Vec<_> = script
        .delivered()
        .into_iter()
        .map(|(_, at, share)| (at, share.changes[0].create_revision, share.subs))
        .collect();
    assert_eq!(shares, [41, 42, 43].map(|revision| (revision, revision, vec![0])));
    assert_eq!(resolve(&mut script, 0, false), TxnOutcome::Committed(41));
}

#[test]
fn decisions_on_a_hot_key_have_four_entries_in_flight() {
    for (deferrable, depth) in [(false, (1, 4)), (true, (3, 2))] {
        let mut script = PipelineFixture::leading(10);
        for id in 1..=5 {
            let sent = LastAgent { deferrable, ..create(&script) };
            script.work(id, decision(TxnId { high: 1, low: id.into() }, sent));
            if !script.asks_nothing() {
                let (batch, _) = script.asked();
                script.numbered(batch, 40 + i64::from(id));
            }
        }
        assert_eq!(script.pipeline.depth(), depth);
    }
}

#[test]
fn only_urgent_locks_for_a_last_agent_are_eager() {
    for (last_agent, deferrable, wants) in
        [(true, false, (1, true)), (true, true, (0, false)), (false, false, (1, false))]
    {
        let mut script = PipelineFixture::leading(10);
        script.pipeline.wait_for_commit_group();
        let Command::Lock(request) = lock(M, "hot", &["z"], false) else { unreachable!() };
        script.work(1, Command::Lock(LockRequest { last_agent, deferrable, ..request }));
        let held = script.pipeline.waiting_for_group(false);
        assert_eq!((held.urgent, held.is_eager), wants);
    }
}

#[test]
fn last_agent_never_commits_possibly_denied_txn() {
    let aborts: [fn(&mut PipelineFixture); 3] = [
        |script| assert_eq!([false, true].map(|expects| resolve(script, 0, expects)), [TxnOutcome::Over; 2]),
        |script| script.pipeline.on_leader(Term(6), Vec::new(), Vec::new(), &mut script.effects),
        |script| script.pipeline.freeze(&mut script.effects),
    ];
    for abort in aborts {
        let mut script = PipelineFixture::leading(10);
        let sent = create(&script);
        abort(&mut script);
        script.work(1, decision(M, sent));
        assert_eq!(script.answers(), [format!("1 {OVER}")]);
        assert!(script.asks_nothing());
    }
}

/// Runs `events` on a last agent and a participant, then lets them finish. Returns whether each has its write.
fn run_in_order(events: &[&str]) -> [bool; 2] {
    let (mut agent, mut other) = (PipelineFixture::leading(10), PipelineFixture::leading(10));
    let mut sent = create(&agent);
    let Command::Lock(request) = lock(M, "hot", &["z"], false) else { unreachable!() };
    let (token, _) = other.locked(1, Command::Lock(LockRequest { last_agent: true, connection: 1, ..request }));
    sent.participants[0].token = Some(token);
    for event in events.iter().chain(&["commit", "ask", "deliver"]) {
        match *event {
            "decide" => agent.work(2, decision(M, sent.clone())),
            "commit" if !agent.asks_nothing() => agent.number(40),
            "ask" => {
                let outcome = resolve(&mut agent, 0, other.pipeline.expects_decision(token));
                other.pipeline.on_outcome(token, outcome, 0);
            }
            "disconnect" => other.pipeline.on_disconnected(1, &mut other.effects),
            "elect" => {
                let rows = agent.rows().into_iter().cloned().collect();
                agent.effects.clear();
                agent.pipeline.on_leader(Term(6), rows, Vec::new(), &mut agent.effects);
            }
            "merge" if agent.pipeline.is_quiescent() => {
                agent.pipeline.absorb(agent.pipeline.region().clone(), Vec::new(), &mut agent.effects);
            }
            "deliver" => agent.delivered().into_iter().for_each(|(_, at, share)| other.work(3, commit(at, share))),
            _ => {}
        }
        other.pump();
        other.settle();
    }
    assert!(other.rows().is_empty(), "{events:?} leave a lock");
    [agent.value("hot").is_some(), other.value("z").is_some()]
}

#[test]
fn last_agent_commit_is_atomic_in_every_order_of_events() {
    let mut outcomes = [0; 2];
    for mut permutation in 0..5_040 {
        let mut left = vec!["decide", "commit", "ask", "disconnect", "elect", "merge", "deliver"];
        let mut events = Vec::new();
        for choices in (1..=left.len()).rev() {
            events.push(left.remove(permutation % choices));
            permutation /= choices;
        }
        let [here, there] = run_in_order(&events);
        assert_eq!(here, there, "{events:?}");
        outcomes[usize::from(here)] += 1;
    }
    assert!(outcomes.iter().all(|count| *count > 0), "{outcomes:?}");
}

#[test]
fn expected_decision_survives_questions() {
    let mut script = PipelineFixture::leading(10);
    let sent = create(&script);
    assert_eq!([10, 0].map(|read_at| resolve(&mut script, read_at, true)), [TxnOutcome::Undecided; 2]);
    script.work(1, decision(M, sent));
    script.number(40);
    assert_eq!(script.answers(), ["1 txn true @41"]);
}

#[test]
fn failed_compare_requires_locks_until_its_bound() {
    for is_aborted in [false, true] {
        let mut script = PipelineFixture::leading(10);
        let EvalRequest::Txn(txn) = guarded_put("z", CompareResult::Equal, 7) else { unreachable!() };
        script.work(1, decision(M, LastAgent { txn: Some(txn), ..create(&script) }));
        resolve(&mut script, 0, !is_aborted);
        script.number(40);
        assert_eq!(script.answers(), [format!("1 judged {}", if is_aborted { OVER } else { "txn false @40" })]);
    }
}

#[test]
fn parked_decision_yields_to_writers_of_its_locked_keys() {
    let mut script = PipelineFixture::leading(10);
    script.locked(1, lock(OTHER, "hot", &["hot"], true));
    script.work(2, decision(M, create(&script)));
    assert_eq!(resolve(&mut script, 10, true), TxnOutcome::Undecided, "a read does not abort it");
    assert!(script.answers().is_empty());
    assert_eq!(resolve(&mut script, 0, true), TxnOutcome::Over);
    assert_eq!(script.answers(), [format!("2 {OVER}")]);
}

#[test]
fn parked_decision_survives_questions_while_nothing_waits_for_its_locks() {
    let (mut agent, mut other) = (PipelineFixture::leading(10), PipelineFixture::leading(10));
    agent.locked(1, lock(OTHER, "hot", &["hot"], true));
    let (token, _) = other.locked(1, participant_lock(M, &["z"], false));
    agent.work(2, decision(M, create(&agent)));
    let mut ask = |other: &PipelineFixture| {
        let blocks_nothing = other.pipeline.blocks_nothing(token);
        let question =
            OutcomeRequest { txn: Some(M), expects_decision: true, blocks_nothing, ..OutcomeRequest::default() };
        agent.pipeline.resolve(&question, &mut agent.effects)
    };
    assert_eq!(ask(&other), TxnOutcome::Undecided);
    other.submit(2, put("z", "1"));
    assert_eq!(ask(&other), TxnOutcome::Over);
}

#[test]
fn decision_that_waits_in_key_order_is_not_aborted() {
    let mut script = PipelineFixture::leading(10);
    script.locked(1, lock(OTHER, "hot", &["hot"], true));
    let participants =
        vec![Participant { token: Some(ELSEWHERE), ranges: exclusive(&["a"]), ..Participant::default() }];
    script.work(2, decision(M, LastAgent { participants, ..create(&script) }));
    assert_eq!(
        [true, false].map(|expects| resolve(&mut script, 0, expects)),
        [TxnOutcome::Undecided, TxnOutcome::Over]
    );
}

/// A lock of `txn`, whose last agent has "hot".
fn participant_lock(txn: TxnId, keys: &[&str], wait: bool) -> Command {
    let Command::Lock(request) = lock(txn, "hot", keys, wait) else { unreachable!() };
    Command::Lock(LockRequest { last_agent: true, ..request })
}

#[test]
fn lock_response_names_only_contended_keys() {
    let mut script = PipelineFixture::leading(10);
    let (token, _) = script.locked(1, participant_lock(M, &["b"], false));
    script.work(2, participant_lock(OTHER, &["a", "b", "c"], false));
    let response = script.lock_answer(2).expect("a conflict");
    assert_eq!((response.conflict, response.contended), (true, vec![1]));
    script.work(3, commit(20, share(token, "b", vec![change("b", "new", 0)], vec![0])));
    script.submit(4, put("c", "1"));
    script.work(5, participant_lock(OTHER, &["a", "b", "c"], false));
    script.number(40);
    let response = script.lock_answer(5).expect("granted");
    assert_eq!((response.conflict, response.contended), (false, vec![2]), "a put counts, and a share does not");
}

#[test]
fn first_lock_for_a_last_agent_waits_for_an_overdue_lock() {
    let mut script = PipelineFixture::leading(10);
    script.locked(1, participant_lock(OTHER, &["z"], false));
    (0..OVERDUE_TICKS).for_each(|_| script.tick());
    script.work(2, participant_lock(M, &["z"], true));
    assert!(script.lock_answer(2).is_none());
    script.work(3, Command::Release(OTHER));
    script.settle();
    assert!(script.lock_answer(2).expect("granted").token.is_some());
}

#[test]
fn last_agent_decides_right_after_a_merge_but_not_with_an_earlier_token() {
    let mut script = PipelineFixture::leading(10);
    for id in 1..=2 {
        let earlier = create(&script);
        script.pipeline.absorb(script.pipeline.region().clone(), Vec::new(), &mut script.effects);
        script.work(id, decision(M, earlier));
        assert_eq!(script.answers(), [format!("{id} {OVER}")]);
    }
    script.work(3, decision(M, create(&script)));
    script.number(40);
    assert_eq!(script.answers(), ["3 txn true @41"]);
}

#[test]
fn parked_decision_goes_before_lock_requests() {
    let mut script = PipelineFixture::leading(10);
    script.locked(1, lock(OTHER, "hot", &["hot"], true));
    script.work(2, lock(TxnId { high: 1, low: 3 }, "hot", &["hot"], true));
    script.work(3, decision(M, create(&script)));
    script.work(4, Command::Release(OTHER));
    script.settle();
    script.number(40);
    assert_eq!(script.lock_answer(2).expect("granted").data[0].kvs[0].mod_revision, 41);
}
