//! Scripts of support between two hosts.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use super::*;

const MS: u64 = 1_000_000;

fn ms(at: u64) -> MonotonicTime {
    MonotonicTime(at * MS)
}

fn config() -> SupportConfig {
    SupportConfig { period: Duration::from_millis(800), interval: Duration::from_millis(250), grace: Duration::ZERO }
}

fn table(host: u64, incarnation: u64) -> SupportTable {
    SupportTable::new(host, incarnation, config())
}

/// The request from `table` to `to` that is due at `now`.
fn request(table: &SupportTable, to: u64, now: MonotonicTime) -> pb::Support {
    let mut due = table.tick([to].into_iter(), now);
    assert_eq!(due.len(), 1, "one request is due at {now:?}");
    due.pop().unwrap().1
}

#[test]
fn support_counts_from_the_arrival_of_each_message() {
    let (a, b) = (table(1, 1), table(2, 1));
    let ask = request(&a, 2, ms(1000));
    let grant = b.on_frame(1, 1, &ask, ms(1100)).unwrap();
    assert_eq!(a.on_frame(2, 1, &grant, ms(1200)), None);
    assert_eq!(a.cell(2).held().until, ms(2000));
    assert!(b.promised(1, 1, ms(1899)));
    assert!(!b.promised(1, 1, ms(1900)));
}

#[test]
fn support_is_held_without_a_gap_at_a_round_trip_of_a_second() {
    let (a, b) = (table(1, 1), table(2, 1));
    let mut grants = VecDeque::new();
    for at in (1000..9000).step_by(250) {
        grants.push_back(b.on_frame(1, 1, &request(&a, 2, ms(at)), ms(at + 500)).unwrap());
        if grants.len() > 4 {
            a.on_frame(2, 1, &grants.pop_front().unwrap(), ms(at));
            assert!(a.holds(2, ms(at + 250)), "at {at}");
        }
    }
    assert_eq!(a.cell(2).round_trip(), Duration::from_secs(1));
}

#[test]
fn requests_go_out_once_an_interval_and_never_to_oneself() {
    let a = table(1, 1);
    let due = |at| -> Vec<(u64, u64)> {
        a.tick([1, 2, 3].into_iter(), ms(at)).into_iter().map(|(to, s)| (to, s.request_seq)).collect()
    };
    assert_eq!(due(0), [(2, 1), (3, 1)]);
    assert_eq!(due(249), []);
    assert_eq!(due(250), [(2, 2), (3, 2)]);
    assert_eq!(a.tick([4].into_iter(), ms(251)).len(), 1, "each host has its own pace");
}

#[test]
fn rounds_report_the_stretch_and_promise_nothing() {
    let (a, b) = (table(1, 1), table(2, 1));
    a.on_frame(2, 1, &pb::Support::default(), ms(1000));
    let first = b.on_round(1, 1, 5);
    b.end_stretch(1);
    // The responses arrive in the wrong order.
    a.on_round_response(2, 1, &b.on_round(1, 1, 6));
    a.on_round_response(2, 1, &first);
    let held = a.cell(2).held();
    assert_eq!((held.stretch, held.round), (Stretch { incarnation: 1, number: 2 }, Round(6)));
    assert_eq!(b.stretch_for(3).number, 1, "each holder has its own stretches");
    assert!(!b.promised(1, 1, ms(1000)) && !a.holds(2, ms(1000)));
}

#[test]
fn a_restarted_granter_voids_what_was_held_from_its_old_life() {
    let (a, b) = (table(1, 1), table(2, 1));
    let ask = request(&a, 2, ms(1000));
    let grant = b.on_frame(1, 1, &ask, ms(1001)).unwrap();
    a.on_frame(2, 1, &grant, ms(1002));
    assert!(a.holds(2, ms(1100)));

    // Any frame of the new incarnation is enough, even one without support.
    a.on_frame(2, 2, &pb::Support::default(), ms(1100));
    assert_eq!(
        a.cell(2).held(),
        HeldSupport { stretch: Stretch { incarnation: 2, number: 0 }, ..HeldSupport::default() }
    );
    assert_eq!(a.accepted_incarnation(2), 2);

    // Frames of the old incarnation that were still in transit are ignored, whatever they contain.
    let ask = request(&a, 2, ms(1300));
    let late = b.on_frame(1, 1, &ask, ms(1301)).unwrap();
    a.on_frame(2, 1, &late, ms(1302));
    assert_eq!(a.cell(2).held().until, MonotonicTime(0));
    assert_eq!(a.on_frame(2, 1, &pb::Support { request_seq: 9, ..Default::default() }, ms(1303)), None);

    // The request has reached both incarnations. The answer of the new one counts.
    let grant = table(2, 2).on_frame(1, 1, &ask, ms(1310)).unwrap();
    a.on_frame(2, 2, &grant, ms(1311));
    assert_eq!(a.cell(2).held().until, ms(2111));
}

#[test]
fn a_restarted_holder_is_promised_support_once_that_of_its_old_life_is_over() {
    let b = table(2, 1);
    let old = table(1, 1);
    let ask = request(&old, 2, ms(1000));
    let grant_for_old = b.on_frame(1, 1, &ask, ms(1001)).unwrap();
    assert!(b.promised(1, 1, ms(1100)));

    let new = table(1, 2);
    let ask = request(&new, 2, ms(1100));
    assert_eq!(ask.request_seq, 1, "sequences start again, so only the incarnation differs");
    new.on_frame(2, 1, &grant_for_old, ms(1101));
    assert_eq!(new.cell(2).held().until, MonotonicTime(0));

    assert_eq!(
        b.on_frame(1, 2, &ask, ms(1102)),
        None,
        "as far as is known here, the old incarnation may lead until 1801"
    );
    let ask = request(&new, 2, ms(1801));
    let grant = b.on_frame(1, 2, &ask, ms(1802)).unwrap();
    assert!(!b.promised(1, 1, ms(1803)) && b.promised(1, 2, ms(1803)));
    new.on_frame(2, 1, &grant, ms(1804));
    assert_eq!(new.cell(2).held().until, ms(2604));
}

/// A copy of a host's directory is in use at the same time, and its process was started later.
#[test]
fn a_host_that_goes_on_speaking_keeps_its_support_beside_a_copy() {
    let (granter, host, copy) = (table(2, 1), table(1, 1), table(1, 2));
    let ask = |who: &SupportTable, life, at| granter.on_frame(1, life, &request(who, 2, ms(at)), ms(at + 1)).is_some();
    for at in (1000..9000).step_by(250) {
        assert!(ask(&host, 1, at), "at {at}");
        assert!(!ask(&copy, 2, at + 10), "at {at}");
    }
    // The host is restarted, which takes a while. The copy still sends frames.
    assert!(!ask(&copy, 2, 9700) && !ask(&copy, 2, 11_000));
    let again = table(1, 3);
    assert!(ask(&again, 3, 11_100));
    assert!(!ask(&copy, 2, 11_300) && ask(&again, 3, 11_400));
}

#[test]
fn an_older_start_is_heard_again_once_the_newer_one_is_silent() {
    let (granter, host, other) = (table(2, 1), table(1, 1), table(1, 2));
    let ask = |who: &SupportTable, life, at| granter.on_frame(1, life, &request(who, 2, ms(at)), ms(at + 1)).is_some();
    assert!(ask(&host, 1, 1000));
    assert!(ask(&other, 2, 2000), "the host was silent");
    assert!(!ask(&host, 1, 3000) && !ask(&host, 1, 6999));
    assert!(ask(&host, 1, 7250));
}

#[test]
fn duplicates_and_reordering_give_nothing_twice_and_take_nothing_away() {
    let (a, b) = (table(1, 1), table(2, 1));
    let first = request(&a, 2, ms(1000));
    let second = request(&a, 2, ms(1250));
    // The second request arrives first, the first one arrives twice and late.
    let grant_second = b.on_frame(1, 1, &second, ms(1260)).unwrap();
    let grant_first = b.on_frame(1, 1, &first, ms(1270)).unwrap();
    b.on_frame(1, 1, &first, ms(1240));
    assert!(b.promised(1, 1, ms(2069)), "an older clock reading does not shorten the promise");
    a.on_frame(2, 1, &grant_second, ms(1280));
    let held = a.cell(2).held();
    assert_eq!(held.until, ms(2080));
    a.on_frame(2, 1, &grant_first, ms(1290));
    a.on_frame(2, 1, &grant_second, ms(1300));
    a.on_frame(
        2,
        1,
        &pb::Support { grant_seq: 77, grant_incarnation: 1, grant_ms: 800, ..Default::default() },
        ms(1310),
    );
    assert_eq!(a.cell(2).held(), held);
}

#[test]
fn a_frame_may_carry_a_request_and_a_grant() {
    let (a, b) = (table(1, 1), table(2, 1));
    let from_a = request(&a, 2, ms(1000));
    let from_b = request(&b, 1, ms(1000));
    let grant = b.on_frame(1, 1, &from_a, ms(1010)).unwrap();
    let both = pb::Support { request_seq: from_b.request_seq, ..grant };
    let answer = a.on_frame(2, 1, &both, ms(1020)).unwrap();
    assert_eq!(a.cell(2).held().until, ms(1820));
    assert!(a.promised(2, 1, ms(1819)));
    b.on_frame(1, 1, &answer, ms(1030));
    assert_eq!(b.cell(1).held().until, ms(1830));
}

#[test]
fn a_shorter_promise_of_the_granter_is_believed_and_a_longer_one_is_not_used() {
    for (granter_ms, expect) in [(400, 1402), (5000, 1802)] {
        let a = table(1, 1);
        let b = SupportTable::new(2, 1, SupportConfig { period: Duration::from_millis(granter_ms), ..config() });
        let ask = request(&a, 2, ms(1000));
        let grant = b.on_frame(1, 1, &ask, ms(1001)).unwrap();
        a.on_frame(2, 1, &grant, ms(1002));
        assert_eq!(a.cell(2).held().until, ms(expect));
    }
}

#[test]
fn the_longest_grace_that_was_heard_is_known() {
    let with_grace = |host, grace| SupportTable::new(host, 1, SupportConfig { grace, ..config() });
    let [short, own, long] = [100, 500, 3_000].map(Duration::from_millis);
    let a = with_grace(1, own);
    assert_eq!(a.grace_max(), own);
    for (host, grace, longest) in [(2, short, own), (3, long, long)] {
        a.on_frame(host, 1, &request(&with_grace(host, grace), 1, ms(1_000)), ms(1_001));
        assert_eq!(a.grace_max(), longest);
    }
}

#[test]
fn grace_period_does_not_extend_support() {
    let with_grace = SupportConfig { grace: Duration::from_secs(2), ..config() };
    let (a, b) = (table(1, 1), SupportTable::new(2, 1, with_grace));
    let grant = b.on_frame(1, 1, &request(&a, 2, ms(1000)), ms(1001)).unwrap();
    a.on_frame(2, 1, &grant, ms(1002));
    assert_eq!(a.cell(2).held().until, ms(1802));
    assert!(b.promised(1, 1, ms(3800)) && !b.promised(1, 1, ms(3801)));
    // A restart proves that the leaders of the earlier incarnation are gone, so nobody has to be patient with them.
    let again = table(1, 2);
    assert_eq!(b.on_frame(1, 2, &request(&again, 2, ms(1100)), ms(1101)), None, "the promise still holds");
    assert!(b.on_frame(1, 2, &request(&again, 2, ms(1801)), ms(1802)).is_some());
    assert!(!b.promised(1, 1, ms(1803)) && b.promised(1, 2, ms(1803)));
}

#[test]
fn unanswered_requests_are_bounded() {
    let a = table(1, 1);
    for at in 0..1000 {
        a.tick([2].into_iter(), ms(at * 100));
        assert!(a.host(2).pair.lock().outstanding.len() <= 40);
    }
}

#[test]
fn readers_never_see_two_stretches_mixed() {
    let cell = SupportCell::default();
    let stop = AtomicBool::new(false);
    let seen = AtomicU64::new(0);
    std::thread::scope(|scope| {
        for _ in 0..3 {
            scope.spawn(|| {
                while !stop.load(Ordering::Relaxed) {
                    let held = cell.held();
                    assert_eq!((held.round.0, held.until.0), (held.stretch.number * 3, held.stretch.number * 7));
                    seen.fetch_max(held.stretch.number, Ordering::Relaxed);
                }
            });
        }
        let mut life = 0;
        while life < 200_000 || seen.load(Ordering::Relaxed) < 100_000 {
            life += 1;
            let stretch = Stretch { incarnation: 1, number: life };
            cell.publish(HeldSupport { stretch, round: Round(life * 3), until: MonotonicTime(life * 7) });
        }
        stop.store(true, Ordering::Relaxed);
    });
    assert!(seen.load(Ordering::Relaxed) >= 100_000);
}

#[test]
fn the_clock_goes_forward() {
    let before = MonotonicTime::monotonic();
    let after = MonotonicTime::monotonic();
    assert!(before <= after && before > MonotonicTime(0));
    assert!(after.since(before) < Duration::from_secs(60));
}
