//! Scripts and a property test of support: for the holder, it always ends before it ends for the granter.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use braid_scripts::rng::TestRng;

use super::*;

const MS: u64 = 1_000_000;

fn ms(at: u64) -> MonotonicTime {
    MonotonicTime(at * MS)
}

fn config() -> SupportConfig {
    SupportConfig {
        period: Duration::from_millis(800),
        margin: Duration::from_millis(20),
        interval: Duration::from_millis(250),
        grace: Duration::ZERO,
    }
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
fn support_counts_from_the_sending_of_the_request() {
    let (a, b) = (table(1, 1), table(2, 1));
    let ask = request(&a, 2, ms(1000));
    let grant = b.on_frame(1, 1, &ask, ms(1100)).unwrap();
    assert_eq!(a.on_frame(2, 1, &grant, ms(1200)), None);
    assert_eq!(a.cell(2).held(), SupportPeriod { incarnation: 1, since: ms(1200), until: ms(1780) });
    assert!(b.promised(1, 1, ms(1899)));
    assert!(!b.promised(1, 1, ms(1900)));
}

#[test]
fn a_delayed_grant_does_not_reach_beyond_the_period() {
    let (a, b) = (table(1, 1), table(2, 1));
    let ask = request(&a, 2, ms(1000));
    let grant = b.on_frame(1, 1, &ask, ms(1001)).unwrap();
    a.on_frame(2, 1, &grant, ms(1779));
    assert_eq!(a.cell(2).held().until, ms(1780));

    let ask = request(&a, 2, ms(2000));
    let grant = b.on_frame(1, 1, &ask, ms(2001)).unwrap();
    a.on_frame(2, 1, &grant, ms(2780));
    assert_eq!(a.cell(2).held().until, ms(1780), "a grant that has expired when it arrives changes nothing");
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
fn a_gap_starts_a_new_stretch_and_an_old_confirmation_does_not_count_any_more() {
    let (a, b) = (table(1, 1), table(2, 1));
    let round = |at| {
        let ask = request(&a, 2, ms(at));
        let grant = b.on_frame(1, 1, &ask, ms(at + 1)).unwrap();
        a.on_frame(2, 1, &grant, ms(at + 2));
    };
    round(1000);
    round(1250);
    let confirmed = ms(1300);
    assert_eq!(a.cell(2).held(), SupportPeriod { incarnation: 1, since: ms(1002), until: ms(2030) });
    assert!(a.cell(2).held().covers(confirmed, ms(2029)));
    assert!(!a.cell(2).held().covers(confirmed, ms(2030)));
    // The holder is paused; b's promise (until 2051) ends, and b may vote for another peer; then support is renewed.
    assert!(!b.promised(1, 1, ms(2100)));
    round(2500);
    assert_eq!(a.cell(2).held(), SupportPeriod { incarnation: 1, since: ms(2502), until: ms(3280) });
    assert!(!a.cell(2).held().covers(confirmed, ms(2600)), "b may have voted between 2051 and 2501");
    assert!(a.cell(2).held().covers(ms(2502), ms(2600)));
}

#[test]
fn a_restarted_granter_voids_what_was_held_from_its_old_life() {
    let (a, b) = (table(1, 1), table(2, 1));
    let ask = request(&a, 2, ms(1000));
    let grant = b.on_frame(1, 1, &ask, ms(1001)).unwrap();
    a.on_frame(2, 1, &grant, ms(1002));
    assert!(a.cell(2).held().covers(ms(1002), ms(1100)));

    // Any frame of the new incarnation is enough, even one without support.
    a.on_frame(2, 2, &pb::Support::default(), ms(1100));
    assert_eq!(a.cell(2).held(), SupportPeriod { incarnation: 2, since: MonotonicTime(0), until: MonotonicTime(0) });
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
    assert_eq!(a.cell(2).held(), SupportPeriod { incarnation: 2, since: ms(1311), until: ms(2080) });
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
    assert_eq!(new.cell(2).held().until, ms(2581));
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
    assert_eq!(held.until, ms(2030));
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
    assert_eq!(a.cell(2).held().until, ms(1780));
    assert!(a.promised(2, 1, ms(1819)));
    b.on_frame(1, 1, &answer, ms(1030));
    assert_eq!(b.cell(1).held().until, ms(1780));
}

#[test]
fn a_shorter_promise_of_the_granter_is_believed_and_a_longer_one_is_not_used() {
    for (granter_ms, expect) in [(400, 1380), (5000, 1780)] {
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
    assert_eq!(a.cell(2).held().until, ms(1780), "the holder relies on the promise alone");
    assert!(b.promised(1, 1, ms(3800)) && !b.promised(1, 1, ms(3801)));
    // A restart proves that the leaders of the earlier incarnation are gone, so nobody has to be patient with them.
    let again = table(1, 2);
    assert_eq!(b.on_frame(1, 2, &request(&again, 2, ms(1100)), ms(1101)), None, "the promise still holds");
    assert!(b.on_frame(1, 2, &request(&again, 2, ms(1801)), ms(1802)).is_some());
    assert!(!b.promised(1, 1, ms(1803)) && b.promised(1, 2, ms(1803)));
}

/// The machine of `a` is paused for ten seconds and then finds its clock unchanged. Meanwhile others have elected another leader.
#[test]
fn a_clock_that_was_put_back_after_a_pause_is_not_believed() {
    const CYCLES_PER_MS: u64 = 2_600_000;
    let (a, b) = (table(1, 1), table(2, 1));
    let paused = std::cell::Cell::new(0);
    let at = |own: u64| {
        cycles::PRETENDED.set((own + paused.get()) * CYCLES_PER_MS);
        ms(own)
    };
    let ask = |own| request(&a, 2, at(own));
    let grant = |ask: &pb::Support, own: u64| b.on_frame(1, 1, ask, ms(own + paused.get())).unwrap();
    for own in (1000..3000).step_by(250) {
        let asked = ask(own);
        a.on_frame(2, 1, &grant(&asked, own + 1), at(own + 2));
    }
    assert_eq!((a.cell(2).held().until, a.holds(2, at(3529))), (ms(3530), true));

    // The last response is in transit when the pause starts.
    let late = grant(&ask(3000), 3001);
    paused.set(10_000);
    assert!(!b.promised(1, 1, ms(13_005)));
    assert!(!a.holds(2, at(3005)), "by its own clock it would hold it for half a second");
    a.on_frame(2, 1, &late, at(3006));
    assert!(!a.holds(2, at(3006)), "that promise has ended, too");

    let asked = ask(3250);
    a.on_frame(2, 1, &grant(&asked, 3251), at(3252));
    assert_eq!(a.cell(2).held(), SupportPeriod { incarnation: 1, since: ms(3252), until: ms(4030) }, "a new stretch");
    assert!(a.holds(2, at(4029)));
}

#[test]
fn unanswered_requests_are_bounded() {
    let a = table(1, 1);
    for at in 0..1000 {
        a.tick([2].into_iter(), ms(at * 100));
        assert!(a.host(2).pair.lock().outstanding.len() <= 4);
    }
}

/// A machine's clock: offset and a rate of up to one per cent off.
struct Clock {
    offset: u64,
    rate_ppm: u64,
}

impl Clock {
    fn draw(random: &mut TestRng) -> Clock {
        Clock { offset: random.below(1 << 50), rate_ppm: 990_000 + random.below(20_001) }
    }

    fn read(&self, real: u64) -> MonotonicTime {
        MonotonicTime(self.offset + (real as u128 * self.rate_ppm as u128 / 1_000_000) as u64)
    }
}

/// Random delays, losses, duplicates, clock offsets and rates, grace, and restarts of both sides. At every step, in real time: if support
/// is held, it is promised, and the promise has not lapsed between `since` and now.
#[test]
fn support_expires_at_holder_before_granter() {
    let mut renewed = 0;
    for seed in 1..=300 {
        renewed += run(seed);
    }
    assert!(renewed > 10_000, "the runs hold support most of the time: {renewed}");
}

fn table_of_any_grace(host: u64, incarnation: u64, random: &mut TestRng) -> SupportTable {
    let grace = Duration::from_millis(random.below(3) * 700);
    SupportTable::new(host, incarnation, SupportConfig { grace, ..config() })
}

/// Returns in how many steps support was held. Real time runs in steps of 5 ms.
fn run(seed: u64) -> u64 {
    let mut random = TestRng::new(seed);
    let clocks = [Clock::draw(&mut random), Clock::draw(&mut random)];
    let mut lives = [1, 1];
    let mut tables = [0, 1].map(|host| table_of_any_grace(host, 1, &mut random));
    let mut wire: Vec<(u64, usize, u64, pb::Support)> = Vec::new();
    // Last real time at which the granter did not promise support to the holder's current incarnation.
    let mut unpromised = [0u64; 2];
    let mut steps_held = 0;
    let delay_max = [20, 300, 1500][random.below(3) as usize];
    for step in 0..1500u64 {
        let real = step * 5 * MS;
        let now = |host: usize| clocks[host].read(real);
        for host in 0..2 {
            for (to, ask) in tables[host].tick([1 - host as u64].into_iter(), now(host)) {
                post(&mut wire, &mut random, real, delay_max, to as usize, lives[host], ask);
            }
        }
        let (due, later) = wire.into_iter().partition(|message| message.0 <= real);
        wire = later;
        let due: Vec<_> = due;
        for (_, to, life, support) in due {
            if let Some(reply) = tables[to].on_frame(1 - to as u64, life, &support, now(to)) {
                post(&mut wire, &mut random, real, delay_max, 1 - to, lives[to], reply);
            }
        }
        for holder in 0..2 {
            let granter = 1 - holder;
            if !tables[granter].promised(holder as u64, lives[holder], now(granter)) {
                unpromised[holder] = real;
            }
            let held = tables[holder].cell(granter as u64).held();
            // A restarted granter keeps its promises by not voting for a period, which this model leaves out. So only support from its
            // current incarnation is compared.
            if now(holder) < held.until && held.incarnation == lives[granter] {
                steps_held += 1;
                assert!(unpromised[holder] < real, "seed {seed} at {real}: held without a promise");
                let gap = clocks[holder].read(unpromised[holder]);
                assert!(gap < held.since, "seed {seed} at {real}: the stretch {held:?} hides the gap at {gap:?}");
            }
        }
        if random.below(400) == 0 {
            let host = random.below(2) as usize;
            lives[host] += 1;
            tables[host] = table_of_any_grace(host as u64, lives[host], &mut random);
        }
    }
    steps_held
}

fn post(
    wire: &mut Vec<(u64, usize, u64, pb::Support)>,
    random: &mut TestRng,
    real: u64,
    delay_max: u64,
    to: usize,
    life: u64,
    support: pb::Support,
) {
    for _ in 0..[1, 1, 1, 2, 0][random.below(5) as usize] {
        wire.push((real + random.below(delay_max) * MS, to, life, support));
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
                    assert_eq!((held.since.0, held.until.0), (held.incarnation * 3, held.incarnation * 7));
                    seen.fetch_max(held.incarnation, Ordering::Relaxed);
                }
            });
        }
        let mut life = 0;
        while life < 200_000 || seen.load(Ordering::Relaxed) < 100_000 {
            life += 1;
            cell.publish(
                SupportPeriod { incarnation: life, since: MonotonicTime(life * 3), until: MonotonicTime(life * 7) },
                u64::MAX,
            );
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
