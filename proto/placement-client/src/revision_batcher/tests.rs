//! Scripted tests of the core, which play its callers and the sequencer.

use super::*;

/// A core whose callers are letters, and a clock that starts at second 0 and is set by the script.
struct Script {
    core: RevisionBatcher<char>,
    start: Instant,
    second: f64,
}

impl Script {
    fn new() -> Self {
        Script { core: RevisionBatcher::new(3, 9, Duration::from_secs(5)), start: Instant::now(), second: 0.0 }
    }

    fn now(&self) -> Instant {
        self.start + Duration::from_secs_f64(self.second)
    }

    fn ask(&mut self, caller: char, count: u32) {
        self.core.request(0, count, None, caller, self.now()).unwrap();
    }

    /// The request to send now: (seq, count).
    fn sent(&mut self) -> Option<(u64, u32)> {
        let next = self.core.next(self.now());
        assert_eq!(next.expired, [], "nobody has waited too long");
        next.request.map(|request| (request.seq, request.count))
    }

    fn expired(&mut self) -> String {
        self.core.next(self.now()).expired.into_iter().collect()
    }

    /// Each caller with its base and count.
    fn dealt(&mut self, answer: NumberResponse) -> Vec<(char, i64, u32)> {
        match self.core.on_response(&answer) {
            ResponseOutcome::Assigned(blocks) => {
                blocks.into_iter().map(|(to, block)| (to, block.base, block.count)).collect()
            }
            other => panic!("{other:?}"),
        }
    }

    fn deadline(&self) -> f64 {
        (self.core.deadline().unwrap() - self.start).as_secs_f64()
    }
}

fn answer(seq: u64, epoch: u64, base: i64, count: u32) -> NumberResponse {
    NumberResponse { seq, epoch, base, count, ..Default::default() }
}

fn refused(seq: u64, refusal: Refusal) -> NumberResponse {
    NumberResponse { seq, refusal: Some(refusal), ..Default::default() }
}

#[test]
fn outdated_permissions_fail_only_their_own_callers() {
    let mut script = Script::new();
    for (caller, version) in [('a', Some(5)), ('b', Some(3)), ('c', None), ('d', Some(4))] {
        script.core.request(0, 1, version, caller, script.now()).unwrap();
    }
    assert_eq!(script.core.next(script.now()).request.unwrap().auth_version, Some(3));
    script.ask('e', 1);
    let refusal = refused(1, Refusal::OutdatedAuth(5));
    assert_eq!(script.core.on_response(&refusal), ResponseOutcome::OutdatedAuth(vec!['b', 'd']));
    let again = script.core.next(script.now()).request.unwrap();
    assert_eq!((again.seq, again.count, again.auth_version), (2, 3, Some(5)));
    assert_eq!(script.dealt(answer(2, 1, 10, 3)), [('a', 10, 1), ('c', 11, 1), ('e', 12, 1)]);
    assert_eq!(script.core.take_lost(), 0);
}

/// How many revisions a request for three loses if it has these attempts, and then the sequencer of epoch `last` answers or it is given up.
/// An attempt is rejected with a block of its epoch withheld, or has no answer. The request before it was answered in epoch 1.
fn lost(attempts: &[Option<u64>], last: Option<u64>) -> u64 {
    let mut script = Script::new();
    script.ask('a', 1);
    script.sent();
    script.dealt(answer(1, 1, 1, 1));
    script.ask('b', 3);
    script.sent();
    let refusal = refused(2, Refusal::NotLeader(String::new()));
    script.core.on_response(&refusal);
    for attempt in attempts {
        match *attempt {
            Some(epoch) => _ = script.core.on_response(&NumberResponse { epoch, withheld: true, ..refusal.clone() }),
            None => script.core.on_no_response(),
        }
    }
    match last {
        Some(epoch) => _ = script.dealt(answer(2, epoch, 50, 3)),
        None => _ = script.core.give_up(),
    }
    script.core.take_lost()
}

#[test]
fn each_epoch_that_may_have_assigned_a_block_counts_once() {
    assert_eq!((lost(&[], Some(2)), lost(&[], None)), (0, 0), "a plain refusal takes no numbers");
    assert_eq!(lost(&[None, Some(1), None], Some(1)), 0, "the same block has arrived");
    assert_eq!(lost(&[Some(2)], Some(2)), 0, "the same block has arrived");
    assert_eq!(lost(&[Some(1), Some(1)], Some(3)), 3);
    assert_eq!(lost(&[None, None, None], Some(2)), 3);
    assert_eq!(lost(&[None, None, None], Some(3)), 6);
    assert_eq!(lost(&[Some(1), Some(1), Some(2), None], None), 9);
}

#[test]
fn who_wants_numbers_above_one_takes_the_others_along() {
    let mut script = Script::new();
    script.ask('a', 2);
    script.core.request(500, 3, None, 'b', script.now()).unwrap();
    script.ask('c', 0);
    let sent = script.core.next(script.now()).request.unwrap();
    assert_eq!((sent.count, sent.above), (5, 500));
    assert_eq!(script.dealt(answer(1, 1, 500, 5)), [('a', 500, 2), ('b', 502, 3), ('c', 505, 0)]);
    script.ask('d', 1);
    assert_eq!(script.core.next(script.now()).request.unwrap().above, 0);
}

#[test]
fn what_waits_is_merged_and_dealt_out_in_order() {
    let mut script = Script::new();
    script.ask('a', 2);
    assert_eq!(script.sent(), Some((1, 2)));
    script.ask('b', 0);
    script.ask('c', 3);
    script.ask('d', 0);
    assert_eq!(script.sent(), None, "one request is outstanding");
    assert_eq!(script.dealt(answer(1, 1, 10, 2)), [('a', 10, 2)]);
    let second = script.core.next(script.now()).request.unwrap();
    assert_eq!((second.seq, second.count, second.heard_epoch, second.heard_revision), (2, 3, 1, 12));
    assert_eq!((second.client_id, second.cluster_id), (3, 9));
    assert_eq!(script.dealt(answer(2, 1, 40, 3)), [('b', 40, 0), ('c', 40, 3), ('d', 43, 0)]);
    assert_eq!(script.core.max_seen_revision(), (1, 43));
    assert_eq!(script.sent(), None);
}

#[test]
fn every_caller_learns_what_travels_with_the_answer() {
    let mut script = Script::new();
    script.ask('a', 1);
    script.sent();
    let full = NumberResponse { compacted: 5, auth_version: 7, ..answer(1, 2, 10, 1) };
    let block = RevisionBlock { epoch: 2, base: 10, count: 1, compacted: 5, auth_version: 7 };
    assert_eq!(script.core.on_response(&full), ResponseOutcome::Assigned(vec![('a', block)]));
}

/// Q1: a question that was already sent does not serve later callers.
#[test]
fn read_revision_never_joins_in_flight_request() {
    let mut script = Script::new();
    script.ask('a', 0);
    script.sent();
    script.ask('b', 0);
    // 100 was sampled before 'b' arrived, and 101 may have been acknowledged since.
    assert_eq!(script.dealt(answer(1, 1, 100, 0)), [('a', 100, 0)]);
    assert_eq!(script.sent(), Some((2, 0)));
    assert_eq!(script.dealt(answer(2, 1, 101, 0)), [('b', 101, 0)]);
}

/// N5: after a lost answer or a change of leader, the same seq and count are requested again, even if there are new callers.
#[test]
fn a_repeat_is_the_same_request_and_may_get_the_same_block_once() {
    let mut script = Script::new();
    script.ask('a', 5);
    let sent = script.core.next(script.now()).request.unwrap();
    script.ask('b', 7);
    let not_leader = script.core.on_response(&refused(1, Refusal::NotLeader("x:1".into())));
    assert_eq!(not_leader, ResponseOutcome::NotLeader("x:1".into()));
    assert_eq!(script.core.repeat(), Some(sent));
    assert_eq!(script.core.on_response(&refused(1, Refusal::Busy(String::new()))), ResponseOutcome::Busy);
    assert_eq!(script.core.on_response(&refused(1, Refusal::Behind("!".into()))), ResponseOutcome::Behind("!".into()));
    assert_eq!(script.core.repeat(), Some(sent));
    assert_eq!(script.dealt(answer(1, 2, 50, 5)), [('a', 50, 5)]);
    assert_eq!(
        script.core.on_response(&answer(1, 2, 50, 5)),
        ResponseOutcome::Ignored,
        "another answer to the same request"
    );
}

/// N6: a late answer to a request that was given up is ignored, and its numbers are never used.
#[test]
fn late_sequencer_response_is_ignored() {
    let mut script = Script::new();
    script.ask('a', 1);
    script.sent();
    assert_eq!(script.core.give_up(), ['a']);
    assert_eq!(script.core.on_response(&answer(1, 1, 10, 1)), ResponseOutcome::Ignored);
    script.ask('b', 1);
    assert_eq!(script.sent(), Some((2, 1)), "a seq is never used again");
    assert_eq!(script.core.on_response(&answer(1, 1, 10, 1)), ResponseOutcome::Ignored, "an older seq");
    assert_eq!(script.core.on_response(&refused(1, Refusal::Stale(String::new()))), ResponseOutcome::Ignored);
    assert_eq!(script.dealt(answer(2, 1, 11, 1)), [('b', 11, 1)]);
}

#[test]
fn deposed_sequencer_response_is_ignored() {
    let mut script = Script::new();
    script.ask('a', 1);
    script.sent();
    assert_eq!(script.dealt(answer(1, 4, 2000, 1)), [('a', 2000, 1)]);
    script.ask('b', 1);
    script.sent();
    assert_eq!(script.core.on_response(&answer(2, 3, 5000, 1)), ResponseOutcome::Ignored, "older epoch");
    assert_eq!(script.core.on_response(&answer(2, 4, 2000, 1)), ResponseOutcome::Ignored, "below what was heard");
    assert_eq!(script.core.on_response(&answer(2, 4, 2001, 2)), ResponseOutcome::Ignored, "another size");
    assert_eq!(script.core.max_seen_revision(), (4, 2001), "an ignored answer does not count as heard");
    assert_eq!(script.dealt(answer(2, 4, 2001, 1)), [('b', 2001, 1)]);
}

#[test]
fn who_waited_too_long_is_told_and_not_asked_for() {
    let mut script = Script::new();
    script.ask('a', 1);
    script.sent();
    assert_eq!(script.deadline(), 5.0);
    script.second = 0.5;
    script.ask('b', 1);
    script.second = 3.0;
    script.ask('c', 2);
    script.second = 5.5;
    assert_eq!(script.core.give_up(), ['a']);
    assert_eq!(script.expired(), "b");
    let request = script.core.repeat().unwrap();
    assert_eq!((request.seq, request.count), (2, 2), "only for 'c'");
    assert_eq!(script.deadline(), 8.0, "it counts from the oldest caller's arrival ...");

    script.ask('d', 1);
    script.second = 10.0;
    assert_eq!(script.core.give_up(), ['c']);
    assert_eq!(script.sent(), Some((3, 1)));
    assert_eq!(script.deadline(), 11.0, "... but there is always time for one try");
}

#[test]
fn waiting_is_bounded() {
    let mut script = Script::new();
    assert_eq!(script.core.request(0, COUNT_MAX + 1, None, 'z', script.now()), Err('z'), "no answer could hold it");
    for _ in 0..WAITING_MAX {
        script.ask('x', 1);
    }
    assert_eq!(script.core.request(0, 1, None, 'y', script.now()), Err('y'));
    assert_eq!(script.core.drain().len(), WAITING_MAX);
}

#[test]
fn more_than_one_answer_holds_is_asked_for_in_turns() {
    let mut script = Script::new();
    script.ask('a', COUNT_MAX - 1);
    script.ask('b', 1);
    script.ask('c', 1);
    script.ask('d', 0);
    assert_eq!(script.sent(), Some((1, COUNT_MAX)));
    assert_eq!(script.dealt(answer(1, 1, 1, COUNT_MAX)).len(), 2);
    assert_eq!(script.sent(), Some((2, 1)));
}

#[test]
fn observed_revision_applies_from_next_request() {
    let (mut core, now) = (RevisionBatcher::new(1, 1, Duration::from_secs(5)), Instant::now());
    core.request(0, 1, None, (), now).expect("there is room");
    let first = core.next(now).request.expect("a caller waits");
    core.observe_revision(2, 50);
    let answer = NumberResponse { seq: first.seq, epoch: 1, base: 10, count: 1, ..NumberResponse::default() };
    assert!(matches!(core.on_response(&answer), ResponseOutcome::Assigned(_)), "it was numbered before");
    core.observe_revision(2, 50);
    core.request(0, 1, None, (), now).expect("there is room");
    let second = core.next(now).request.expect("a caller waits");
    assert_eq!((second.heard_epoch, second.heard_revision), (2, 50));
    assert_eq!(core.on_response(&NumberResponse { seq: second.seq, base: 11, ..answer }), ResponseOutcome::Ignored);
}

#[test]
fn request_is_a_probe_only_if_all_its_callers_are() {
    for with_reader in [false, true] {
        let (mut core, now) = (RevisionBatcher::new(1, 1, Duration::from_secs(5)), Instant::now());
        core.probe('p', now).expect("queued");
        if with_reader {
            core.request(0, 0, None, 'r', now).expect("queued");
        }
        assert_eq!(core.next(now).request.expect("a request").is_probe, !with_reader);
    }
}
