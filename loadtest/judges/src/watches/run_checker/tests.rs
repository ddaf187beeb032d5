use braid_proto::etcd::etcdserverpb::ResponseHeader;
use braid_proto::etcd::mvccpb::KeyValue;

use super::*;

const SECOND: Duration = Duration::from_secs(1);

fn seconds(seconds: f64) -> HistoryTime {
    HistoryTime((seconds * 1e9) as u64)
}

fn new_checker() -> WatchRunChecker {
    WatchRunChecker::new(10, ["a/", "b/"].map(Bytes::from).into())
}

fn put(checker: &mut WatchRunChecker, key: &'static str, revision: i64, at: f64) {
    let write = checker.begin_write(seconds(at));
    let kv = KeyValue { key: key.into(), mod_revision: revision, ..KeyValue::default() };
    checker.report(write, seconds(at + 0.1), Some((revision, vec![Event { kv: Some(kv), ..Event::default() }])));
}

fn watch(checker: &mut WatchRunChecker, key: &'static str, range_end: &'static str, start_revision: i64) -> u64 {
    let (key, range_end) = (key.into(), range_end.into());
    let request = WatchCreateRequest { key, range_end, start_revision, ..WatchCreateRequest::default() };
    let number = checker.open("n1", request, true, 0);
    let header = Some(ResponseHeader { revision: 10, ..ResponseHeader::default() });
    checker.on_response(
        number,
        WatchResponse { created: true, header, ..WatchResponse::default() },
        seconds(0.0),
        true,
    );
    number
}

#[test]
fn only_time_in_which_every_server_runs_counts_against_a_watch() {
    let mut checker = new_checker();
    watch(&mut checker, "a/1", "", 11);
    put(&mut checker, "a/1", 11, 1.0);
    for second in 0..200 {
        checker.check_pending(seconds(f64::from(second)), Duration::ZERO);
    }
    (0..60).for_each(|_| checker.check_pending(seconds(300.0), SECOND));
    assert_eq!((checker.violations(), checker.incomplete_watches()), (&[][..], 1));
    checker.check_pending(seconds(301.0), SECOND);
    let violations = checker.violations();
    assert!(violations.len() == 1 && violations[0].text.contains("it has not received @11, a/1"), "{violations:?}");
    assert!(violations[0].text.ends_with("301.0 s after the start"), "{violations:?}");
    assert_eq!((checker.incomplete_watches(), checker.counts().violations), (0, 1));
}

#[test]
fn what_nobody_needs_is_forgotten() {
    let mut checker = new_checker();
    let slow = watch(&mut checker, "a/1", "", 12);
    (11..40).for_each(|revision| put(&mut checker, "a/1", revision, 1.0));
    checker.check_pending(seconds(2.0), SECOND);
    assert_eq!(checker.truth().len(), 29, "new watches may begin anywhere");
    checker.compacts(30);
    checker.check_pending(seconds(2.0), SECOND);
    assert_eq!(checker.truth().begin(), 12, "one watch has not been told of @12");
    assert!(checker.is_behind(slow, 12) && !checker.is_behind(slow, 11));
    checker.end(slow, &WatchTermination::Left, seconds(3.0), true);
    checker.check_pending(seconds(3.0), SECOND);
    checker.check_pending(seconds(3.0), SECOND);
    assert_eq!((checker.truth().begin(), checker.incomplete_watches(), checker.violations()), (30, 0, &[][..]));
}

#[test]
fn no_leader_is_wrong_where_writes_went_on() {
    let no_leader = WatchTermination::Broken { words: "etcdserver: no leader".into(), no_leader: true };
    let ended = |key, end, write: &[(&'static str, f64)]| {
        let mut checker = new_checker();
        let number = watch(&mut checker, key, end, 11);
        (11..).zip(write).for_each(|(revision, (key, at))| put(&mut checker, key, revision, *at));
        checker.end(number, &no_leader, seconds(10.0), true);
        checker.violations().len()
    };
    assert_eq!(ended("a/1", "", &[("a/2", 9.0)]), 1);
    assert_eq!(ended("a/", "a0", &[("a/2", 9.0)]), 1);
    assert_eq!(
        ended("a/1", "", &[("a/2", 7.0), ("b/2", 9.0), ("a/1", 9.8)]),
        0,
        "before, elsewhere, and too late to tell"
    );
    assert_eq!(ended("a/", "b0", &[("a/2", 9.0)]), 0, "the other area may have had none");
}
