//! Everything that a process takes from its machine, except the engines: time, randomness, connections, other threads, syncs, free space. All
//! code gets them here, so that a simulation, which runs a whole cluster in one thread and from one seed, can replace them.
//!
//! ```text
//!   raft host, store, placement, proxy ──► world ──┬─► the machine
//!                                                  └─► [`SimulatedEnv`], in the thread of a simulation
//! ```
//!
//! There are two kinds of clocks. Tasks use `tokio::time`, which a simulation advances by itself. Code that reads a clock of the machine,
//! for example for election timeouts, asks [`clock`] first.

#![allow(clippy::disallowed_methods, reason = "this is where they are called")]

use std::cell::RefCell;
use std::fs::File;
use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs as _};
use std::panic::Location;
use std::path::Path;
use std::rc::Rc;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};

use futures::future::{BoxFuture, ready};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

use crate::rules::Rule;

/// What a simulation provides.
pub trait SimulatedEnv {
    /// Nanoseconds on a clock that never goes back.
    fn clock(&self) -> u64;

    /// A random number, which depends only on the seed.
    fn random_u64(&self) -> u64;

    /// See [`look_up`]. `host` has no port.
    fn look_up(&self, host: &str) -> BoxFuture<'static, io::Result<Vec<IpAddr>>> {
        Box::pin(ready(Err(io::Error::other(format!("this simulation has no name {host}")))))
    }

    /// See [`dial`].
    fn dial(&self, to: SocketAddr) -> BoxFuture<'static, io::Result<Box<dyn ByteStream>>> {
        Box::pin(ready(Err(io::Error::other(format!("this simulation has no way to {to}")))))
    }

    /// See [`sync`].
    fn sync(&self, file: &File) -> io::Result<()> {
        file.sync_all()
    }

    /// See [`disk`]. `None`: the machine's disk counts.
    fn disk(&self) -> Option<DiskBytes> {
        None
    }

    /// How much of its CPU the machine uses, for [`UsageSampler`](crate::usage::UsageSampler); 0: it does not tell.
    fn cpu_percent(&self) -> u32 {
        0
    }

    /// How long work on another thread takes, including the wait for that thread.
    fn delay(&self) -> Duration {
        Duration::ZERO
    }

    /// See [`is_stuck`].
    fn is_stuck(&self) -> bool {
        false
    }

    /// See [`log_hangs`].
    fn log_hangs(&self) -> bool {
        false
    }

    /// See [`take_install_delay`].
    fn take_install_delay(&self) -> Option<Duration> {
        None
    }

    /// See [`limit`].
    fn limit(&self, usual: usize, place: &Location<'_>) -> usize {
        _ = place;
        usual
    }

    /// See [`span`].
    fn span(&self, usual: Duration) -> Duration {
        usual
    }

    /// See [`breaks`].
    fn breaks(&self, rule: Rule) -> bool {
        _ = rule;
        false
    }
}

/// A connection.
pub trait ByteStream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> ByteStream for T {}

/// Where and how to connect.
#[derive(Clone, Debug)]
pub struct DialOptions {
    /// The name that a certificate must have.
    pub host: String,
    /// Any of these will do.
    pub addresses: Vec<SocketAddr>,
    /// Time limit for connecting, of which each address gets a share.
    pub limit: Option<Duration>,
    /// If set, the connection breaks when bytes stay undelivered for so long, and discards those that are left when it is dropped (rule P4).
    pub undelivered: Option<Duration>,
}

/// Makes a machine's connections to other processes of its cluster.
pub trait Dial: Send + Sync {
    /// See [`dial`].
    fn dial(&self, way: DialOptions) -> BoxFuture<'static, io::Result<Box<dyn ByteStream>>>;
}

static DIAL: OnceLock<Box<dyn Dial>> = OnceLock::new();

/// From now on, this process uses `dial` for its connections, except in a simulation. Only the first call has an effect.
pub fn dial_with(dial: impl Dial + 'static) {
    _ = DIAL.set(Box::new(dial));
}

/// Whether any thread of this process has ever run a simulation. If not, threads need not look at their own `HERE`.
static ANY: AtomicBool = AtomicBool::new(false);

thread_local! {
    static HERE: RefCell<Option<Rc<dyn SimulatedEnv>>> = const { RefCell::new(None) };
}

/// From now on, this thread runs in `simulated`; `None`: on the machine again.
pub fn simulate(simulated: Option<Rc<dyn SimulatedEnv>>) {
    if simulated.is_some() {
        ANY.store(true, Ordering::Relaxed);
    }
    HERE.set(simulated);
}

/// Called for every key that is read. So outside simulations it costs only one load, which is inlined.
#[inline]
fn here() -> Option<Rc<dyn SimulatedEnv>> {
    if !ANY.load(Ordering::Relaxed) {
        return None;
    }
    simulated_here()
}

#[cold]
fn simulated_here() -> Option<Rc<dyn SimulatedEnv>> {
    HERE.with_borrow(Option::clone)
}

/// Whether this thread runs in a simulation. If so, nothing on it may wait for another thread.
#[inline]
pub fn is_simulated() -> bool {
    here().is_some()
}

/// The simulation's clock; `None`: use the clocks of the machine.
#[inline]
pub fn clock() -> Option<u64> {
    here().map(|simulated| simulated.clock())
}

/// Milliseconds since 1970, for people, and to distinguish the starts of a process. Correctness does not depend on it.
pub fn unix_ms() -> u64 {
    let unix = || SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).map_or(0, |since| since.as_millis() as u64);
    clock().map_or_else(unix, |nanos| nanos / 1_000_000)
}

/// A random number.
pub fn random_u64() -> u64 {
    here().map_or_else(rand::random, |simulated| simulated.random_u64())
}

/// The addresses of "host:port". The resolver cannot be interrupted, so it gets a thread for which the end of the process does not wait.
///
/// # Errors
/// If it is not an address, or the name is unknown, or no name server answers.
pub fn look_up(address: &str) -> BoxFuture<'static, io::Result<Vec<SocketAddr>>> {
    if let Ok(literal) = address.parse() {
        return Box::pin(ready(Ok(vec![literal])));
    }
    if let Some(simulated) = here() {
        let (host, port) = address.rsplit_once(':').unwrap_or((address, ""));
        let (found, port) = (simulated.look_up(host), port.parse::<u16>().map_err(io::Error::other));
        return Box::pin(async move {
            let port = port?;
            Ok(found.await?.into_iter().map(|ip| SocketAddr::new(ip, port)).collect())
        });
    }
    // An address with an interface, such as `[fe80::1%eth0]:2380`, is understood only without its brackets.
    let (address, (reply, response)) = (address.replace(['[', ']'], ""), oneshot::channel());
    let resolve = move || _ = reply.send(address.to_socket_addrs().map(Vec::from_iter));
    let started = std::thread::Builder::new().name("look-up".to_owned()).spawn(resolve);
    Box::pin(async move {
        started?;
        response.await.map_err(io::Error::other)?
    })
}

/// Connects. Without [`dial_with`], as in tests, it is plain TCP.
///
/// # Errors
/// If nothing answers there.
pub async fn dial(way: DialOptions) -> io::Result<Box<dyn ByteStream>> {
    let first = *way.addresses.first().ok_or_else(|| io::Error::other(format!("{} has no address", way.host)))?;
    let simulated = here().map(|simulated| simulated.dial(first));
    if let Some(dialling) = simulated.or_else(|| DIAL.get().map(|dial| dial.dial(way.clone()))) {
        return dialling.await;
    }
    let stream = TcpStream::connect(&way.addresses[..]).await?;
    stream.set_nodelay(true)?;
    Ok(Box::new(stream))
}

/// Syncs a file, or the names in a directory. In a simulation, a power failure may undo whatever was not synced with this function.
///
/// # Errors
/// The disk has failed.
pub fn sync(file: &File) -> io::Result<()> {
    here().map_or_else(|| file.sync_all(), |simulated| simulated.sync(file))
}

/// The size of a file system.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskBytes {
    pub total: u64,
    /// What is unused.
    pub free: u64,
    /// The part of that which this process may use.
    pub available: u64,
}

/// The size of the file system that holds `path`.
///
/// # Errors
/// `path` cannot be reached.
pub fn disk(path: &Path) -> io::Result<DiskBytes> {
    if let Some(simulated) = here().and_then(|simulated| simulated.disk()) {
        return Ok(simulated);
    }
    let fs = rustix::fs::statvfs(path)?;
    let [total, free, available] =
        [fs.f_blocks, fs.f_bfree, fs.f_bavail].map(|blocks| blocks.saturating_mul(fs.f_frsize));
    Ok(DiskBytes { total, free, available })
}

/// Identifies the running kernel until the next boot. Containers share it with their host, whereas virtual machines from one image do not.
/// It is 0 if the system does not tell, and in a simulation, whose machines all run on one kernel.
pub fn kernel() -> u64 {
    static KERNEL: OnceLock<u64> = OnceLock::new();
    let read = || {
        let boot_id = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
        let bits = u128::from_str_radix(&boot_id.trim().replace('-', ""), 16).ok()?;
        Some((bits >> 64) as u64 ^ bits as u64)
    };
    if is_simulated() { 0 } else { *KERNEL.get_or_init(|| read().unwrap_or(0)) }
}

/// Identifies the file system that holds `path` among those of all machines; 0: unknown.
pub fn disk_id(path: &Path) -> u64 {
    let device = || Some(std::os::unix::fs::MetadataExt::dev(&path.metadata().ok()?));
    if kernel() == 0 { 0 } else { device().map_or(0, |device| kernel() ^ device) }
}

/// How much of its CPU a simulated machine uses, or 0 if it does not tell.
pub(crate) fn cpu_percent() -> u32 {
    here().map_or(0, |simulated| simulated.cpu_percent())
}

/// A limit on how much is done or stored at once. On a machine it is `usual`. A simulation may return a small one, so that a little data is
/// enough to exceed it.
#[inline]
#[track_caller]
pub fn limit(usual: usize) -> usize {
    here().map_or(usual, |simulated| simulated.limit(usual, Location::caller()))
}

/// A time of many seconds, after which something is given up, forgotten or repaired. On a machine it is `usual`. A simulation may return a
/// shorter one, and shortens all of them by the same factor.
#[inline]
pub fn span(usual: Duration) -> Duration {
    here().map_or(usual, |simulated| simulated.span(usual))
}

/// Whether this thread's simulation breaks the rule. Only for [`sabotage!`](crate::sabotage).
#[inline]
pub fn breaks(rule: Rule) -> bool {
    here().is_some_and(|simulated| simulated.breaks(rule))
}

/// How long work on another thread takes, in a simulation; otherwise it takes what it takes.
pub fn delay() -> Duration {
    here().map_or(Duration::ZERO, |simulated| simulated.delay())
}

/// Whether the disk of a simulated machine takes no rows at the moment. Whatever works on other threads waits then.
pub fn is_stuck() -> bool {
    here().is_some_and(|simulated| simulated.is_stuck())
}

/// Whether the raft log of a simulated machine takes no writes at the moment. Its raft workers stand still then.
pub fn log_hangs() -> bool {
    here().is_some_and(|simulated| simulated.log_hangs())
}

/// How long a simulated machine takes to install its next raft snapshot, if that is slow. Only the first caller gets it.
pub fn take_install_delay() -> Option<Duration> {
    here()?.take_install_delay()
}

/// How often work that is stuck looks whether it can continue.
pub const STUCK: Duration = Duration::from_millis(20);

/// See [`set_idle_hook`].
static TIDY: OnceLock<fn()> = OnceLock::new();

/// Has `tidy` called by each thread that has done work [off thread](off_thread). An allocator keeps memory for each thread, which no other
/// one can give back. Only the first call counts.
pub fn set_idle_hook(tidy: fn()) {
    _ = TIDY.set(tidy);
}

/// This thread has done some work, and may now rest for long: see [`set_idle_hook`].
pub fn run_idle_hook() {
    if let Some(tidy) = TIDY.get() {
        tidy();
    }
}

fn in_pool<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
    tokio::task::spawn_blocking(move || {
        let done = work();
        run_idle_hook();
        done
    })
}

/// Runs work that would block a task's thread: on another thread, or in a simulation as a task of its own.
pub fn off_thread<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
    match here() {
        Some(simulated) => {
            let delay = simulated.delay();
            tokio::spawn(async move {
                if !delay.is_zero() {
                    tokio::time::sleep(delay).await;
                }
                while is_stuck() {
                    tokio::time::sleep(STUCK).await;
                }
                work()
            })
        }
        None => in_pool(work),
    }
}

/// The same for a task that blocks between its steps.
pub fn off_thread_in_steps<T: Send + 'static>(task: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    match is_simulated() {
        true => tokio::spawn(task),
        false => {
            let runtime = Handle::current();
            in_pool(move || runtime.block_on(task))
        }
    }
}
