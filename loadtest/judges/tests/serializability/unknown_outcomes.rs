//! Requests without an answer: what they may have done, and what not.

use braid_judges::serializability::{KvHistory, Op, OpOutcome, SerializabilityVerdict, check, missing};
use braid_judges::{HistoryTime, KvOpRequest, KvOpResponse};
use braid_proto::etcd::etcdserverpb::compare::{CompareResult, TargetUnion};
use braid_proto::etcd::etcdserverpb::{DeleteRangeRequest, PutRequest};

use super::compares::delete_if;
use super::simulate::Server;

/// Builds a history by hand: the test decides what the server does and what the clients know.
struct HistoryBuilder {
    server: Server,
    history: KvHistory,
    clock: u64,
}

impl HistoryBuilder {
    fn new() -> Self {
        Self { server: Server::new(), history: KvHistory { base: 1, ..KvHistory::default() }, clock: 0 }
    }

    /// A request that is executed and answered.
    fn answered(&mut self, request: KvOpRequest) -> &mut Self {
        let (revision, response) = self.server.handle(&request);
        self.told(request, OpOutcome::Answered { revision, answer: response })
    }

    /// A request without an answer. The server has not executed it yet.
    fn unanswered(&mut self, request: KvOpRequest) -> &mut Self {
        self.told(request, OpOutcome::Unknown)
    }

    /// The server executes something without an answer.
    fn silently(&mut self, request: &KvOpRequest) -> &mut Self {
        self.server.handle(request);
        self
    }

    fn told(&mut self, request: KvOpRequest, outcome: OpOutcome) -> &mut Self {
        let number = u32::try_from(self.history.ops.len()).expect("few");
        let (sent, ended) = (HistoryTime(self.clock), HistoryTime(self.clock + 1));
        self.clock += 2;
        self.history.ops.push(Op { client: 0, number, sent, ended, request, outcome });
        self
    }

    /// Reads the final state and everything that is missing, and judges.
    fn verdict(&mut self) -> SerializabilityVerdict {
        self.answered(KvOpRequest::everything(0));
        self.server.complete(&mut self.history);
        check(&self.history).expect("it can be judged")
    }

    fn properties(&mut self) -> Vec<&'static str> {
        self.verdict().properties().into_iter().collect()
    }
}

fn put(key: &str, value: &str) -> KvOpRequest {
    let [key, value] = [key, value].map(|text| text.to_owned().into());
    KvOpRequest::Put(PutRequest { key, value, ..PutRequest::default() })
}

fn delete(key: &str) -> KvOpRequest {
    KvOpRequest::DeleteRange(DeleteRangeRequest { key: key.to_owned().into(), ..DeleteRangeRequest::default() })
}

#[test]
fn an_unknown_put_may_happen_at_once_later_or_never() {
    let x = put("k", "x");
    let mut story = HistoryBuilder::new();
    assert_eq!(story.unanswered(x.clone()).silently(&x).answered(put("l", "y")).verdict().unknown_done, 1);
    let mut story = HistoryBuilder::new();
    let verdict = story.unanswered(x.clone()).answered(put("l", "y")).silently(&x).answered(put("l", "z")).verdict();
    assert_eq!((verdict.violations.len(), verdict.unknown_done), (0, 1));
    let mut story = HistoryBuilder::new();
    let verdict = story.unanswered(x).answered(put("l", "y")).verdict();
    assert_eq!((verdict.violations.len(), verdict.unknown_done), (0, 0));
}

#[test]
fn an_unknown_put_happens_once() {
    let x = put("k", "x");
    let mut story = HistoryBuilder::new();
    assert_eq!(story.unanswered(x.clone()).silently(&x).silently(&x).properties(), ["repeated write"]);
}

#[test]
fn nothing_happens_before_it_is_sent() {
    let x = put("k", "x");
    let mut story = HistoryBuilder::new();
    story.silently(&x).answered(put("l", "y")).unanswered(x);
    assert_eq!(story.properties(), ["real time"]);
}

#[test]
fn each_of_two_unknown_deletes_explains_one_change() {
    let mut story = HistoryBuilder::new();
    story.answered(put("k", "1")).unanswered(delete("k")).silently(&delete("k")).answered(put("k", "2"));
    story.unanswered(delete("k")).silently(&delete("k"));
    let verdict = story.verdict();
    assert_eq!((verdict.violations.len(), verdict.unknown_done), (0, 2));
}

#[test]
fn one_unknown_delete_does_not_explain_two_changes() {
    let mut story = HistoryBuilder::new();
    story.answered(put("k", "1")).unanswered(delete("k")).silently(&delete("k")).answered(put("k", "2"));
    story.silently(&delete("k"));
    assert_eq!(story.properties(), ["repeated write"]);
}

#[test]
fn a_delete_explains_only_what_was_seen_after_it_was_sent() {
    // The second delete was sent too late for the first change; the first delete fits both changes.
    let mut story = HistoryBuilder::new();
    story.answered(put("k", "1")).unanswered(delete("k")).silently(&delete("k")).answered(put("k", "2"));
    story.unanswered(delete("k")).answered(put("l", "3")).silently(&delete("k"));
    assert_eq!(story.properties(), Vec::<&str>::new());
    let mut story = HistoryBuilder::new();
    story.answered(put("k", "1")).silently(&delete("k")).answered(put("k", "2")).unanswered(delete("k"));
    story.unanswered(delete("k")).silently(&delete("k"));
    assert_eq!(story.properties(), ["lost write"]);
}

#[test]
fn an_unknown_transaction_happens_only_where_its_compare_holds_for_the_whole_range() {
    let below = |value: &'static str| delete_if(["k", "m"], CompareResult::Less, TargetUnion::Value(value.into()));
    // The compare does not hold for l when the transaction is sent, but later it does.
    let mut story = HistoryBuilder::new();
    story.answered(put("k", "1")).answered(put("l", "7")).unanswered(below("5")).answered(put("l", "2"));
    let verdict = story.silently(&below("5")).verdict();
    assert_eq!((verdict.violations.len(), verdict.unknown_done), (0, 1));
    // The server deletes both keys although the compare holds only for the first.
    let mut story = HistoryBuilder::new();
    story.answered(put("k", "1")).answered(put("l", "7")).unanswered(below("5"));
    assert_eq!(story.silently(&below("9")).properties(), ["lost write"]);
}

#[test]
fn a_key_does_not_vanish_by_itself() {
    let mut story = HistoryBuilder::new();
    assert_eq!(story.answered(put("k", "1")).silently(&delete("k")).properties(), ["lost write"]);
}

#[test]
fn what_came_and_went_unseen_may_have_been() {
    let mut story = HistoryBuilder::new();
    story.unanswered(put("k", "1")).unanswered(delete("k"));
    story.silently(&put("k", "1")).silently(&put("l", "x")).silently(&delete("l")).silently(&delete("k"));
    // No request put l, but no read ever saw it either: the four revisions may as well be holes.
    let verdict = story.verdict();
    assert_eq!((verdict.violations.len(), verdict.unknown_done, verdict.holes), (0, 0, 4));
}

#[test]
fn changes_in_a_long_row_of_holes_are_found_by_halving() {
    let mut story = HistoryBuilder::new();
    story.answered(put("k", "1")).unanswered(put("k", "2")).unanswered(delete("m")).unanswered(put("m", "3"));
    story.server.skip(1_000);
    story.silently(&put("m", "3"));
    story.server.skip(100);
    story.silently(&put("k", "2"));
    story.server.skip(3_000);
    story.silently(&delete("m"));
    story.server.skip(10_000);
    story.answered(put("l", "4"));
    let verdict = story.verdict();
    // m was created and deleted within the run. The search by halving hit a revision at which it existed, so it had to be found too.
    assert_eq!((verdict.violations.len(), verdict.unknown_done, verdict.holes), (0, 3, 14_100));
    let reads = story.history.snapshots.len();
    assert!(reads < 60, "{reads} revisions were read");
}

#[test]
fn a_history_that_lacks_evidence_is_not_judged() {
    let mut story = HistoryBuilder::new();
    story.unanswered(put("k", "1")).silently(&put("k", "1")).answered(put("l", "2"));
    assert_eq!(missing(&story.history).expect("good").revisions, [2]);
    assert!(check(&story.history).unwrap_err().to_string().contains("read the whole key space there"));
}

#[test]
fn values_that_are_not_unique_are_refused() {
    let mut story = HistoryBuilder::new();
    story.answered(put("k", "1")).answered(put("l", "1"));
    assert!(check(&story.history).unwrap_err().to_string().contains("is put twice"));
}

#[test]
fn an_answer_of_another_kind_is_found() {
    let mut story = HistoryBuilder::new();
    let response = KvOpResponse::DeleteRange(Default::default());
    story.told(put("k", "1"), OpOutcome::Answered { revision: 1, answer: response });
    assert_eq!(story.properties(), ["wrong answer"]);
}
