//! Tests with processes at the end of pipes, behind a name server that can be slow, dead or wrong.

use std::cell::{Cell, RefCell};
use std::convert::Infallible;
use std::net::IpAddr;
use std::rc::Rc;

use braid_world::world::{self, ByteStream, SimulatedEnv};
use futures::future::{BoxFuture, pending, ready};
use futures::stream::{self, StreamExt as _};
use tokio::io::{copy_bidirectional, duplex};
use tokio::time::Instant;
use tonic::body::Body;
use tonic::codegen::http::Request;
use tonic::transport::Server;
use tonic::{Code, Status};
use tower::ServiceExt as _;

use super::*;
use crate::generation::{Generation, GenerationTracker};
use braid_proto::id::{ClusterId, StoreId};

const CLUSTER: ClusterId = ClusterId(7);
const SECOND: Duration = Duration::from_secs(1);
/// How far the clock of the stores is ahead, in nanoseconds.
const AHEAD: u64 = 3_600_000_000_000;

thread_local! {
    /// Set while a store reads its clock.
    static AT_STORE: Cell<bool> = const { Cell::new(false) };
}

/// Store N runs at 10.0.0.N, and follows generation N.
struct Net {
    begun: Instant,
    /// What every name stands for, and how long a look-up takes; `None`: it fails.
    dns: Cell<(Option<u8>, Duration)>,
    look_ups: Cell<u32>,
    dialled: RefCell<Vec<u8>>,
    /// The store whose traffic is held up; 0: none.
    cut: watch::Sender<u8>,
}

impl Net {
    fn begin() -> Rc<Self> {
        let net = Rc::new(Self {
            begun: Instant::now(),
            dns: Cell::new((Some(1), Duration::ZERO)),
            look_ups: Cell::default(),
            dialled: RefCell::default(),
            cut: watch::Sender::new(0),
        });
        world::simulate(Some(net.clone()));
        net
    }
}

impl SimulatedEnv for Net {
    fn clock(&self) -> u64 {
        self.begun.elapsed().as_nanos() as u64 + if AT_STORE.get() { AHEAD } else { 0 }
    }

    fn random_u64(&self) -> u64 {
        7
    }

    fn look_up(&self, _: &str) -> BoxFuture<'static, io::Result<Vec<IpAddr>>> {
        self.look_ups.set(self.look_ups.get() + 1);
        let (store, takes) = self.dns.get();
        Box::pin(async move {
            sleep(takes).await;
            Ok(vec![[10, 0, 0, store.ok_or_else(|| io::Error::other("no name server"))?].into()])
        })
    }

    fn dial(&self, to: SocketAddr) -> BoxFuture<'static, io::Result<Box<dyn ByteStream>>> {
        let IpAddr::V4(ip) = to.ip() else { panic!("{to}") };
        let (store, mut cut) = (ip.octets()[3], self.cut.subscribe());
        self.dialled.borrow_mut().push(store);
        let ((ours, mut near), (mut far, theirs)) = (duplex(1 << 16), duplex(1 << 16));
        tokio::spawn(async move {
            let mut copying = std::pin::pin!(copy_bidirectional(&mut near, &mut far));
            while cut.wait_for(|cut| *cut != store).await.is_ok() {
                tokio::select! {
                    biased;
                    _ = cut.changed() => {}
                    _ = &mut copying => return,
                }
            }
        });
        let generations = GenerationTracker::default();
        generations.observe(Generation(store.into()));
        let answer = service_fn(move |call: Request<Body>| {
            AT_STORE.set(true);
            let refusal = precheck::rejection(&call, CLUSTER, |_, id| id == u64::from(store));
            let refusal = refusal.or_else(|| generations.rejection(Generation::stated(call.headers())?));
            let answer = refusal.unwrap_or_else(|| precheck::stamped(Status::ok("").into_http::<Body>()));
            AT_STORE.set(false);
            ready(Ok::<_, Infallible>(answer))
        });
        let incoming = stream::iter([Ok::<_, io::Error>(theirs)]).chain(stream::once(pending()));
        tokio::spawn(Server::builder().serve_with_incoming(answer, incoming));
        Box::pin(ready(Ok(Box::new(ours) as Box<dyn ByteStream>)))
    }
}

/// The code of the answer; `None`: the connection has failed.
async fn call(link: PeerChannel) -> Option<Code> {
    let request = Request::post("/a/b").header("content-type", "application/grpc").body(Body::empty()).unwrap();
    let response = timeout(60 * SECOND, link.oneshot(request)).await.expect("the call ends").ok()?;
    Some(Status::from_header_map(response.headers()).expect("a status").code())
}

fn store(peer: &PoolPeer, id: u64) -> PeerChannel {
    peer.link().to(Callee::Store(CLUSTER, StoreId(id)))
}

#[tokio::test(start_paused = true)]
async fn unresponsive_peer_is_found_at_new_address() {
    let (net, peer) = (Net::begin(), PoolPeer::at("db:1"));
    assert_eq!(call(peer.link()).await, Some(Code::Ok));
    net.cut.send_replace(1);
    net.dns.set((Some(2), Duration::ZERO));
    assert!(!peer.responds_within(SECOND).await);
    assert_eq!(peer.state(), PeerHealth::Unresponsive);
    assert_eq!(call(peer.link()).await, None);
    timeout(2 * PROBE_EVERY, peer.wait_for_state(PeerHealth::Responsive))
        .await
        .expect("it is connected again without a call");
    assert_eq!(*net.dialled.borrow(), [1, 2]);
}

#[tokio::test(start_paused = true)]
async fn connection_to_wrong_peer_is_replaced() {
    let (net, peer) = (Net::begin(), PoolPeer::at("db:1"));
    assert_eq!(call(store(&peer, 2)).await, Some(Code::FailedPrecondition));
    net.dns.set((Some(2), Duration::ZERO));
    assert_eq!([call(store(&peer, 2)).await, call(store(&peer, 2)).await], [Some(Code::Ok); 2]);
    assert_eq!(*net.dialled.borrow(), [1, 2]);
    let of_another_cluster = peer.link().to(Callee::Store(ClusterId(8), StoreId(2)));
    assert_eq!(call(of_another_cluster).await, Some(Code::FailedPrecondition));
}

#[tokio::test(start_paused = true)]
async fn dns_lookup_is_shared_and_cached_through_outage() {
    let (net, peer) = (Net::begin(), PoolPeer::at("db:1"));
    net.dns.set((Some(1), 3 * SECOND));
    let mut attempts = 1;
    while peer.connect().await.is_err() {
        attempts += 1;
        assert!(attempts < 10, "the late answer is lost");
    }
    assert_eq!((attempts, net.look_ups.get()), (4, 1));
    for takes in [Duration::ZERO, 60 * SECOND, 60 * SECOND] {
        net.dns.set((None, takes));
        assert_eq!(call(peer.connect().await.expect("the last answer is dialled")).await, Some(Code::Ok));
    }
    assert_eq!(net.look_ups.get(), 3);
}

#[tokio::test(start_paused = true)]
async fn the_own_address_is_not_looked_up() {
    let net = Net::begin();
    let _own = PoolPeer::own("db:1", vec![([10, 0, 0, 3], 2).into()]);
    assert_eq!(call(store(&PoolPeer::at("db:1"), 3)).await, Some(Code::Ok));
    assert_eq!(net.look_ups.get(), 0);
}

#[tokio::test(start_paused = true)]
async fn call_arriving_after_deadline_is_rejected() {
    let (net, peer) = (Net::begin(), PoolPeer::at("db:1"));
    assert_eq!(call(peer.link()).await, Some(Code::Ok));
    // The first is held up for long, which must not make the second look younger.
    for (limit, code) in [(3 * SECOND, Code::Ok), (SECOND, Code::Unavailable)] {
        net.cut.send_replace(1);
        let mends = async {
            sleep(2 * SECOND).await;
            net.cut.send_replace(0);
        };
        assert_eq!(tokio::join!(call(peer.link().until(Instant::now() + limit)), mends).0, Some(code));
    }
}

#[tokio::test(start_paused = true)]
async fn a_peer_that_answers_anybody_is_not_silent() {
    let (_net, peer) = (Net::begin(), PoolPeer::at("db:1"));
    let busy = async {
        for _ in 0..100 {
            sleep(SILENT_AFTER - POLL_INTERVAL / 2).await;
            peer.record_response();
        }
    };
    tokio::select! {
        biased;
        () = peer.until_unresponsive() => panic!("it is only busy"),
        () = busy => {}
    }
    timeout(SILENT_AFTER + POLL_INTERVAL, peer.until_unresponsive()).await.expect("now it is silent");
}

#[tokio::test(start_paused = true)]
async fn a_peer_that_nobody_needs_is_forgotten() {
    let (net, peer) = (Net::begin(), PoolPeer::at("db:1"));
    let known = Arc::downgrade(&peer.0);
    drop(peer);
    sleep(PROBE_EVERY * (UNUSED_MAX + 2)).await;
    assert_eq!((known.strong_count(), net.dialled.borrow().len()), (0, 0));
}

#[tokio::test(start_paused = true)]
async fn held_name_needs_no_connection_and_outlasts_dns_outage() {
    let (net, name) = (Net::begin(), PeerName::of("db:1"));
    for _ in 0..2 {
        name.prefetch();
        sleep(SECOND).await;
    }
    assert_eq!((net.look_ups.get(), net.dialled.borrow().len()), (1, 0));
    net.dns.set((None, Duration::ZERO));
    let _stream = name.connect().await.expect("the last answer is dialled");
    sleep(PROBE_EVERY * (UNUSED_MAX + 2)).await;
    assert_eq!(*net.dialled.borrow(), [1], "a stream alone leads to no probes");
    assert_eq!(call(PoolPeer::at("db:1").link()).await, Some(Code::Ok));
}

#[test]
fn pauses_grow_until_a_connection_has_stood_for_a_while() {
    let mut pause = ReconnectBackoff::default();
    let short = Duration::from_millis(1);
    let pauses: Vec<u128> = (0..7).map(|_| pause.after(short).as_millis()).collect();
    assert_eq!(pauses, [50, 100, 200, 400, 800, 1_000, 1_000]);
    assert_eq!(pause.after(2 * SECOND), BACKOFF.pause());
    assert_eq!(pause.after(short), BACKOFF.pause() * 2);
}

#[tokio::test(start_paused = true)]
async fn g3_rejection_by_removed_store_keeps_generation() {
    let (_net, generations) = (Net::begin(), GenerationTracker::default());
    let links = ["10.0.0.5:1", "10.0.0.9:1"].map(|address| generations.sign(PoolPeer::at(address).link()));
    generations.set_removed(vec!["10.0.0.9:1".to_owned()]);
    for link in links {
        let request = Request::post("/a/b").header("content-type", "application/grpc").body(Body::empty()).unwrap();
        let refusal = link.oneshot(request).await.expect("a response");
        assert!(Generation::stated(refusal.headers()).is_some());
        assert_eq!(generations.newest(), Generation(5));
    }
}

#[test]
fn linear_pauses_grow_to_the_same_limit() {
    let mut pause = ReconnectBackoff::default();
    let pauses: Vec<u128> = (0..600).map(|_| pause.linear_after(Duration::ZERO).as_millis()).collect();
    assert_eq!([pauses[0], pauses[9], pauses[599]], [2, 20, 1_000]);
    assert_eq!(pause.linear_after(2 * SECOND), PAUSE_STEP);
}

#[tokio::test(start_paused = true)]
async fn a_restarted_process_is_reachable_before_its_store_is_open() {
    let (net, peer) = (Net::begin(), PoolPeer::at("db:1"));
    assert_eq!(call(store(&peer, 1)).await, Some(Code::Ok));
    // The process that answers from now on does not run store 1.
    net.dns.set((Some(2), Duration::ZERO));
    peer.reconnect();
    assert!(peer.responds_within(POLL_INTERVAL).await);
    assert_eq!(peer.state(), PeerHealth::Responsive);
}
