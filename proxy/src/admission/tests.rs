//! Clients and a server in paused time.

use futures::future::join_all;

use super::limit::CLOSED_AFTER_MAX;
use super::*;

const TICK: Duration = Duration::from_millis(10);
const SECOND: Duration = Duration::from_secs(1);

/// Works on one request after the other, also for callers that have left.
struct Server {
    admission: Arc<AdmissionLane>,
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

fn lane(class: CallClass, is_saturated: impl Fn() -> bool + Send + Sync + 'static) -> Arc<AdmissionLane> {
    AdmissionControl::new(move |_| Saturation { cpu: is_saturated(), ..Saturation::default() }).lane(StoreId(1), class)
}

/// A saturated lane that has just rejected a call, so its minimum limit is the lowest.
fn overloaded_lane() -> Arc<AdmissionLane> {
    let lane = lane(CallClass::Write, || true);
    lane.state.lock().limit.on_overload(Instant::now());
    lane
}

/// The lane of a server that is saturated while it has a backlog.
fn lane_of(free_at: &Arc<Mutex<Instant>>) -> Arc<AdmissionLane> {
    let free_at = Arc::clone(free_at);
    lane(CallClass::Write, move || *free_at.lock() > Instant::now() + 5 * TICK)
}

/// Takes up to 10,000 slots for a connection with so many `calls`.
fn fill(lane: &Arc<AdmissionLane>, calls: usize) -> Vec<AdmissionSlot> {
    std::iter::from_fn(|| lane.try_enter(calls, Instant::now() + SECOND)).take(10_000).collect()
}

impl Server {
    fn new(rate: u32, distance: Duration) -> Arc<Self> {
        let free_at = Arc::new(Mutex::new(Instant::now()));
        Arc::new(Self { admission: lane_of(&free_at), cost: SECOND / rate, distance, free_at })
    }

    /// Its calls take `latency`, however many there are, while other work saturates its CPU.
    fn busy(class: CallClass, latency: Duration) -> Arc<Self> {
        let server = Arc::into_inner(Self::new(100_000, latency)).expect("not shared");
        Arc::new(Self { admission: lane(class, || true), ..server })
    }

    async fn work(&self) {
        let done = {
            let mut free_at = self.free_at.lock();
            *free_at = Instant::now().max(*free_at) + self.cost;
            *free_at
        };
        tokio::time::sleep_until(done + self.distance).await;
    }

    async fn call_with(&self, connection: u64, timeout: Duration, work: impl Future<Output = ()>) -> End {
        let (now, flow) = (Instant::now(), FlowKey::new("host", connection));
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
        |()| Arc::new(Server { admission: lane_of(&server.free_at), free_at: Arc::clone(&server.free_at), ..*server });
    let proxies = [(); 3].map(proxy);
    let ends = offer(400, 20, |number| Arc::clone(&proxies[number as usize % 3]).call(1, SECOND)).await;
    assert!(served(&ends).len() > 900 && !ends.contains(&End::TimedOut), "{} served", served(&ends).len());
}

#[tokio::test(start_paused = true)]
async fn minimum_limits_of_several_proxies_do_not_move_a_flood_to_the_store() {
    for (rate, times) in [(200, 2), (100, 4), (100, 10)] {
        let server = Server::new(rate, Duration::from_millis(5));
        let proxy = |()| {
            Arc::new(Server { admission: lane_of(&server.free_at), free_at: Arc::clone(&server.free_at), ..*server })
        };
        let proxies = [(); 3].map(proxy);
        let flood = offer(rate * times, 8, |number| Arc::clone(&proxies[number as usize % 3]).call(1, 5 * SECOND));
        let (flood, light) = tokio::join!(flood, offer(6, 8, |_| Arc::clone(&proxies[0]).call(2, 5 * SECOND)));
        assert!(!flood.contains(&End::TimedOut), "{times} times {rate}");
        let quick = served(&light).into_iter().filter(|took| *took < SECOND).count();
        assert_eq!(quick, light.len(), "{times} times {rate}: {light:?}");
    }
}

/// Floods a store that serves `rate` calls a second with `times` as many, through three proxies. Each proxy reaches the store only after its
/// delay in milliseconds, and learns of the saturation with its first response. Returns the longest time that a light client has waited in
/// the second half.
async fn light_wait_beside_flood(rate: u32, times: u32, delays: [u64; 3], seconds: u32) -> Duration {
    let (server, begun) = (Server::new(rate, 2 * TICK), Instant::now());
    let proxies = delays.map(|delay| {
        let has_response = Arc::new(AtomicBool::new(false));
        let (knows, free_at) = (Arc::clone(&has_response), Arc::clone(&server.free_at));
        let is_saturated = move || knows.load(Ordering::Relaxed) && *free_at.lock() > Instant::now() + TICK;
        let (admission, free_at) = (lane(CallClass::Write, is_saturated), Arc::clone(&server.free_at));
        (Arc::new(Server { admission, free_at, ..*server }), begun + Duration::from_millis(delay), has_response)
    });
    let call = |proxy: usize, connection: u64| {
        let (proxy, connected, has_response) = proxies[proxy].clone();
        async move {
            let work = async {
                tokio::time::sleep_until(connected).await;
                proxy.work().await;
                has_response.store(true, Ordering::Relaxed);
            };
            proxy.call_with(connection, 5 * SECOND, work).await
        }
    };
    let flood = offer(rate * times, seconds, |number| call(number as usize % 3, 1));
    let (_, light) = tokio::join!(flood, offer(3, seconds, |_| call(0, 2)));
    assert_eq!(served(&light).len(), light.len(), "{times} times {rate}, delays {delays:?}: {light:?}");
    served(&light).into_iter().max().expect("the light client has sent calls")
}

#[tokio::test(start_paused = true)]
async fn flood_gets_no_higher_minimum_at_a_proxy_whose_calls_were_never_quick() {
    for delay in [40, 60, 80, 100, 120] {
        for (rate, times) in [(200, 2), (100, 4)] {
            let waited = light_wait_beside_flood(rate, times, [0, 0, delay], 8).await;
            assert!(waited < SECOND, "{times} times {rate}, delay {delay}: {waited:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn backlog_from_the_start_of_a_flood_drains_at_nearly_the_full_speed_of_the_store() {
    for delays in [[0, 40, 50], [0, 50, 60], [0, 0, 70]] {
        let waited = light_wait_beside_flood(100, 10, delays, 8).await;
        assert!(waited < SECOND, "delays {delays:?}: {waited:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn lasting_flood_does_not_take_the_queues_of_other_proxies_for_a_base_latency() {
    for delays in [[0, 10, 20], [0, 30, 30], [0, 20, 50]] {
        let waited = light_wait_beside_flood(100, 4, delays, 40).await;
        assert!(waited < SECOND, "delays {delays:?}: {waited:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn overloaded_proxies_do_not_outbid_each_other_for_a_slow_store() {
    let server = Server::new(100, TICK / 2);
    // No call is quick and no lane has a backlog, so each lane measures the calls of the others as its base latency.
    *server.free_at.lock() += SECOND / 2;
    let proxies = [(); 3].map(|()| {
        let proxy = Server { admission: overloaded_lane(), free_at: Arc::clone(&server.free_at), ..*server };
        Arc::new(proxy)
    });
    let flood = offer(400, 60, |number| Arc::clone(&proxies[number as usize % 3]).call(1, 5 * SECOND));
    let (_, light) = tokio::join!(flood, offer(2, 60, |_| Arc::clone(&proxies[0]).call(2, 5 * SECOND)));
    assert_eq!(served(&light).into_iter().filter(|took| *took < SECOND).count(), light.len(), "{light:?}");
}

#[tokio::test(start_paused = true)]
async fn load_is_served_when_a_neighbour_makes_the_store_respond_in_bursts() {
    for (rate, burst_ticks) in [(100, 30), (100, 40), (300, 20)] {
        let (server, begun, interval) = (Server::busy(CallClass::Write, TICK), Instant::now(), burst_ticks * TICK);
        let call = |_| {
            let work = async move {
                // After two calm seconds, a call ends with the third burst that follows it.
                let bursts = begun.elapsed().div_duration_f64(interval) as u32 + 3;
                let end = if begun.elapsed() < 2 * SECOND { Instant::now() + TICK } else { begun + bursts * interval };
                tokio::time::sleep_until(end).await;
            };
            let server = Arc::clone(&server);
            async move { server.call_with(1, 5 * SECOND, work).await }
        };
        let ends = offer(rate, 20, call).await;
        assert_eq!(served(&ends).len(), ends.len(), "{rate} calls a second, bursts every {interval:?}");
    }
}

/// The first calls that end show only a part of the throughput, which must not count as the capacity.
#[tokio::test(start_paused = true)]
async fn load_on_a_store_that_a_neighbour_has_slowed_is_no_backlog() {
    for (rate, shortest_ms, spread_ms) in [(100, 500, 1), (100, 250, 500), (300, 400, 800)] {
        let server = Server::busy(CallClass::Write, TICK);
        let call = |number: u64| {
            let (server, latency) = (Arc::clone(&server), shortest_ms + number * 7_919 % spread_ms);
            async move { server.call_with(1, 5 * SECOND, async { sleep(Duration::from_millis(latency)).await }).await }
        };
        let ends = offer(rate, 16, call).await;
        assert_eq!(served(&ends).len(), ends.len(), "{rate} calls a second of {shortest_ms} ms and more");
    }
}

#[tokio::test(start_paused = true)]
async fn a_store_that_slows_down_does_not_stop_the_queue_until_its_backlog_is_done() {
    // An overloaded lane has no slots beyond its limit, so the backlog has to expire first.
    for (lane, wait_max) in [(lane(CallClass::Write, || true), 2 * PERIOD), (overloaded_lane(), SECOND)] {
        let now = Instant::now();
        // Far more than the limit, as after a time at full speed.
        (0..999).for_each(|_| _ = lane.state.lock().limit.begin());
        lane.enter(FlowKey::new("light", 1), now + 60 * SECOND, false).await.expect("admitted");
        assert!(now.elapsed() <= wait_max);
    }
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
            let (done, response) = oneshot::channel();
            sender.send(done).expect("it runs");
            response.await.expect("answered");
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
    assert_eq!(served(&ends).into_iter().filter(|took| *took < SECOND + TICK).count(), ends.len());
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
    let (lane, deadline) = (overloaded_lane(), Instant::now() + SECOND);
    let (enter, queued) = (|| lane.try_enter(usize::MAX, deadline), || lane.state.lock().queue.len());
    let mut slots: Vec<_> = std::iter::from_fn(enter).collect();
    let queue = |connection, is_crowded| {
        let mut call = Box::pin(lane.enter(FlowKey::new("host", connection), deadline, is_crowded));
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
    let lane = overloaded_lane();
    let [heavy, light] = [usize::MAX, 1].map(|calls| fill(&lane, calls));
    assert_eq!((heavy.len(), light.len()), (LIMIT_MIN, LIMIT_MIN / 8));
}

#[tokio::test(start_paused = true)]
async fn a_flood_may_fill_the_free_slots_and_a_short_queue() {
    let admission = AdmissionControl::new(|_| Saturation { cpu: true, ..Saturation::default() });
    let (flow, deadline) = (FlowKey::new("host", 1), Instant::now() + SECOND);
    let [lane, _idle] = [1, 2].map(|store| admission.lane(StoreId(store), CallClass::Write));
    let mut slots = fill(&lane, usize::MAX);
    lane.state.lock().limit.on_overload(Instant::now());
    lane.state.lock().limit.calls_max = BURST;
    slots.extend(fill(&lane, usize::MAX));
    let mut queued = Box::pin(lane.enter(flow, deadline, false));
    assert!(futures::poll!(&mut queued).is_pending());
    assert_eq!([1, 2].map(|stretch| admission.room(flow, stretch, CallClass::Write)), [63, 127]);
    drop(queued);
    assert_eq!(admission.room(flow, 1, CallClass::Write), BURST);
    slots.truncate(BURST - 200);
    assert_eq!(admission.room(flow, 1, CallClass::Write), 264);
}

#[tokio::test(start_paused = true)]
async fn missed_short_deadlines_do_not_keep_out_a_light_client_that_has_time() {
    let lane = lane(CallClass::Write, || true);
    let missed = lane.try_enter(usize::MAX, Instant::now() + SECOND);
    sleep(SECOND).await;
    drop(missed);
    let fill =
        |seconds: u32| std::iter::from_fn(|| lane.try_enter(1, Instant::now() + seconds * SECOND)).collect::<Vec<_>>();
    assert_eq!([1, 7].map(fill).each_ref().map(Vec::len), [2, 5]);
}

#[tokio::test(start_paused = true)]
async fn latency_and_timeouts_never_close_a_lane() {
    for class in [CallClass::Write, CallClass::LargeWrite, CallClass::Get, CallClass::Scan] {
        let server = Arc::into_inner(Server::new(100, SECOND / 10)).expect("not shared");
        let server = Arc::new(Server { admission: lane(class, || false), ..server });
        let ends = offer(1_000, 4, |_| Arc::clone(&server).call(1, SECOND)).await;
        assert!(ends.iter().all(|end| *end == End::TimedOut), "{class:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn saturation_closes_only_the_lanes_that_need_the_resource() {
    let admission = AdmissionControl::new(|store| Saturation { writes: store == StoreId(1), ..Saturation::default() });
    let slots = |(store, class)| fill(&admission.lane(StoreId(store), class), usize::MAX).len();
    assert_eq!(
        [(1, CallClass::Write), (1, CallClass::Get), (2, CallClass::Write)].map(slots),
        [BURST / 5, 10_000, 10_000]
    );
    assert_eq!(admission.closed_lanes(), 1);
}

#[tokio::test(start_paused = true)]
async fn lane_closes_if_its_calls_wait_for_another_saturated_store() {
    let admission = AdmissionControl::new(|store| Saturation { cpu: store == StoreId(1), ..Saturation::default() });
    let lane = admission.lane(StoreId::INVALID, CallClass::Write);
    let call = || async {
        let _slot = lane.try_enter(1, Instant::now() + SECOND);
        sleep(TICK).await;
        assert_eq!(admission.closed_lanes(), 0);
        trace::with(|trace| trace.longest = Some((1, braid_proto::id::RegionId(1), StoreId(1))));
    };
    trace::traced(call).await;
    assert_eq!(admission.closed_lanes(), 1);
}

#[tokio::test(start_paused = true)]
async fn queue_is_released_when_the_saturation_ends() {
    let end = Instant::now() + 3 * SECOND;
    let lane = lane(CallClass::Write, move || Instant::now() < end);
    let slots = join_all((0..2_000).map(|_| lane.enter(FlowKey::new("host", 1), end + 9 * SECOND, false))).await;
    assert!(slots.iter().all(Result::is_ok));
    assert!((end..=end + CLOSED_AFTER_MAX + PERIOD).contains(&Instant::now()));
}

#[tokio::test(start_paused = true)]
async fn call_that_waits_for_a_lock_releases_its_slot_once() {
    let lane = lane(CallClass::Write, || true);
    let (waiter, trace) = trace::traced(|| async { lane.try_enter(1, Instant::now() + SECOND) }).await;
    let _others = fill(&lane, usize::MAX);
    (0..2).for_each(|_| trace.on_lock_wait.as_ref().expect("the lane is closed").wake_by_ref());
    let next = fill(&lane, usize::MAX);
    drop(waiter);
    assert_eq!((next.len(), fill(&lane, usize::MAX).len()), (1, 0));
}

#[tokio::test(start_paused = true)]
async fn light_load_on_a_distant_store_is_served_while_others_saturate_the_cpu() {
    let server = Server::busy(CallClass::Write, SECOND / 5);
    // It starts with the lowest minimum limit.
    server.admission.state.lock().limit.on_overload(Instant::now());
    let ends = offer(400, 20, |_| Arc::clone(&server).call(1, 5 * SECOND)).await;
    assert_eq!(served(&ends).len(), ends.len());
}

#[tokio::test(start_paused = true)]
async fn backlog_occupies_half_of_a_closed_lane_until_it_is_served() {
    let lane = overloaded_lane();
    let backlog = fill(&lane, usize::MAX);
    for free in [0, LIMIT_MIN / 2, LIMIT_MIN / 2] {
        sleep(SECOND).await;
        assert_eq!(fill(&lane, usize::MAX).len(), free);
    }
    backlog.into_iter().for_each(AdmissionSlot::finish);
    assert_eq!(fill(&lane, usize::MAX).len(), LIMIT_MIN);
}

#[tokio::test(start_paused = true)]
async fn burst_is_not_queued_while_others_saturate_the_cpu() {
    let server = Server::busy(CallClass::Write, 3 * SECOND);
    let burst = (0..BURST).map(|_| tokio::spawn(Arc::clone(&server).call(1, 7 * SECOND)));
    let ends: Vec<_> = join_all(burst).await.into_iter().flatten().collect();
    assert_eq!(served(&ends).into_iter().filter(|took| *took < 3 * SECOND + PERIOD).count(), BURST);
}

#[tokio::test(start_paused = true)]
async fn new_connections_bypass_a_full_lane_and_take_no_slots_until_calls_time_out() {
    let (lane, deadline) = (lane(CallClass::Write, || true), Instant::now() + SECOND);
    let mut slots = fill(&lane, usize::MAX);
    let storm: Vec<_> = (0..2_000).map(|_| lane.try_bypass(deadline).expect("admitted")).collect();
    slots.pop();
    assert_eq!(fill(&lane, usize::MAX).len(), 1);
    sleep(SECOND).await;
    drop(storm);
    sleep(SECOND).await;
    drop(slots);
    assert!(lane.try_bypass(deadline + 9 * SECOND).is_none());
}

#[tokio::test(start_paused = true)]
async fn one_client_whose_deadline_is_too_short_does_not_lower_the_minimum_limit() {
    let server = Server::busy(CallClass::Write, Duration::from_millis(640));
    let impatient = offer(1, 20, |_| Arc::clone(&server).call(2, SECOND / 10));
    let (ends, _) = tokio::join!(offer(100, 20, |_| Arc::clone(&server).call(1, 5 * SECOND)), impatient);
    assert_eq!(served(&ends).into_iter().filter(|took| *took < SECOND * 2 / 3).count(), ends.len());
}

#[tokio::test(start_paused = true)]
async fn closed_loop_waits_at_the_proxy_where_a_light_client_passes_it() {
    let server = Server::new(1_000, Duration::from_millis(2));
    let worker = async |server: Arc<Server>, number: u64| {
        for _ in 0..6 {
            Arc::clone(&server).call(number % 100, 7 * SECOND).await;
        }
    };
    let _workers: Vec<_> = (0..2_000).map(|number| tokio::spawn(worker(Arc::clone(&server), number))).collect();
    sleep(SECOND).await;
    let light = offer(2, 9, |_| Arc::clone(&server).call(999, 7 * SECOND)).await;
    assert_eq!(served(&light).into_iter().filter(|took| *took < SECOND / 3).count(), light.len(), "{light:?}");
}

#[tokio::test(start_paused = true)]
async fn minimum_limit_falls_with_a_timeout_and_returns_after_the_overload() {
    let lane = lane(CallClass::Write, || true);
    let missed = lane.try_enter(usize::MAX, Instant::now() + SECOND);
    sleep(SECOND).await;
    drop(missed);
    assert_eq!(fill(&lane, usize::MAX).len(), 2);
    sleep(OVERLOAD_MEMORY).await;
    assert_eq!(fill(&lane, usize::MAX).len(), BURST / 5);
}

#[tokio::test(start_paused = true)]
async fn limit_that_lowers_throughput_without_ending_the_saturation_is_undone() {
    for class in [CallClass::Write, CallClass::LargeWrite, CallClass::Get, CallClass::Scan] {
        let server = Server::busy(class, Duration::from_millis(640));
        server.admission.state.lock().limit.on_overload(Instant::now());
        let ends = offer(100, 30, |_| Arc::clone(&server).call(1, 5 * SECOND)).await;
        assert_eq!(served(&ends).len(), ends.len(), "{class:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn limit_recovers_after_quick_calls_have_become_slow() {
    let (server, begun) = (Server::busy(CallClass::Write, Duration::ZERO), Instant::now());
    let call = |_| {
        let (server, latency) = (Arc::clone(&server), if begun.elapsed() < 2 * SECOND { TICK } else { 64 * TICK });
        async move { server.call_with(1, 5 * SECOND, async { sleep(latency).await }).await }
    };
    let ends = offer(100, 40, call).await;
    assert_eq!(served(&ends).len(), ends.len());
}

#[tokio::test(start_paused = true)]
async fn small_ranges_are_served_beside_lists() {
    let server = Server::busy(CallClass::Scan, SECOND / 10);
    let lister = async |server: Arc<Server>, number: u32| {
        for _ in 0..20 {
            server.call_with(1, 60 * SECOND, sleep(SECOND + number * TICK)).await;
        }
    };
    let _lists: Vec<_> = (0..32).map(|number| tokio::spawn(lister(Arc::clone(&server), number))).collect();
    let ends = offer(50, 20, |_| Arc::clone(&server).call(2, 5 * SECOND)).await;
    assert_eq!(served(&ends).len(), ends.len());
}
