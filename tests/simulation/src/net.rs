//! The network between simulated computers, in the form that tonic needs. Bytes arrive late but in order, one direction can be cut for a
//! while, and the connections of a killed computer are closed.
//!
//! ```text
//!   SimConnection ──bytes──► HalfConnection ──sent, not there yet──► arrived ──► SimConnection of the other computer
//!                                 ▲ [`arrive`], when the simulation has come to that moment
//! ```
//!
//! Traffic that a cut holds up arrives when the cut ends, because TCP resends it; some connections do not live that long. A link can also
//! be slow for half of its connections, or lose all of them at once, with everything in transit.
//!
//! A kernel forgets a connection without a word if its machine vanishes, or if its [`SocketBehaviour`] gives up bytes that are held up. The
//! other end learns of that only when it sends something, and some machine has that address.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::future::poll_fn;
use std::io;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use braid_judges::Random;
use bytes::{Buf, BytesMut};
use futures::Stream;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tonic::transport::server::Connected;

use crate::addresses;
use crate::computers::{self, CLIENTS};

/// Number of a computer.
pub type ComputerId = u64;

/// From one computer to another, or only the traffic of the connections to one port of either.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct NetPath {
    pub from: ComputerId,
    /// The receiver.
    pub to: ComputerId,
    /// The port that the connections were made to; `None`: all traffic.
    pub port: Option<u16>,
}

impl NetPath {
    /// All traffic from one computer to another.
    pub fn between(from: ComputerId, to: ComputerId) -> Self {
        Self { from, to, port: None }
    }

    /// Both directions between `one` and each of `others`.
    pub fn around(
        one: ComputerId,
        others: impl Iterator<Item = ComputerId>,
        port: Option<u16>,
    ) -> impl Iterator<Item = Self> {
        others.flat_map(move |other| [(one, other), (other, one)].map(|(from, to)| Self { from, to, port }))
    }
}

/// Traffic that is always slower than the rest: what one server receives on connections to one port, at either end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DelayedTraffic {
    /// The receiver.
    pub to: ComputerId,
    /// The sender; `None`: all others.
    pub from: Option<ComputerId>,
    pub port: u16,
    /// How many milliseconds later.
    pub by: u64,
}

impl DelayedTraffic {
    fn delays(&self, wire: &HalfConnection) -> bool {
        let (from, to) = wire.way;
        to == self.to && from != to && wire.port == self.port && self.from.is_none_or(|late| late == from)
    }
}

/// What the kernel of the computer that has dialled does with bytes that it cannot deliver.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SocketBehaviour {
    /// It drops them when the socket is closed: `SO_LINGER` is 0.
    pub discards: bool,
    /// It drops them, and the connection, after `UNDELIVERED_MAX`: `TCP_USER_TIMEOUT`.
    pub times_out: bool,
}

impl SocketBehaviour {
    /// Without options, it keeps sending them, also after the socket is closed.
    pub const PLAIN: Self = Self { discards: false, times_out: false };
}

/// See [`SocketBehaviour::times_out`]. In milliseconds.
const UNDELIVERED_MAX: u64 = 4_000;
/// The time at which something arrives that is lost.
const NEVER: u64 = u64::MAX;
/// The most bytes that are sent but not read yet. Beyond that, the writer waits.
const WINDOW: usize = 1 << 18;

thread_local! {
    static NET: RefCell<SimNetwork> = RefCell::new(SimNetwork::new(0, 0, 1));
}

/// Everything in transit between the computers of this thread.
struct SimNetwork {
    /// Milliseconds since the simulation began.
    now: u64,
    /// Arrival times are multiples of this many milliseconds.
    step: u64,
    /// The highest latency, in milliseconds.
    latency: u64,
    random: Random,
    /// By arrival time, and then by the order of sending.
    coming: BTreeMap<(u64, u64), NetEvent>,
    sent: u64,
    /// Ways that are cut, and what they hold up.
    cuts: BTreeMap<NetPath, Vec<NetEvent>>,
    /// When the kernel looks whether these wires have delivered what was held up, in order.
    timeouts: VecDeque<(u64, Arc<HalfConnection>)>,
    /// Additional milliseconds for every second connection between two computers.
    slow: BTreeMap<(ComputerId, ComputerId), u64>,
    late: Option<DelayedTraffic>,
    /// The least time that traffic between two servers takes, in milliseconds.
    distance: u64,
    /// By receiver and connection: when TCP retransmits what a paused computer has missed. Nothing arrives before that.
    retransmissions: BTreeMap<(ComputerId, u64), u64>,
    listeners: BTreeMap<(ComputerId, u16), Arc<Mutex<AcceptQueue>>>,
    /// Ports that refuse new connections from other computers.
    refusing: BTreeSet<(ComputerId, u16)>,
    /// Both ends of each connection, by its number.
    ends: BTreeMap<u64, [ConnectionEnd; 2]>,
    connections: u64,
    /// Computers whose process has ended, though some of its tasks do not know yet.
    silent: BTreeSet<ComputerId>,
}

enum NetEvent {
    /// Bytes, or the end.
    Bytes(Arc<HalfConnection>),
    /// A request for a connection.
    Knock(u16, SimConnection),
}

impl NetEvent {
    fn wire(&self) -> &Arc<HalfConnection> {
        match self {
            Self::Bytes(wire) => wire,
            Self::Knock(_, theirs) => &theirs.end.from,
        }
    }

    fn to(&self) -> ComputerId {
        self.wire().way.1
    }
}

/// One direction of a connection.
struct HalfConnection {
    way: (ComputerId, ComputerId),
    /// The port that the connection was made to.
    port: u16,
    /// The number of the connection.
    connection: u64,
    /// The writer's socket.
    socket: SocketBehaviour,
    state: Mutex<HalfConnectionState>,
}

#[derive(Default)]
struct HalfConnectionState {
    /// Sent and not read; the first `there` have arrived.
    bytes: BytesMut,
    there: usize,
    /// When the others arrive, and how many.
    coming: VecDeque<(u64, usize)>,
    /// Something has arrived.
    open: bool,
    /// The writer has hung up, and when that arrives.
    hung_up: Option<u64>,
    /// That has arrived.
    ended: bool,
    /// The reader has hung up and more bytes have arrived since, which the writer notices.
    unheard: bool,
    refused: bool,
    /// Since when some bytes have not been delivered.
    held_since: Option<u64>,
    /// The reader's kernel has forgotten the connection. It had this address.
    forgotten_at: Option<IpAddr>,
    reader: Option<Waker>,
    writer: Option<Waker>,
}

impl SimNetwork {
    fn new(seed: u64, latency: u64, step: u64) -> Self {
        Self {
            now: 0,
            step,
            latency,
            random: Random::new(seed, 9_000),
            coming: BTreeMap::new(),
            sent: 0,
            cuts: BTreeMap::new(),
            timeouts: VecDeque::new(),
            slow: BTreeMap::new(),
            late: None,
            distance: 0,
            retransmissions: BTreeMap::new(),
            listeners: BTreeMap::new(),
            refusing: BTreeSet::new(),
            ends: BTreeMap::new(),
            connections: 0,
            silent: BTreeSet::new(),
        }
    }

    /// When something arrives that is sent now.
    fn arrival(&mut self, wire: &HalfConnection) -> u64 {
        // Most latencies are short, a few are long.
        let spread = self.latency + 1;
        let way = 1 + self.random.below(spread) * self.random.below(spread) / spread;
        let slow = self.slow.get(&wire.way).filter(|_| wire.connection.is_multiple_of(2)).copied().unwrap_or_default();
        let late = self.late.filter(|late| late.delays(wire)).map_or(0, |late| late.by);
        let (from, to) = wire.way;
        let distance = if from == to || from == CLIENTS || to == CLIENTS { 0 } else { self.distance };
        (self.now + way + slow + late + distance).next_multiple_of(self.step)
    }

    /// What holds up the traffic of `wire`, if something does.
    fn held_up(&mut self, wire: &HalfConnection) -> Option<&mut Vec<NetEvent>> {
        let (from, to) = wire.way;
        let ways = [None, Some(wire.port)].map(|port| NetPath { from, to, port });
        let cut = ways.into_iter().find(|way| self.cuts.contains_key(way))?;
        self.cuts.get_mut(&cut)
    }

    /// The end that writes to `wire`, unless both have hung up.
    fn writer(&self, wire: &Arc<HalfConnection>) -> Option<ConnectionEnd> {
        self.ends.get(&wire.connection)?.iter().find(|end| Arc::ptr_eq(&end.to, wire)).cloned()
    }

    /// Notes that `wire` has failed to deliver something. Returns whether its writer has already given that up.
    fn fails(&mut self, wire: &Arc<HalfConnection>) -> bool {
        let mut state = wire.state.lock();
        if state.held_since.is_none() && wire.socket.times_out {
            self.timeouts.push_back((self.now + UNDELIVERED_MAX, Arc::clone(wire)));
        }
        state.held_since.get_or_insert(self.now);
        wire.socket.discards && state.hung_up.is_some()
    }

    fn send(&mut self, at: u64, what: NetEvent) {
        self.sent += 1;
        self.coming.insert((at, self.sent), what);
    }

    fn connect(&mut self, from: ComputerId, to: ComputerId, port: u16, socket: SocketBehaviour) -> SimConnection {
        self.connections += 1;
        let number = self.connections;
        let wire =
            |way, socket| Arc::new(HalfConnection { way, port, connection: number, socket, state: Mutex::default() });
        let (there, back) = (wire((from, to), socket), wire((to, from), SocketBehaviour::PLAIN));
        let at = self.arrival(&there);
        let own = ConnectionEnd { from: Arc::clone(&back), to: Arc::clone(&there) };
        let theirs = ConnectionEnd { from: there, to: back };
        self.ends.insert(number, [own.clone(), theirs.clone()]);
        self.send(at, NetEvent::Knock(port, SimConnection { number, end: theirs }));
        SimConnection { number, end: own }
    }
}

/// Starts a network in this thread, whose random choices follow from `seed`. Traffic takes at most `latency` milliseconds, and arrives at
/// multiples of `step`.
pub fn begin(seed: u64, latency: u64, step: u64) {
    NET.set(SimNetwork::new(seed, latency, step));
}

/// Forgets all that is still on its way between computers that are gone.
pub fn end() {
    drop(NET.replace(SimNetwork::new(0, 0, 1)));
}

/// When the next thing arrives at a computer that is `awake`, in milliseconds.
pub fn next_arrival(awake: impl Fn(ComputerId) -> bool) -> Option<u64> {
    NET.with_borrow(|net| net.coming.iter().find(|(_, what)| awake(what.to())).map(|((at, _), _)| *at))
}

/// Sets the time, in milliseconds since the start. Returns the computers at which something arrives.
pub fn advance_to(now: u64) -> BTreeSet<ComputerId> {
    let due: Vec<(u64, Arc<HalfConnection>)> = NET.with_borrow_mut(|net| {
        let count = net.timeouts.partition_point(|(at, _)| *at <= now);
        net.timeouts.drain(..count).collect()
    });
    for (_, wire) in due {
        let is_overdue = wire.state.lock().held_since.is_some_and(|since| since + UNDELIVERED_MAX <= now);
        if is_overdue {
            give_up(&wire);
        }
    }
    NET.with_borrow_mut(|net| {
        net.now = now;
        net.coming.range(..(now + 1, 0)).map(|(_, what)| what.to()).collect()
    })
}

/// Gives `computer` what has arrived for it by now.
pub fn arrive(computer: ComputerId) {
    let (now, arrived): (u64, Vec<NetEvent>) = NET.with_borrow_mut(|net| {
        let due = net.coming.range(..(net.now + 1, 0)).filter(|(_, what)| what.to() == computer);
        let due: Vec<(u64, u64)> = due.map(|(at, _)| *at).collect();
        (net.now, due.iter().filter_map(|at| net.coming.remove(at)).collect())
    });
    arrived.into_iter().for_each(|what| deliver(computer, what, now));
}

/// Delivers `what`, unless something keeps it from its reader.
fn deliver(computer: ComputerId, what: NetEvent, now: u64) {
    let wire = Arc::clone(what.wire());
    if wire.is_given_up() {
        return;
    }
    let retransmitted = NET.with_borrow(|net| net.retransmissions.get(&(computer, wire.connection)).copied());
    if let Some(at) = retransmitted.filter(|at| *at > now) {
        return NET.with_borrow_mut(|net| net.send(at, what));
    }
    let forgotten_at = wire.state.lock().forgotten_at;
    let is_cut = NET.with_borrow_mut(|net| net.held_up(&wire).is_some());
    if is_cut || forgotten_at.is_some_and(|ip| addresses::owner(ip).is_none()) {
        if NET.with_borrow_mut(|net| net.fails(&wire)) {
            give_up(&wire);
        } else if is_cut {
            NET.with_borrow_mut(|net| net.held_up(&wire).expect("it is cut").push(what));
        }
        return;
    }
    match what {
        // Whichever kernel has the address now answers with a reset.
        _ if forgotten_at.is_some() => {
            let end = NET.with_borrow(|net| net.writer(&wire));
            end.iter().flat_map(|end| [&end.to, &end.from]).for_each(|wire| wire.lose());
        }
        NetEvent::Bytes(wire) => wire.arrive(now),
        // If nothing listens there, the connection is dropped, which the other side notices.
        NetEvent::Knock(port, theirs) => {
            wire.state.lock().held_since = None;
            let listener = NET.with_borrow(|net| net.listeners.get(&(computer, port)).cloned());
            let is_refused = wire.way.0 != computer && NET.with_borrow(|net| net.refusing.contains(&(computer, port)));
            if let Some(listener) = listener.filter(|_| !is_refused) {
                theirs.end.to.send(&[]);
                let mut waiting = listener.lock();
                waiting.connections.push_back(theirs);
                waiting.listener.take().inspect(Waker::wake_by_ref);
            }
        }
    }
}

/// The kernel that writes to `wire` drops what it has not delivered, and forgets the connection.
fn give_up(wire: &Arc<HalfConnection>) {
    match NET.with_borrow(|net| net.writer(wire)) {
        Some(end) => end.forget(),
        None => wire.drop_undelivered(),
    }
}

/// From now on nothing passes this way.
pub fn cut(way: NetPath) {
    NET.with_borrow_mut(|net| _ = net.cuts.entry(way).or_default());
}

/// Sets whether `port` of `computer` refuses new connections from other computers. Open connections stay.
pub fn set_refusing(computer: ComputerId, port: u16, refuses: bool) {
    NET.with_borrow_mut(|net| match refuses {
        true => _ = net.refusing.insert((computer, port)),
        false => _ = net.refusing.remove(&(computer, port)),
    });
}

/// Whether any traffic from one computer to another is cut.
pub fn is_cut(from: ComputerId, to: ComputerId) -> bool {
    NET.with_borrow(|net| net.cuts.keys().any(|way| (way.from, way.to) == (from, to)))
}

/// Slows this traffic down from now on, and no other.
pub fn comes_late(late: Option<DelayedTraffic>) {
    NET.with_borrow_mut(|net| net.late = late);
}

/// From now on, traffic between two servers takes at least so many milliseconds.
pub fn set_distance(one_way: u64) {
    NET.with_borrow_mut(|net| net.distance = one_way);
}

/// The machine of `computer` was paused, and has dropped what other servers sent meanwhile. Each of these connections continues when TCP
/// next retransmits, within so many milliseconds.
pub fn retransmit_to(computer: ComputerId, within: u64) {
    NET.with_borrow_mut(|net| {
        let missed = net.coming.values().map(NetEvent::wire).filter(|wire| wire.way.1 == computer);
        let missed: BTreeSet<u64> =
            missed.filter(|wire| ![CLIENTS, computer].contains(&wire.way.0)).map(|wire| wire.connection).collect();
        let now = net.now;
        net.retransmissions.retain(|_, at| *at > now);
        for connection in missed {
            let at = (now + net.random.below(within + 1)).next_multiple_of(net.step);
            net.retransmissions.insert((computer, connection), at);
        }
    });
}

/// From now on, all traffic arrives only at multiples of so many milliseconds.
pub fn arrives_every(step: u64) {
    NET.with_borrow_mut(|net| net.step = step);
}

/// Every second connection from one computer to another takes so many milliseconds longer from now on; 0: none does.
pub fn slow_down(from: ComputerId, to: ComputerId, by: u64) {
    NET.with_borrow_mut(|net| _ = net.slow.insert((from, to), by));
}

/// All connections between two computers break, and lose what is in transit.
pub fn reset(one: ComputerId, other: ComputerId) {
    let ends: Vec<ConnectionEnd> = NET.with_borrow(|net| {
        let between = |end: &&ConnectionEnd| [(one, other), (other, one)].contains(&end.to.way);
        net.ends.values().flatten().filter(between).cloned().collect()
    });
    ends.iter().for_each(|end| end.to.lose());
}

/// Ends a cut.
pub fn heal(way: NetPath) {
    let (mut broken, mut ends) = (Vec::new(), Vec::new());
    NET.with_borrow_mut(|net| {
        for what in net.cuts.remove(&way).unwrap_or_default() {
            match what {
                NetEvent::Bytes(wire) if wire.has_both_ends() && net.random.below(2) == 0 => {
                    ends.extend(net.writer(&wire));
                    broken.push(wire);
                }
                what => {
                    let at = net.arrival(what.wire());
                    net.send(at, what);
                }
            }
        }
    });
    ends.iter().for_each(ConnectionEnd::hang_up);
    // Its reader need not wait for what was lost.
    broken.iter().for_each(|wire| wire.arrive(NEVER));
}

/// The process of a computer has ended: whatever its tasks still send goes nowhere.
pub fn mute(computer: ComputerId) {
    kill(computer);
    NET.with_borrow_mut(|net| _ = net.silent.insert(computer));
}

/// Whether the process of the computer whose turn it is has ended.
pub fn is_muted() -> bool {
    let silent = |net: &SimNetwork| computers::current().is_some_and(|computer| net.silent.contains(&computer));
    NET.with(|net| net.try_borrow().is_ok_and(|net| silent(&net)))
}

/// A new process begins on a computer.
pub fn start(computer: ComputerId) {
    NET.with_borrow_mut(|net| _ = net.silent.remove(&computer));
}

/// A port takes no new connections.
pub fn close(computer: ComputerId, port: u16) {
    drop(NET.with_borrow_mut(|net| net.listeners.remove(&(computer, port))));
}

/// A computer is gone: all its connections end, in the order in which they began.
pub fn kill(computer: ComputerId) {
    let (listeners, ends) = NET.with_borrow_mut(|net| {
        let ports: Vec<(ComputerId, u16)> =
            net.listeners.range((computer, 0)..=(computer, u16::MAX)).map(|(port, _)| *port).collect();
        let listeners: Vec<_> = ports.iter().filter_map(|port| net.listeners.remove(port)).collect();
        let ends: Vec<ConnectionEnd> =
            net.ends.values().flatten().filter(|end| end.to.way.0 == computer).cloned().collect();
        (listeners, ends)
    });
    ends.iter().for_each(ConnectionEnd::close);
    drop(listeners);
}

/// The machine of a computer is gone with its address, and no other server is told. Its process must be killed next.
pub fn vanish(computer: ComputerId) {
    let is_own = |end: &&ConnectionEnd| end.to.way.0 == computer && end.to.way.1 != CLIENTS;
    let ends: Vec<ConnectionEnd> = NET.with_borrow(|net| net.ends.values().flatten().filter(is_own).cloned().collect());
    ends.iter().for_each(ConnectionEnd::forget);
    addresses::give(computer, None);
}

impl HalfConnection {
    /// Takes in what has arrived by `now`.
    fn arrive(&self, now: u64) {
        let mut state = self.state.lock();
        let arrived = state.coming.iter().take_while(|(at, _)| *at <= now).count();
        state.there += state.coming.drain(..arrived).map(|(_, length)| length).sum::<usize>();
        (state.open, state.held_since) = (true, None);
        state.refused |= state.unheard;
        state.ended |= state.hung_up.is_some_and(|at| at <= now);
        if state.refused {
            state.writer.take().inspect(Waker::wake_by_ref);
        }
        state.reader.take().inspect(Waker::wake_by_ref);
    }

    /// Nothing more arrives, not even the end.
    fn drop_undelivered(&self) {
        let mut state = self.state.lock();
        let there = state.there;
        state.bytes.truncate(there);
        state.coming.clear();
        state.hung_up = Some(NEVER);
        state.writer.take().inspect(Waker::wake_by_ref);
    }

    fn is_given_up(&self) -> bool {
        self.state.lock().hung_up == Some(NEVER)
    }

    /// Whether both kernels still know the connection.
    fn has_both_ends(&self) -> bool {
        !self.is_given_up() && self.state.lock().forgotten_at.is_none()
    }

    /// The connection breaks: what is in transit never arrives.
    fn lose(&self) {
        let mut state = self.state.lock();
        let there = state.there;
        state.bytes.truncate(there);
        state.coming.clear();
        state.hung_up.get_or_insert(0);
        (state.ended, state.refused) = (true, true);
        for waker in [state.reader.take(), state.writer.take()] {
            waker.inspect(Waker::wake_by_ref);
        }
    }

    fn send(self: &Arc<Self>, bytes: &[u8]) {
        self.transmit(|state, at| {
            state.bytes.extend_from_slice(bytes);
            match state.coming.back_mut() {
                Some((last, length)) if *last == at => *length += bytes.len(),
                _ => state.coming.push_back((at, bytes.len())),
            }
        });
    }

    fn hang_up(self: &Arc<Self>) {
        if self.state.lock().hung_up.is_none() {
            self.transmit(|state, at| state.hung_up = Some(at));
        }
    }

    /// Sends something. `write` records when it arrives, which is after everything sent before.
    fn transmit(self: &Arc<Self>, write: impl FnOnce(&mut HalfConnectionState, u64)) {
        NET.with_borrow_mut(|net| {
            if net.silent.contains(&self.way.0) {
                return;
            }
            let mut state = self.state.lock();
            let last = state.coming.back().map(|(at, _)| *at);
            // What leaves while something is still on its way goes with it, unless that would shorten a long distance.
            let joined = last.filter(|at| *at > net.now && net.distance == 0);
            let at = joined.unwrap_or_else(|| net.arrival(self).max(last.unwrap_or_default()));
            write(&mut state, at);
            drop(state);
            if last != Some(at) {
                net.send(at, NetEvent::Bytes(Arc::clone(self)));
            }
        });
    }
}

/// One computer's end of a connection.
#[derive(Clone)]
struct ConnectionEnd {
    from: Arc<HalfConnection>,
    to: Arc<HalfConnection>,
}

impl ConnectionEnd {
    fn hang_up(&self) {
        self.to.hang_up();
        self.from.state.lock().unheard = true;
    }

    /// Its socket is closed.
    fn close(&self) {
        let is_held_up = self.to.state.lock().held_since.is_some();
        if is_held_up && self.to.socket.discards { self.forget() } else { self.hang_up() }
    }

    /// Its kernel forgets the connection, and the other end is not told.
    fn forget(&self) {
        self.to.drop_undelivered();
        let mut from = self.from.state.lock();
        from.forgotten_at = from.forgotten_at.or(addresses::of(self.to.way.0));
        from.ended = true;
        from.reader.take().inspect(Waker::wake_by_ref);
    }
}

/// A connection with another computer, or within one.
pub struct SimConnection {
    number: u64,
    end: ConnectionEnd,
}

impl SimConnection {
    /// Connects computer `from` with a port of another one.
    ///
    /// # Errors
    /// Nothing listens there.
    pub async fn to(from: ComputerId, to: ComputerId, port: u16, socket: SocketBehaviour) -> io::Result<Self> {
        if NET.with_borrow(|net| net.silent.contains(&from)) {
            return Err(io::ErrorKind::ConnectionRefused.into());
        }
        let connection = NET.with_borrow_mut(|net| net.connect(from, to, port, socket));
        let answered = poll_fn(|context| {
            let mut state = connection.end.from.state.lock();
            match (state.ended, state.open) {
                (true, _) => Poll::Ready(Err(io::ErrorKind::ConnectionRefused.into())),
                (false, true) => Poll::Ready(Ok(())),
                (false, false) => {
                    state.reader = Some(context.waker().clone());
                    Poll::Pending
                }
            }
        });
        answered.await.map(|()| connection)
    }
}

impl Drop for SimConnection {
    fn drop(&mut self) {
        self.end.close();
        NET.with_borrow_mut(|net| {
            let ended = |end: &ConnectionEnd| end.to.state.lock().hung_up.is_some();
            if net.ends.get(&self.number).is_some_and(|ends| ends.iter().all(ended)) {
                net.ends.remove(&self.number);
            }
        });
    }
}

impl Connected for SimConnection {
    type ConnectInfo = ();

    fn connect_info(&self) {}
}

impl AsyncRead for SimConnection {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let mut state = self.end.from.state.lock();
        let length = state.there.min(into.remaining());
        if length == 0 && !state.ended {
            state.reader = Some(context.waker().clone());
            return Poll::Pending;
        }
        into.put_slice(&state.bytes[..length]);
        state.bytes.advance(length);
        // A kernel frees delivered bytes. A buffer that kept its largest size would count as memory of the writer's process.
        if state.bytes.is_empty() {
            state.bytes = BytesMut::new();
        }
        state.there -= length;
        state.writer.take().inspect(Waker::wake_by_ref);
        Poll::Ready(Ok(()))
    }
}

thread_local! {
    static SENT: RefCell<(u64, u64)> = const { RefCell::new((0, 0)) };
}

/// The writes to all connections so far, and their bytes.
pub fn sent() -> (u64, u64) {
    SENT.with_borrow(|sent| *sent)
}

impl AsyncWrite for SimConnection {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, from: &[u8]) -> Poll<io::Result<usize>> {
        let to = &self.end.to;
        let length = {
            let mut state = to.state.lock();
            if state.refused || state.hung_up.is_some() {
                return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
            }
            match WINDOW.saturating_sub(state.bytes.len()).min(from.len()) {
                0 if !from.is_empty() => {
                    state.writer = Some(context.waker().clone());
                    return Poll::Pending;
                }
                length => length,
            }
        };
        to.send(&from[..length]);
        SENT.with_borrow_mut(|sent| *sent = (sent.0 + 1, sent.1 + length as u64));
        Poll::Ready(Ok(length))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.end.to.hang_up();
        Poll::Ready(Ok(()))
    }
}

/// Connections to a port that have not been accepted yet.
#[derive(Default)]
struct AcceptQueue {
    connections: VecDeque<SimConnection>,
    listener: Option<Waker>,
}

/// Connections to one port of a computer, as they come.
pub struct SimListener(Arc<Mutex<AcceptQueue>>);

impl SimListener {
    /// Listens.
    pub fn at(computer: ComputerId, port: u16) -> Self {
        let waiting = Arc::<Mutex<AcceptQueue>>::default();
        let before = NET.with_borrow_mut(|net| net.listeners.insert((computer, port), Arc::clone(&waiting)));
        assert!(before.is_none(), "port {port} of computer {computer} is taken");
        Self(waiting)
    }
}

impl Stream for SimListener {
    type Item = io::Result<SimConnection>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let mut waiting = self.0.lock();
        match waiting.connections.pop_front() {
            Some(connection) => Poll::Ready(Some(Ok(connection))),
            None => {
                waiting.listener = Some(context.waker().clone());
                Poll::Pending
            }
        }
    }
}

#[cfg(test)]
mod tests;
