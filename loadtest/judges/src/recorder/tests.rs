//! A model of etcd answers, and one thing goes wrong. The recorder finds it, and nothing else.

use braid_proto::etcd::etcdserverpb::{DeleteRangeRequest, PutRequest, ResponseHeader};
use tonic::Code;

use super::*;
use crate::model::{Dialect, EtcdModel};

const SECOND: u64 = 1_000_000_000;
const LEASE: i64 = 7;

/// A server whose log is recorded, with a watch on all keys.
struct RecordedServer {
    server: EtcdModel,
    record: HistoryRecorder,
    watch: WatchId,
    /// Seconds.
    clock: u64,
}

impl RecordedServer {
    fn new() -> Self {
        let (mut server, mut record) = (EtcdModel::new(Dialect::Etcd), HistoryRecorder::new(1));
        server.grant(LEASE);
        let all = Bytes::from_static(b"\0");
        let everything =
            WatchCreateRequest { key: all.clone(), range_end: all, prev_kv: true, ..WatchCreateRequest::default() };
        let watch = record.watches("n1", everything);
        record.on_watch_response(watch, HistoryTime(0), WatchResponse { created: true, ..response(1, Vec::new()) });
        Self { server, record, watch, clock: 0 }
    }

    fn now(&self) -> HistoryTime {
        HistoryTime(self.clock * SECOND)
    }

    /// Sends a request and answers it a second later; the watch receives the events.
    fn does(&mut self, request: KvOpRequest) -> &mut Self {
        let answer = KvOpResponse::of(self.answer(&request));
        self.hears(request, answer)
    }

    fn answer(&mut self, request: &KvOpRequest) -> Result<crate::model::ModelReply, crate::model::ModelError> {
        let before = self.server.revision();
        let answer = self.server.respond(request);
        for revision in before + 1..=self.server.revision() {
            self.record.logged(self.server.events(revision));
            self.record.on_watch_response(self.watch, self.now(), response(revision, self.server.events(revision)));
        }
        answer
    }

    /// Records an answer to a request, whatever the server does.
    fn hears(&mut self, request: KvOpRequest, answer: KvOpResponse) -> &mut Self {
        let asked = self.record.on_request(1, self.now(), request);
        self.clock += 1;
        self.record.on_response(asked, self.now(), answer);
        self.clock += 1;
        self
    }

    /// The server changes something without a request.
    fn by_itself(&mut self, request: &KvOpRequest) -> &mut Self {
        self.answer(request).expect("it can");
        self
    }

    fn violations(mut self) -> Vec<String> {
        self.does(KvOpRequest::everything(0));
        self.record.log_reaches(self.server.revision());
        let verdict = self.record.judge().expect("it can be judged");
        verdict.violations.iter().map(ToString::to_string).collect()
    }

    /// Checks how each violation begins.
    #[track_caller]
    fn finds(self, wanted: &[&str]) {
        let found = self.violations();
        let same = found.len() == wanted.len() && found.iter().zip(wanted).all(|(found, want)| found.starts_with(want));
        assert!(same, "{wanted:?} was wanted: {found:#?}");
    }
}

fn response(revision: i64, events: Vec<Event>) -> WatchResponse {
    let header = Some(ResponseHeader { revision, ..ResponseHeader::default() });
    WatchResponse { header, events, ..WatchResponse::default() }
}

fn leased(key: &'static str, value: &'static str) -> KvOpRequest {
    PutRequest { key: key.into(), value: value.into(), lease: LEASE, ..PutRequest::default() }.into()
}

fn compacted() -> KvOpResponse {
    let message = "etcdserver: mvcc: required revision has been compacted".to_owned();
    KvOpResponse::Refused { code: Code::OutOfRange, message }
}

#[test]
fn a_right_server_is_not_blamed() {
    let mut story = RecordedServer::new();
    story
        .does(KvOpRequest::put("a", "1"))
        .does(KvOpRequest::get("a"))
        .does(KvOpRequest::put("a", "2"))
        .does(KvOpRequest::compact(3));
    story.does(KvOpRequest::everything(2)).does(KvOpRequest::everything(3)).does(KvOpRequest::delete("a"));
    // The answer was lost.
    let put = KvOpRequest::put("b", "3");
    story.record.on_request(2, story.now(), put.clone());
    story.by_itself(&put);
    story.finds(&[]);
}

#[test]
fn what_the_log_lacks_or_has_twice_is_found() {
    let mut story = RecordedServer::new();
    let answer = KvOpResponse::of(story.server.clone().respond(&KvOpRequest::put("a", "1")));
    story.hears(KvOpRequest::put("a", "1"), answer).by_itself(&KvOpRequest::put("b", "2"));
    story.finds(&["wrong answer: the log has a different change at @2"]);
    let mut story = RecordedServer::new();
    story.does(KvOpRequest::put("a", "1"));
    let mut other = story.server.events(2);
    other[0].kv.as_mut().unwrap().value = "x".into();
    story.record.logged(story.server.events(2));
    story.record.logged(other);
    story.finds(&["repeated revision: two things happened to a at @2"]);
}

#[test]
fn a_watch_that_lacks_something_is_found() {
    let mut story = RecordedServer::new();
    story.does(KvOpRequest::put("a", "1"));
    let late = WatchCreateRequest { key: "a".into(), start_revision: 2, ..WatchCreateRequest::default() };
    let watch = story.record.watches("n2", late.clone());
    story.record.on_watch_response(watch, story.now(), WatchResponse { created: true, ..response(2, Vec::new()) });
    let left = story.record.watches("n2", late);
    story.record.on_watch_closed(left);
    story.finds(&["standstill: it has not received @2, a, by the end"]);
}

#[test]
fn what_is_compacted_stays_so_and_nothing_else_is() {
    let mut story = RecordedServer::new();
    story
        .does(KvOpRequest::put("a", "1"))
        .does(KvOpRequest::put("a", "2"))
        .hears(KvOpRequest::everything(2), compacted());
    let before = KvOpResponse::of(story.server.respond(&KvOpRequest::everything(2)));
    story.does(KvOpRequest::compact(3)).hears(KvOpRequest::everything(2), before);
    story.finds(&["compaction: no compaction was requested above @2", "compaction: @2 was read after this"]);
}

#[test]
fn what_nobody_claims_is_read_before_it_is_compacted() {
    let mut story = RecordedServer::new();
    story
        .by_itself(&KvOpRequest::put("a", "1"))
        .does(KvOpRequest::put("a", "2"))
        .by_itself(&KvOpRequest::put("b", "3"));
    assert_eq!(story.record.unclaimed(4), [2, 4]);
    for revision in story.record.unclaimed(4) {
        let read = KvOpResponse::of(story.server.respond(&KvOpRequest::everything(revision)));
        story.record.read(revision, read.records().into_iter().cloned().collect());
    }
    assert!(story.record.unclaimed(4).is_empty());
}

/// A lease of ten seconds with two keys, which ends after `seconds` more.
fn lease(seconds: u64, end: &[&'static str]) -> RecordedServer {
    let mut story = RecordedServer::new();
    story.record.leased(LEASE, story.now(), story.now(), Duration::from_secs(10));
    story.does(leased("a", "1")).does(leased("b", "2"));
    story.clock += seconds;
    for key in end {
        story.by_itself(&KvOpRequest::delete(*key));
    }
    story.record.leases_settled(HistoryTime(60 * SECOND));
    story
}

#[test]
fn leases_end_whole_and_in_time() {
    let both = |seconds| {
        let mut story = lease(seconds, &[]);
        story.by_itself(&DeleteRangeRequest { key: "a".into(), range_end: "c".into(), prev_kv: false }.into());
        story
    };
    both(10).finds(&[]);
    both(2).finds(&["lease: lease 7 ended at @4, before its time"]);
    let mut revoked = both(2);
    revoked.record.on_revoke(LEASE, HistoryTime(5 * SECOND));
    revoked.finds(&[]);
    lease(10, &["a", "b"]).finds(&["lease: only some keys of lease 7 were deleted at @4, but not b"]);
    let mut left_out = lease(17, &["a"]);
    // The region of the other key did not respond for five seconds.
    left_out.does(KvOpRequest::get("c")).by_itself(&KvOpRequest::delete("b"));
    left_out.finds(&[]);
    let lost_at = |seconds| {
        let mut story = lease(10, &["a", "b"]);
        story.record.lost_region(HistoryTime(seconds * SECOND));
        story
    };
    lost_at(12).finds(&[]);
    for unrelated in [3, 60] {
        lost_at(unrelated).finds(&["lease: only some keys of lease 7 were deleted at @4, but not b"]);
    }
    let mut one_deleted = lease(10, &[]);
    // The answer was lost.
    one_deleted.record.on_request(2, one_deleted.now(), KvOpRequest::delete("a"));
    one_deleted.by_itself(&KvOpRequest::delete("a")).by_itself(&KvOpRequest::delete("b"));
    one_deleted.finds(&[]);
    lease(10, &[]).finds(&["lease: a still exists after the end of its lease 7", "lease: b still exists"]);
    let mut attached = both(10);
    attached.does(leased("a", "3"));
    attached.finds(&["lease: lease 7 had ended at @4, and at @5 a became 3", "lease: a still exists after the end"]);
}

#[test]
fn a_lease_may_outlive_a_delete_of_its_keys_whose_answer_was_lost() {
    let mut story = lease(10, &[]);
    let both: KvOpRequest = DeleteRangeRequest { key: "a".into(), range_end: "c".into(), prev_kv: false }.into();
    story.record.on_request(2, story.now(), both.clone());
    story.by_itself(&both);
    story.does(leased("a", "3")).by_itself(&KvOpRequest::delete("a"));
    story.finds(&[]);
}

#[test]
fn a_lease_that_is_alive_is_found() {
    let mut story = RecordedServer::new();
    story.record.leased(LEASE, story.now(), story.now(), Duration::from_secs(10));
    story.clock += 1;
    let message = "etcdserver: requested lease not found".to_owned();
    let gone = KvOpResponse::Refused { code: Code::NotFound, message };
    story.hears(leased("a", "1"), gone.clone());
    story.clock += 10;
    story.hears(leased("a", "2"), gone);
    story.finds(&["lease: a live lease was not found"]);
}
