//! Small histories: the responses of a correct server are accepted, and each mistake is found and named.

use std::collections::HashMap;

use braid_proto::etcd::etcdserverpb::ResponseHeader;

use super::*;

const SECOND: u64 = 1_000_000_000;
const FINE: TerminationContext = TerminationContext { spared: true, led: false };

/// Changes of keys below `a/`, one revision after the other from 11 on: keys with their new values, or none if they are deleted.
fn events(writes: &[&[(&'static str, Option<&'static str>)]]) -> Vec<(i64, Vec<Event>)> {
    let mut records: HashMap<&str, KeyValue> = HashMap::new();
    let write = |(revision, changes): (i64, &&[(&'static str, Option<&'static str>)])| {
        let events = changes.iter().map(|(key, value)| {
            let before = records.remove(key);
            let gone = KeyValue { key: (*key).into(), mod_revision: revision, ..KeyValue::default() };
            let kv = value.map(|value| KeyValue {
                create_revision: before.as_ref().map_or(revision, |before| before.create_revision),
                version: before.as_ref().map_or(1, |before| before.version + 1),
                value: value.into(),
                ..gone.clone()
            });
            records.extend(kv.clone().map(|kv| (*key, kv)));
            let kind = if kv.is_some() { EventType::Put } else { EventType::Delete };
            Event { r#type: kind.into(), kv: Some(kv.unwrap_or(gone)), prev_kv: before }
        });
        (revision, events.collect())
    };
    (11..).zip(writes).map(write).collect()
}

/// Two keys are put, then one of them again together with a third one, and one is deleted.
fn past() -> Vec<(i64, Vec<Event>)> {
    events(&[
        &[("a/1", Some("x"))],
        &[("a/2", Some("x"))],
        &[("a/1", Some("y")), ("a/3", Some("z"))],
        &[("a/2", None)],
        &[("b/1", Some("x"))],
    ])
}

fn truth() -> WriteLog {
    let mut truth = WriteLog::new(10);
    for (revision, events) in past() {
        let sent = revision as u64 * SECOND;
        let write = truth.begin_write(HistoryTime(sent));
        truth.report(write, HistoryTime(sent + SECOND / 2), Some((revision, events))).unwrap();
    }
    truth
}

fn request() -> WatchCreateRequest {
    let [key, range_end] = ["a/", "a0"].map(Bytes::from);
    WatchCreateRequest { key, range_end, start_revision: 11, prev_kv: true, ..WatchCreateRequest::default() }
}

/// Each revision is a second.
fn known(at: i64) -> KnownAtReceipt {
    KnownAtReceipt { now: HistoryTime(at as u64 * SECOND), newest: at, compacted: 0 }
}

/// A watch that was created.
fn standing(request: WatchCreateRequest) -> WatchChecker {
    let areas = Arc::from(["a/", "b/"].map(Bytes::from));
    let mut case = WatchChecker::new(RequestedWatch {
        number: 7,
        server: "n1".into(),
        request,
        require_leader: true,
        shown: 0,
        areas,
    });
    case.on_response(WatchResponse { created: true, ..response(10, Vec::new()) }, known(10), FINE);
    case
}

fn response(revision: i64, events: Vec<Event>) -> WatchResponse {
    let header = Some(ResponseHeader { revision, ..ResponseHeader::default() });
    WatchResponse { header, events, ..WatchResponse::default() }
}

/// What a watch on `a/` receives, with one response for each revision.
fn told() -> Vec<WatchResponse> {
    let inside = past().into_iter().filter(|(revision, _)| *revision < 15);
    inside.map(|(revision, events)| response(revision, events)).collect()
}

/// The violated properties, and where the watch is, after it has received `responses`.
fn judged(mut case: WatchChecker, responses: impl IntoIterator<Item = WatchResponse>) -> (Vec<String>, Option<i64>) {
    responses.into_iter().for_each(|response| case.on_response(response, known(15), FINE));
    let waits = case.judge(&truth());
    (case.take_violations().into_iter().map(|violation| violation.to_string()).collect(), waits)
}

#[track_caller]
fn finds(responses: impl IntoIterator<Item = WatchResponse>, wanted: &[&str]) {
    let (violations, _) = judged(standing(request()), responses);
    assert_eq!(violations.len(), wanted.len(), "{violations:#?}");
    for (violation, wanted) in violations.iter().zip(wanted) {
        assert!(violation.contains(wanted), "{wanted:?} is missing in {violation}");
        assert!(violation.contains("watch 7 at n1 of a/..a0, from @11 on, prev_kv, require leader"), "{violation}");
    }
}

#[test]
fn a_watch_that_is_told_everything_is_not_blamed() {
    finds(told(), &[]);
    // Several revisions in one response, as for a watch from the past.
    let together = told().into_iter().flat_map(|response| response.events).collect();
    finds([response(15, together)], &[]);
    let (violations, waits) = judged(standing(request()), told().into_iter().take(2));
    assert_eq!((violations, waits), (Vec::new(), Some(13)), "the rest may be on its way");
}

#[test]
fn what_is_missing_before_the_end_is_lost() {
    let mut responses = told();
    responses.remove(1);
    finds(responses.clone(), &["lost event: @12 of a/2 was not received, although it is at @14"]);
    // A progress report has the same effect if the last event is missing.
    responses.pop();
    responses.push(response(14, Vec::new()));
    finds(responses, &["lost event: @12 of a/2", "lost event: @14 of a/2"]);
    let mut half = told();
    half[2].events.remove(0);
    finds(half, &["lost event: @13 of a/1"]);
}

#[test]
fn a_watch_that_has_ended_is_judged_up_to_what_it_was_told() {
    let mut case = standing(request());
    let mut responses = told();
    responses.remove(0);
    responses.pop();
    responses.into_iter().for_each(|response| case.on_response(response, known(15), FINE));
    case.end(&WatchTermination::Left, FINE);
    assert_eq!(case.resume(), 14);
    assert!(!case.is_judged());
    assert_eq!(case.judge(&truth()), None);
    let violations = case.take_violations();
    assert!(case.is_judged() && violations.len() == 1 && violations[0].text.starts_with("@11"), "{violations:?}");
}

#[test]
fn what_comes_twice_back_too_early_or_without_a_reason_is_found() {
    let mut twice = told();
    twice.insert(1, twice[0].clone());
    finds(twice, &["repeated event: @11 of a/1 came twice"]);
    let mut back = told();
    back.swap(0, 1);
    finds(back, &["disorder: @11 of a/1 came after @12", "wrong header", "lost event: @11"]);
    let early =
        Event { kv: Some(KeyValue { key: "a/1".into(), mod_revision: 9, ..Default::default() }), ..Event::default() };
    finds([response(9, vec![early])], &["early event: @9 of a/1 came although it began at @11"]);
    let mut stranger = told();
    stranger.push(response(15, past().pop().unwrap().1));
    finds(stranger, &["strange event: @15 of b/1 is not what it asked for"]);
    let mut invented = told();
    invented[0].events[0].kv.as_mut().unwrap().key = "a/9".into();
    finds(invented, &["invented event: a/9 did not change at @11", "lost event: @11 of a/1"]);
}

#[test]
fn a_revision_comes_whole_or_in_fragments_that_were_asked_for() {
    let mut torn = told();
    let rest = torn[2].events.pop().unwrap();
    torn.insert(3, response(13, vec![rest]));
    finds(torn.clone(), &["torn revision: @13 of a/3 came in another response"]);
    torn[2].fragment = true;
    finds(torn.clone(), &["torn revision: a fragment came"]);
    let fragments = standing(WatchCreateRequest { fragment: true, ..request() });
    assert_eq!(judged(fragments, torn.clone()), (Vec::new(), None));
    // Half of a revision proves nothing yet.
    let fragments = standing(WatchCreateRequest { fragment: true, ..request() });
    assert_eq!(judged(fragments, torn.into_iter().take(3)), (Vec::new(), Some(13)));
    let mut turned = told();
    turned[2].events.reverse();
    finds(turned, &["disorder: the keys of @13 came in another order"]);
}

#[test]
fn records_and_what_was_before_are_compared() {
    let mut wrong = told();
    wrong[2].events[0].kv.as_mut().unwrap().version = 1;
    finds(wrong, &["wrong event: @13 of a/1 was received as \"y\" (@13, version 1"]);
    let mut without = told();
    without[2].events[0].prev_kv = None;
    finds(without.clone(), &["wrong prev_kv: @13 of a/1 came with nothing, not \"x\" (@11"]);
    for (excuse, why) in [
        (KnownAtReceipt { compacted: 13, ..known(15) }, "a compaction has taken it away"),
        (known(10), "etcd does not know yet that it is wanted"),
    ] {
        let mut case = standing(request());
        without.iter().take(3).for_each(|response| case.on_response(response.clone(), excuse, FINE));
        case.judge(&truth());
        assert_eq!(case.take_violations(), [], "{why}");
    }
    let mut leaving = standing(request());
    leaving.cancel_requested();
    assert_eq!(judged(leaving, without).0, Vec::<String>::new(), "etcd has forgotten that it was wanted");
    let unasked = WatchCreateRequest { prev_kv: false, ..request() };
    let (violations, _) = judged(standing(unasked), told());
    assert_eq!(violations.len(), 2, "{violations:?}");
}

#[test]
fn a_header_must_not_run_ahead() {
    let mut ahead = told();
    ahead[0] = response(12, past().remove(0).1);
    finds(ahead, &["header ahead: an event of @12 came after a response whose header named @12"]);
}

#[test]
fn a_report_must_not_run_ahead_or_go_back() {
    let mut ahead = told();
    ahead.insert(2, response(13, Vec::new()));
    finds(ahead, &["report ahead: @13 of a/1 came after a progress report for @13", "report ahead: @13 of a/3"]);
    let mut back = told();
    back.push(response(12, Vec::new()));
    finds(back, &["wrong report: a progress report named @12 after it had received @14"]);
}

#[test]
fn filters_and_single_keys_leave_out_the_rest() {
    let asked = WatchCreateRequest { filters: vec![FilterType::Noput.into()], ..request() };
    assert_eq!(judged(standing(asked.clone()), told().split_off(3)), (Vec::new(), None));
    let (violations, _) = judged(standing(asked), told());
    assert_eq!(violations.len(), 4, "puts that were not wanted: {violations:?}");
    let one = WatchCreateRequest { key: "a/3".into(), range_end: Bytes::new(), ..request() };
    assert_eq!(judged(standing(one), []), (Vec::new(), Some(13)));
}

#[test]
fn a_watch_from_now_on_must_be_told_what_came_after_it_stood() {
    let now = |revision| {
        let areas = Arc::from([Bytes::from("a/")]);
        let request = WatchCreateRequest { start_revision: 0, ..request() };
        let asked = RequestedWatch { number: 7, server: "n1".into(), request, require_leader: false, shown: 10, areas };
        let mut case = WatchChecker::new(asked);
        // It was created when 12 was known and 13 was on its way.
        let at = KnownAtReceipt { now: HistoryTime(13 * SECOND + 1), ..known(12) };
        case.on_response(WatchResponse { created: true, ..response(revision, Vec::new()) }, at, FINE);
        case
    };
    for (revision, told, wanted) in [
        // The server already had revision 13, or did not, or lagged.
        (13, 3, &[][..]),
        (13, 2, &[]),
        (12, 2, &[]),
        (12, 3, &["lost event: @13 of a/1", "lost event: @13 of a/3"]),
        (11, 2, &["lost event: @12 of a/2"]),
        // The response has a revision that cannot exist.
        (99, 4, &["lost event: @14 of a/2"]),
    ] {
        let mut responses = self::told().split_off(told);
        responses.push(response(14, Vec::new()));
        let (violations, _) = judged(now(revision), responses);
        let found = violations.iter().zip(wanted).all(|(violation, wanted)| violation.starts_with(wanted));
        assert!(found && violations.len() == wanted.len(), "created at {revision}, told from {told}: {violations:?}");
    }
    let (violations, _) = judged(now(12), [response(12, past().remove(0).1)]);
    assert_eq!(violations, Vec::<String>::new(), "it may begin before the answer");
}

#[test]
fn a_server_may_end_a_watch_only_for_a_reason() {
    let broken =
        |no_leader| WatchTermination::Broken { words: "etcdserver: no leader (Unavailable)".into(), no_leader };
    for (end, spared, led, wrong) in [
        (WatchTermination::Left, true, true, false),
        (broken(false), false, false, false),
        (broken(false), true, false, true),
        (broken(true), true, false, false),
        (broken(true), true, true, true),
        (broken(true), false, true, false),
    ] {
        let mut case = standing(request());
        case.end(&end, TerminationContext { spared, led });
        assert_eq!(case.take_violations().len(), usize::from(wrong), "{end:?} {spared} {led}");
    }
    let mut case = standing(request());
    let cancelled = WatchResponse { canceled: true, ..response(14, Vec::new()) };
    case.on_response(cancelled.clone(), known(15), FINE);
    assert_eq!(case.take_violations().len(), 1, "nobody asked for it");
    let leaderless = WatchResponse { cancel_reason: "etcdserver: no leader".to_owned(), ..cancelled.clone() };
    for (led, wrong) in [(false, 0), (true, 1)] {
        let mut case = standing(request());
        case.on_response(leaderless.clone(), known(15), TerminationContext { spared: true, led });
        assert_eq!(case.take_violations().len(), wrong, "its keys alone may have no leader: {led}");
    }
    let mut case = standing(request());
    case.cancel_requested();
    case.on_response(cancelled, known(15), FINE);
    assert_eq!(case.take_violations(), []);
    case.on_response(told().remove(0), known(15), FINE);
    assert_eq!(case.take_violations().len(), 1, "it was told something after its end");
}

#[test]
fn compacted_is_only_what_was_compacted() {
    let end = |start: i64, heard: usize, late: i64, boundary: i64| {
        let mut case = standing(WatchCreateRequest { start_revision: start, ..request() });
        told().into_iter().take(heard).for_each(|response| case.on_response(response, known(14), FINE));
        let now = HistoryTime(known(14).now.0 + late as u64 * SECOND);
        let gone = WatchResponse { canceled: true, compact_revision: boundary, ..response(0, Vec::new()) };
        case.on_response(gone, KnownAtReceipt { now, compacted: 14, ..known(14) }, FINE);
        let violations = case.take_violations();
        violations.first().map(|violation| violation.text.lines().next().unwrap_or_default().to_owned())
    };
    assert_eq!(end(11, 0, 0, 14), None, "it was still in the past");
    assert_eq!(end(11, 1, 0, 14), None);
    for (start, heard, late, boundary, why) in [
        (11, 0, 0, 15, "no compaction was requested above @14"),
        (14, 0, 0, 14, "it needed nothing below @14"),
        (11, 3, 0, 14, "it needed nothing below @14"),
        (11, 1, 3, 14, "it was up to date"),
    ] {
        let violation = end(start, heard, late, boundary).unwrap();
        assert!(violation.contains(why), "{violation}");
    }
}

#[test]
fn a_watch_from_now_on_is_live_a_moment_after_it_stands() {
    for (seconds, wrong) in [(1, 0), (3, 1)] {
        let mut case = standing(WatchCreateRequest { start_revision: 0, ..request() });
        let gone = WatchResponse { canceled: true, compact_revision: 14, ..response(0, Vec::new()) };
        case.on_response(
            gone,
            KnownAtReceipt { now: HistoryTime((10 + seconds) * SECOND), newest: 14, compacted: 14 },
            FINE,
        );
        assert_eq!(case.take_violations().len(), wrong, "after {seconds} s");
    }
}

#[test]
fn one_that_stands_still_is_given_up_and_named() {
    let mut case = standing(request());
    let waits = case.judge(&truth()).unwrap();
    case.give_up(waits, &truth(), "for 60s in which every server ran");
    let violation = case.take_violations().remove(0).to_string();
    assert!(violation.contains("it has not received @11, a/1, for 60s in which every server ran"), "{violation}");
    assert!(case.is_judged());
}
