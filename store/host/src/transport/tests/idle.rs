//! Connections open on demand and close when idle, on a controlled clock and over pipes.

use std::cell::Cell;
use std::io;
use std::net::SocketAddr;
use std::rc::Rc;

use braid_world::world::{self, ByteStream, SimulatedEnv};
use futures::future::BoxFuture;
use futures::stream::{self, StreamExt as _};
use tokio::io::{copy_bidirectional, duplex};
use tokio::runtime::Handle;
use tokio::task::yield_now;
use tokio::time::{Instant, sleep};

use super::super::client::IDLE_MAX;
use super::*;

const SECOND: Duration = Duration::from_secs(1);

/// Every address leads to the process of store 2.
struct Net {
    begun: Instant,
    hosts: LocalRegistry,
    is_up: Cell<bool>,
    dials: Cell<u32>,
    /// Each connection holds a clone.
    connections: Arc<()>,
}

impl SimulatedEnv for Net {
    fn clock(&self) -> u64 {
        self.begun.elapsed().as_nanos() as u64
    }

    fn random_u64(&self) -> u64 {
        7
    }

    fn dial(&self, _: SocketAddr) -> BoxFuture<'static, io::Result<Box<dyn ByteStream>>> {
        self.dials.set(self.dials.get() + 1);
        if !self.is_up.get() {
            return Box::pin(async { Err(io::ErrorKind::ConnectionRefused.into()) });
        }
        let ((ours, mut near), (mut far, theirs)) = (duplex(1 << 16), duplex(1 << 16));
        let connection = Arc::clone(&self.connections);
        tokio::spawn(async move {
            _ = copy_bidirectional(&mut near, &mut far).await;
            drop(connection);
        });
        let service = RaftService::new(CLUSTER, self.hosts.clone()).into_server();
        let incoming = stream::iter([Ok::<_, io::Error>(theirs)]).chain(stream::pending());
        tokio::spawn(Server::builder().add_service(service).serve_with_incoming(incoming));
        Box::pin(async { Ok(Box::new(ours) as Box<dyn ByteStream>) })
    }
}

fn begin() -> (Rc<Net>, GrpcTransport, Received) {
    let (hosts, received) = (LocalRegistry::default(), Received::new());
    hosts.register(Domain::Store, 2, received.mirror.clone());
    let (begun, is_up) = (Instant::now(), Cell::new(true));
    let net = Rc::new(Net { begun, hosts, is_up, dials: Cell::default(), connections: Arc::default() });
    world::simulate(Some(net.clone()));
    (net, transport(&book(2, "127.0.0.1:2")), received)
}

#[tokio::test(start_paused = true)]
async fn one_connection_is_opened_and_closed_when_idle() {
    let (net, transport, mut received) = begin();
    for dials in 1..=2 {
        for number in 0..3 {
            assert!(transport.send(frame(2, number)));
            assert_eq!(received.frame().await.messages[0].region_id, number);
            sleep(IDLE_MAX - SECOND).await;
        }
        assert_eq!((net.dials.get(), Arc::strong_count(&net.connections) - 1), (dials, 1));
        sleep(2 * SECOND).await;
        assert_eq!(Arc::strong_count(&net.connections) - 1, 0);
    }
}

#[tokio::test(start_paused = true)]
async fn frame_that_races_with_idle_close_arrives() {
    let (net, transport, mut received) = begin();
    let tick = Duration::from_millis(1);
    for pause in [IDLE_MAX - tick, IDLE_MAX, IDLE_MAX + tick] {
        for yields in 0..3 {
            sleep(pause).await;
            for _ in 0..yields {
                yield_now().await;
            }
            assert!(transport.send(frame(2, yields)));
            assert_eq!(received.frame().await.messages[0].region_id, yields, "after {pause:?}");
        }
    }
    assert!((4..=7).contains(&net.dials.get()), "the close was not between them: {} dials", net.dials.get());
}

#[tokio::test(start_paused = true)]
async fn removed_host_leaves_no_task() {
    let (net, transport, _received) = begin();
    net.is_up.set(false);
    transport.send(frame(2, 0));
    sleep(SECOND).await;
    assert_eq!(transport.unreachable(Domain::Store, 1), [2]);
    sleep(IDLE_MAX).await;
    assert!(transport.unreachable(Domain::Store, 1).is_empty());
    assert_eq!(Handle::current().metrics().num_alive_tasks(), 0);
}
