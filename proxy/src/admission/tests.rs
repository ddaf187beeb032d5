//! Clients and a server in paused time.

use braid_store_client::trace::Phase;
use futures::future::join_all;

use super::*;

const TICK: Duration = Duration::from_millis(10);
const SECOND: Duration = Duration::from_secs(1);

/// Works on one request after the other, also for callers that have left.
struct Server {
    admission: Arc<Lane>,
    cost: Duration,
    /// Added to each request, without delaying others.
    distance: Duration,
    free_at: Arc<Mutex<Instant>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum End {
    Served(Duration),
    Refused(Duration),
    TimedOut,
}

impl Server {
    fn new(rate: u32, distance: Duration) -> Arc<Self> {
        let free_at = Arc::new(Mutex::new(Instant::now()));
        Arc::new(Self { admission: Lane::new(Class::Write), cost: SECOND / rate, distance, free_at })
    }

    async fn work(&self) {
        let done = {
            let mut free_at = self.free_at.lock();
            *free_at = Instant::now().max(*free_at) + self.cost;
            *free_at
        };
        tokio::time::sleep_until(done).await;
        trace::sleep_until(Phase::Replicas, done + self.distance).await;
    }

    async fn call_with(&self, connection: u64, timeout: Duration, work: impl Future<Output = ()>) -> End {
        let (now, flow) = (Instant::now(), Flow::new("host", connection));
        let call = || async {
            let Ok(slot) = self.admission.enter(flow, now + timeout, false).await else {
                return End::Refused(now.elapsed());
            };
            if timeout_at(now + timeout, work).await.is_err() {
                return End::TimedOut;
            }
            slot.finish();
            End::Served(now.elapsed())
        };
        trace::traced(call).await.0
    }

    async fn call(self: Arc<Self>, connection: u64, timeout: Duration) -> End {
        self.call_with(connection, timeout, self.work()).await
    }
}

/// Begins `rate` calls each second, and returns the ends of those of the second half.
async fn offer<F>(rate: u32, seconds: u32, call: impl Fn(u64) -> F) -> Vec<End>
where
    F: Future<Output = End> + Send + 'static,
{
    let (begun, mut calls) = (Instant::now(), Vec::new());
    for number in 0..rate * seconds {
        let due = begun + SECOND * number / rate;
        if due > Instant::now() {
            tokio::time::sleep_until(due).await;
        }
        calls.push(tokio::spawn(call(number.into())));
    }
    let ends = join_all(calls).await.into_iter().map(|end| end.expect("no panic"));
    ends.skip((rate * seconds / 2) as usize).collect()
}

fn served(ends: &[End]) -> Vec<Duration> {
    ends.iter().filter_map(|end| if let End::Served(took) = end { Some(*took) } else { None }).collect()
}

#[tokio::test(start_paused = true)]
async fn a_flood_is_served_at_full_speed_and_the_rest_refused_at_once_while_a_light_client_loses_nothing() {
    for (rate, times, timeout) in [(300, 2, SECOND), (200, 4, 3 * SECOND), (100, 10, SECOND / 2), (50, 4, 2 * SECOND)] {
        let server = Server::new(rate, Duration::from_millis(2));
        let flood = offer(rate * times, 20, |number| Arc::clone(&server).call(number % 4, timeout));
        let (flood, light) = tokio::join!(flood, offer(2, 20, |_| Arc::clone(&server).call(9, SECOND)));
        let count = |is: fn(&End) -> bool| flood.iter().filter(|end| is(end)).count();
        let case = format!("{times} times {rate} within {timeout:?}");
        assert!(served(&flood).len() >= rate as usize * 9, "{case}: {} served", served(&flood).len());
        assert_eq!(count(|end| *end == End::TimedOut), 0, "{case}");
        let late = count(|end| matches!(end, End::Refused(after) if !after.is_zero()));
        assert!(late < flood.len() / 20, "{case}: {late} were refused only after a wait");
        assert_eq!(served(&light).into_iter().filter(|took| *took < SECOND / 2).count(), 20, "{case}: {light:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn several_proxies_do_not_take_each_others_load_for_a_slow_server() {
    let server = Server::new(100, Duration::from_millis(5));
    let proxy =
        |()| Arc::new(Server { admission: Lane::new(Class::Write), free_at: Arc::clone(&server.free_at), ..*server });
    let proxies = [(); 3].map(proxy);
    let ends = offer(400, 20, |number| Arc::clone(&proxies[number as usize % 3]).call(1, SECOND)).await;
    assert!(served(&ends).len() > 900 && !ends.contains(&End::TimedOut), "{} served", served(&ends).len());
}

#[tokio::test(start_paused = true)]
async fn a_store_that_slows_down_does_not_stop_the_queue_until_its_backlog_is_done() {
    let (lane, now) = (Lane::new(Class::Write), Instant::now());
    // Far more than the limit, as after a time at full speed.
    (0..999).for_each(|_| _ = lane.state.lock().limit.begin());
    lane.enter(Flow::new("light", 1), now + 60 * SECOND, false).await.expect("admitted");
    assert!(now.elapsed() <= 2 * TARGET);
}

#[tokio::test(start_paused = true)]
async fn quick_requests_beside_a_flood_of_slow_ones_do_not_let_it_in() {
    let server = Server::new(200, Duration::ZERO);
    let quick = |_| {
        let server = Arc::clone(&server);
        async move { server.call_with(9, SECOND, sleep(TICK)).await }
    };
    let (flood, _) = tokio::join!(offer(800, 20, |_| Arc::clone(&server).call(1, SECOND)), offer(20, 20, quick));
    assert!(served(&flood).len() >= 1_800 && !flood.contains(&End::TimedOut), "{} served", served(&flood).len());
}

#[tokio::test(start_paused = true)]
async fn bursts_and_closed_loops_that_can_be_served_in_time_are() {
    let server = Server::new(2_000, Duration::from_millis(2));
    let burst = (0..8_000).map(|_| tokio::spawn(Arc::clone(&server).call(1, 5 * SECOND)));
    let ends: Vec<_> = join_all(burst).await.into_iter().flatten().collect();
    assert_eq!(served(&ends).len(), 8_000);

    let client = async |server: Arc<Server>, number: u64| {
        for _ in 0..4 {
            let end = Arc::clone(&server).call(number % 7, 7 * SECOND).await;
            assert!(matches!(end, End::Served(_)), "{end:?}");
        }
    };
    let clients = (0..5_000).map(|number| tokio::spawn(client(Arc::clone(&server), number)));
    assert!(join_all(clients).await.iter().all(Result::is_ok));
}

#[tokio::test(start_paused = true)]
async fn two_seconds_at_half_speed_cost_no_request_that_can_wait_for_them() {
    let server = Server::new(1_000, Duration::from_millis(2));
    let hitch = async {
        sleep(11 * SECOND).await;
        for _ in 0..200 {
            *server.free_at.lock() += TICK / 2;
            sleep(TICK).await;
        }
    };
    let (ends, ()) = tokio::join!(offer(900, 20, |_| Arc::clone(&server).call(1, SECOND * 17 / 10)), hitch);
    assert_eq!(served(&ends).len(), ends.len());
}

#[tokio::test(start_paused = true)]
async fn a_slow_store_gets_enough_requests_to_fill_its_batches() {
    // Each write of the log takes 100 ms, however large it is, and 2 ms for each request.
    let (server, (sender, mut waiting)) = (Server::new(1, Duration::ZERO), tokio::sync::mpsc::unbounded_channel());
    tokio::spawn(async move {
        let mut batch: Vec<oneshot::Sender<()>> = Vec::new();
        while waiting.recv_many(&mut batch, usize::MAX).await > 0 {
            sleep(Duration::from_millis(100 + 2 * batch.len() as u64)).await;
            batch.drain(..).for_each(|done| _ = done.send(()));
        }
    });
    let call = |_| {
        let (server, sender) = (Arc::clone(&server), sender.clone());
        let work = async move {
            let (done, answer) = oneshot::channel();
            sender.send(done).expect("it runs");
            let _wait = trace::wait(Phase::LogSync);
            answer.await.expect("answered");
        };
        async move { server.call_with(1, 5 * SECOND, work).await }
    };
    let ends = offer(200, 40, call).await;
    assert_eq!(served(&ends).len(), ends.len());
}

#[tokio::test(start_paused = true)]
async fn requests_that_are_slow_for_no_load_are_not_limited() {
    let server = Server::new(100_000, SECOND);
    let ends = offer(300, 60, |_| Arc::clone(&server).call(1, 7 * SECOND)).await;
    assert_eq!(served(&ends).into_iter().filter(|took| *took < SECOND + TARGET).count(), ends.len());
}

#[tokio::test(start_paused = true)]
async fn requests_that_are_stuck_do_not_keep_others_out() {
    let server = Server::new(100_000, Duration::from_millis(2));
    let stuck = |connection| {
        let server = Arc::clone(&server);
        tokio::spawn(async move { server.call_with(connection, 60 * SECOND, std::future::pending()).await })
    };
    let _stuck: Vec<_> = (0..1_000).map(stuck).collect();
    sleep(TICK).await;
    assert!(matches!(Arc::clone(&server).call(0, 7 * SECOND).await, End::Served(took) if took < SECOND));

    let mixed = |number: u64| {
        let is_stuck = number.is_multiple_of(5);
        if is_stuck {
            drop(stuck(0))
        };
        Arc::clone(&server).call(0, SECOND)
    };
    let ends = offer(1_000, 4, mixed).await;
    assert_eq!(served(&ends).len(), ends.len());
}

#[tokio::test(start_paused = true)]
async fn a_request_that_leaves_at_its_turn_gives_its_slot_back() {
    let (lane, deadline) = (Lane::new(Class::Write), Instant::now() + SECOND);
    let (enter, queued) = (|| lane.try_enter(usize::MAX, deadline), || lane.state.lock().queue.len());
    let mut slots: Vec<_> = std::iter::from_fn(enter).collect();
    let queue = |connection, is_crowded| {
        let mut call = Box::pin(lane.enter(Flow::new("host", connection), deadline, is_crowded));
        futures::FutureExt::now_or_never(&mut call).is_none().then_some(call)
    };
    let waiting: Vec<_> = (0..9).map(|_| queue(1, false)).collect();
    assert!(queue(1, true).is_none() && queue(2, true).is_some(), "the last places are for those who have few");
    assert_eq!(queued(), 9);
    slots.pop();
    assert!(queued() == 8 && enter().is_none());
    drop(waiting);
    assert!(queued() == 0 && enter().is_some());
}

#[tokio::test(start_paused = true)]
async fn a_cold_lane_on_a_slow_disk_rejects_nothing() {
    let server = Server::new(100_000, Duration::from_millis(600));
    sleep(60 * SECOND).await;
    let burst = (0..3_000).map(|_| tokio::spawn(Arc::clone(&server).call(1, 5 * SECOND)));
    let ends: Vec<_> = join_all(burst).await.into_iter().flatten().collect();
    assert_eq!(served(&ends).len(), 3_000);
}

#[tokio::test(start_paused = true)]
async fn light_connections_pass_a_full_lane_within_bounds() {
    let (lane, deadline) = (Lane::new(Class::Write), Instant::now() + SECOND);
    let [heavy, light] =
        [usize::MAX, 1].map(|calls| std::iter::from_fn(|| lane.try_enter(calls, deadline)).collect::<Vec<_>>());
    assert_eq!((heavy.len(), light.len()), (BURST, BURST / 8));
}

#[tokio::test(start_paused = true)]
async fn a_flood_may_fill_the_free_slots_and_a_short_queue() {
    let (admission, flow, deadline) = (Admission::default(), Flow::new("host", 1), Instant::now() + SECOND);
    let [lane, _idle] = [1, 2].map(|store| admission.lane(StoreId(store), Class::Write));
    let mut slots: Vec<_> = std::iter::from_fn(|| lane.try_enter(usize::MAX, deadline)).collect();
    let mut queued = Box::pin(lane.enter(flow, deadline, false));
    assert!(futures::poll!(&mut queued).is_pending());
    assert_eq!([1, 2].map(|stretch| admission.room(flow, stretch, Class::Write)), [63, 127]);
    drop(queued);
    assert_eq!(admission.room(flow, 1, Class::Write), BURST);
    slots.truncate(BURST - 200);
    assert_eq!(admission.room(flow, 1, Class::Write), 264);
}

#[tokio::test(start_paused = true)]
async fn missed_short_deadlines_do_not_keep_out_a_light_client_that_has_time() {
    let lane = Lane::new(Class::Write);
    let missed = lane.try_enter(usize::MAX, Instant::now() + SECOND);
    sleep(SECOND).await;
    drop(missed);
    let fill =
        |seconds: u32| std::iter::from_fn(|| lane.try_enter(1, Instant::now() + seconds * SECOND)).collect::<Vec<_>>();
    assert_eq!([1, 7].map(fill).each_ref().map(Vec::len), [2, 5]);
}

#[tokio::test(start_paused = true)]
async fn a_growing_queue_at_the_store_withdraws_the_unused_slots_of_a_cold_lane() {
    let (lane, deadline) = (Lane::new(Class::Write), Instant::now() + 5 * SECOND);
    let fill = |calls| std::iter::from_fn(|| lane.try_enter(usize::MAX, deadline)).take(calls).collect::<Vec<_>>();
    let mut slots = fill(40);
    sleep(TARGET).await;
    let _later = fill(40);
    sleep(TARGET).await;
    slots.remove(0).finish();
    assert_eq!(fill(BURST).len(), 1);
}

/// Fills a limit with a flood for a minute, and returns its highest value in the second half. `round_trip` gets the time and the calls in progress.
fn highest_limit(round_trip: impl Fn(Duration, u32) -> Duration) -> usize {
    let (begun, mut elapsed, mut calls, mut highest) = (Instant::now(), Duration::ZERO, 1, 0);
    let mut limit = Limit::new(BURST, begun);
    let mut running = std::collections::VecDeque::from([limit.begin()]);
    while elapsed < 60 * SECOND && calls < 1_000 {
        let latency = round_trip(elapsed, calls as u32);
        let call = Sample { is_served: true, latency, allowed: 5 * SECOND, requests: 1, ..Sample::default() };
        limit.end(running.pop_front().expect("a call"), Sample { network: latency, round_trip: latency, ..call });
        elapsed += latency / calls as u32;
        limit.advance(begun + elapsed, true);
        while limit.has_room() {
            running.push_back(limit.begin());
        }
        calls = running.len();
        highest = if elapsed < 30 * SECOND { calls } else { highest.max(calls) };
    }
    highest
}

#[test]
fn a_lasting_queue_at_the_store_is_not_taken_for_a_longer_path() {
    let highest = highest_limit(|_, calls| TICK * calls);
    assert!(highest < 2 * LIMIT_MIN, "{highest}");
}

#[test]
fn a_path_that_becomes_longer_under_load_is_learned() {
    for ticks in [5, 7, 8, 10, 30] {
        let highest = highest_limit(|time, calls| if time < SECOND { TICK * calls / 30 } else { TICK * ticks });
        assert!(highest >= 1_000, "{ticks}: {highest}");
    }
}

#[test]
fn one_late_call_on_a_slow_disk_leaves_room_for_a_burst() {
    let (now, waiting, latency) = (Instant::now(), 30 * TICK, 40 * TICK);
    let mut limit = Limit::new(BURST, now);
    let period = limit.begin();
    limit.end(period, Sample { is_served: true, latency, waiting, allowed: SECOND, ..Sample::default() });
    limit.advance(now + TARGET, false);
    assert_eq!(limit.calls_max, BURST);
}
