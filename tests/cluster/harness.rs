//! Clusters under test: their processes, what is waited for, how they are asked.

use std::cell::RefCell;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Output};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use braid_loadtest::cluster::{MemberCommandLine, ProcessRole, System};
use braid_loadtest::judges::seeds;
use braid_loadtest::process::{ChildProcess, ProcessSpec, free_port};
use braid_world::invariant;
use parking_lot::{Condvar, Mutex};
use tempfile::TempDir;

use crate::harness::clients::output;
use crate::harness::security::Security;

pub mod aged_database;
pub mod certificates;
pub(crate) mod clients;
pub(crate) mod delays;
pub mod etcd;
pub(crate) mod mock_s3;
pub mod security;
mod settle;

/// The flag for tests in which no leader fails, so that a busy machine causes no election. It also raises the minimum lease TTL to 8 s.
pub const NO_FAILOVER: &str = "--election-timeout=5000";
/// How long a cluster may take to become what a test waits for. Debug builds on two busy cores are slow.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(90);
/// The shortest pause between two checks of something that is waited for.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The longest such pause.
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(400);

/// Whether tests run in their long forms, as in `make test-all`.
pub fn is_long() -> bool {
    seeds::count(0, 1) == 1
}

/// The program under test.
pub fn braid() -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_braid"));
    for (name, _) in std::env::vars().filter(|(name, _)| name.starts_with("BRAID_") || name.starts_with("ETCD_")) {
        command.env_remove(name);
    }
    command
}

/// Runs the program to its end.
pub fn run(args: &[&str]) -> Output {
    output(braid().args(args), b"")
}

/// Waits until `poll` gives something. A slow poll gets a longer pause: most start a program, which takes CPU from the servers.
pub fn wait_for<T>(what: &str, mut poll: impl FnMut() -> Option<T>) -> T {
    let started = Instant::now();
    loop {
        let polled = Instant::now();
        if let Some(found) = poll() {
            return found;
        }
        assert!(started.elapsed() < WAIT_TIMEOUT, "waited {WAIT_TIMEOUT:?} for {what}");
        std::thread::sleep((3 * polled.elapsed()).clamp(POLL_INTERVAL, POLL_INTERVAL_MAX));
    }
}

/// Runs calls that share a cluster, in this order. A failure names its call.
macro_rules! cases {
    ($($case:expr),+ $(,)?) => {
        $({
            let _case = $crate::harness::RunningCase(stringify!($case));
            $case;
        })+
    };
}
pub(crate) use cases;

/// Prints the name of a case if that panics.
pub struct RunningCase(pub &'static str);

impl Drop for RunningCase {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("failed case: {}", self.0);
        }
    }
}

/// How many tests may run clusters at the same time. They mostly wait, but each starts up to eight processes.
const TURNS: usize = 2;
/// How many do.
static RUNNING: Mutex<usize> = Mutex::new(0);
static ENDED: Condvar = Condvar::new();

thread_local! {
    /// The turn of this thread's test, if it has one.
    static OWN: RefCell<Weak<ClusterSlot>> = const { RefCell::new(Weak::new()) };
}

/// The right to run clusters, until this is dropped.
pub struct ClusterPermit {
    _place: Arc<ClusterSlot>,
}

/// One of the [`TURNS`].
struct ClusterSlot;

/// Waits for the right to run a cluster. All clusters of a test share one turn: two tests that each waited for a second one would hang.
pub fn acquire_permit() -> ClusterPermit {
    let place = OWN.with_borrow(Weak::upgrade).unwrap_or_else(|| {
        let mut running = RUNNING.lock();
        ENDED.wait_while(&mut running, |running| *running == TURNS);
        *running += 1;
        let place = Arc::new(ClusterSlot);
        OWN.set(Arc::downgrade(&place));
        place
    });
    ClusterPermit { _place: place }
}

impl Drop for ClusterSlot {
    fn drop(&mut self) {
        *RUNNING.lock() -= 1;
        ENDED.notify_one();
    }
}

/// A loopback URL with a free port.
pub fn free_url() -> String {
    format!("http://127.0.0.1:{}", free_port().expect("a free port"))
}

/// What an HTTP/1.1 GET answers: status and body.
pub fn http_get(url: &str, path: &str) -> std::io::Result<(u16, String)> {
    let addr = url.strip_prefix("http://").expect("a URL of ours");
    let mut stream = TcpStream::connect(addr)?;
    stream.set_read_timeout(Some(Duration::from_secs(10)))?;
    write!(stream, "GET {path} HTTP/1.1\r\nHost: {addr}\r\nConnection: close\r\n\r\n")?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    let (head, body) = response.split_once("\r\n\r\n").unwrap_or((&response, ""));
    let status = head.split(' ').nth(1).and_then(|code| code.parse().ok()).unwrap_or(0);
    let body = if head.to_lowercase().contains("transfer-encoding: chunked") { unchunk(body) } else { body.to_owned() };
    Ok((status, body))
}

fn unchunk(mut rest: &str) -> String {
    let mut body = String::new();
    while let Some((size, after)) = rest.split_once("\r\n") {
        let size = usize::from_str_radix(size.trim(), 16).unwrap_or(0);
        if size == 0 {
            break;
        }
        body.push_str(&after[..size]);
        rest = after[size..].trim_start_matches("\r\n");
    }
    body
}

/// `braid ARGS`; what it says goes to `NAME.log` in `dir`.
pub fn spec(dir: &Path, name: &str, args: Vec<String>) -> ProcessSpec {
    ProcessSpec {
        name: name.to_owned(),
        program: PathBuf::from(env!("CARGO_BIN_EXE_braid")),
        args,
        // As on a large machine.
        env: ["BRAID_RAFT_THREADS", "BRAID_APPLY_THREADS", "BRAID_STORE_STREAMS", "BRAID_WATCH_SHARDS"]
            .map(|name| (name.into(), "2".into()))
            .into(),
        env_hidden_prefixes: texts(&["BRAID_", "ETCD_"]),
        log: dir.join(format!("{name}.log")),
    }
}

/// Fails if the process has ended by itself.
pub fn must_run(process: &mut ChildProcess) {
    if let Some(status) = process.exit_status().expect("it can be asked") {
        panic!("{} ended with {status}\n{}", process.spec().name, process.log_tail(40));
    }
}

/// Bytes that each store of a test may hold. Placement counts with them, so that how full this machine's disk is decides
/// nothing.
const QUOTA: u64 = 1 << 30;

/// Asks a process to stop and waits until it has.
pub fn stop(process: &mut ChildProcess) -> ExitStatus {
    process.terminate().expect("it can be signalled");
    process.wait(WAIT_TIMEOUT).expect("it stops")
}

/// A running cluster. Processes are killed and the directory removed when it goes out of scope.
pub struct TestCluster {
    /// Its processes, by the role and number they were started with: `n1`, `store-2`, `proxy-1`.
    pub processes: Vec<ChildProcess>,
    /// Client URLs of its proxies.
    pub endpoints: Vec<String>,
    /// The certificates of its processes and callers.
    pub security: Security,
    dir: TempDir,
    _turn: ClusterPermit,
}

impl TestCluster {
    /// One without processes.
    pub fn empty() -> Self {
        let turn = acquire_permit();
        let dir = tempfile::Builder::new().prefix("braid-cluster-").tempdir().expect("a temporary folder");
        Self { processes: Vec::new(), endpoints: Vec::new(), security: Security::default(), dir, _turn: turn }
    }

    /// One without processes, which will have [mutual TLS](security). Continue with [`Self::with_servers`] or [`Self::with_roles`].
    pub fn secure() -> Self {
        let mut cluster = Self::empty();
        cluster.security = Security::mutual_tls();
        cluster
    }

    /// Creates the [users](security) of a secure cluster, and enables authentication.
    pub fn with_users(self) -> Self {
        self.security.enable_users(&self.endpoints[0]);
        self
    }

    /// `braid dev` with `flags`.
    pub fn dev(flags: &[&str]) -> Self {
        let mut cluster = Self::empty();
        let url = free_url();
        let mut args = texts(&["dev", "--log-level", "info", "--listen-client-urls", &url, "--data-dir"]);
        args.push(cluster.path("dev"));
        args.extend(texts(&["--quota-backend-bytes", &QUOTA.to_string()]));
        args.extend(texts(flags));
        cluster.spawn("dev", args);
        cluster.endpoints.push(url);
        cluster.wait_healthy();
        cluster
    }

    /// Three `braid server`, each with `flags`.
    pub fn servers(flags: &[&str]) -> Self {
        Self::servers_of(3, flags)
    }

    /// `count` `braid server`, each with `flags`. Returns when the cluster has [settled](Self::wait_settled).
    pub fn servers_of(count: usize, flags: &[&str]) -> Self {
        Self::empty().with_servers(count, flags)
    }

    /// Starts the processes of [`Self::servers_of`].
    pub fn with_servers(mut self, count: usize, flags: &[&str]) -> Self {
        let peers: Vec<String> = (0..count).map(|_| self.security.free_url()).collect();
        let all: Vec<String> = peers.iter().enumerate().map(|(i, url)| format!("n{}={url}", i + 1)).collect();
        for (i, peer) in peers.iter().enumerate() {
            self.server(&format!("n{}", i + 1), peer, &all.join(","), flags);
            if i + 1 < count {
                self.wait_peer_port(peer);
            }
        }
        self.wait_healthy();
        self.wait_stores(count);
        self.wait_settled();
        self
    }

    /// Starts one more `braid server`, which others reach at `peer`. `all`: the members by its `--initial-cluster`.
    pub fn server(&mut self, name: &str, peer: &str, all: &str, flags: &[&str]) {
        self.member(name, peer, &[&["--initial-cluster", all], flags].concat());
    }

    /// The same, where other flags say who the members are.
    pub fn member(&mut self, name: &str, peer: &str, flags: &[&str]) {
        self.start_role(ProcessRole::Server, name, peer, &[], flags);
    }

    /// Starts a process that listens for others at `listen`, and finds placement at `placement` unless it is a member.
    fn start_role(&mut self, role: ProcessRole, name: &str, listen: &str, placement: &[String], flags: &[&str]) {
        let client = role.includes(ProcessRole::Proxy).then(|| self.security.free_url());
        let data_dir = self.dir.path().join(name);
        let line = MemberCommandLine {
            role,
            name,
            data_dir: &data_dir,
            client: client.as_deref().unwrap_or(listen),
            listen,
            // The other roles show that the defaults work.
            advertised: (role == ProcessRole::Server).then_some(listen),
            placement,
            quota_bytes: Some(QUOTA),
        };
        self.spawn(name, [line.args(System::Braid), self.security.issue(role, name), texts(flags)].concat());
        self.endpoints.extend(client);
    }

    /// `placement` placement members, `stores` stores and `proxies` proxies, all processes of their own. `placement`
    /// and `store` get these flags more. [`NO_FAILOVER`] in `placement` applies to all processes. Returns when the cluster has settled.
    pub fn split(members: usize, stores: usize, proxies: usize, placement: &[&str], store: &[&str]) -> Self {
        Self::empty().with_roles(members, stores, proxies, placement, store)
    }

    /// Starts the processes of [`Self::split`].
    pub fn with_roles(
        mut self,
        members: usize,
        stores: usize,
        proxies: usize,
        placement: &[&str],
        store: &[&str],
    ) -> Self {
        let peers: Vec<String> = (0..members).map(|_| self.security.free_url()).collect();
        let all: Vec<String> = peers.iter().enumerate().map(|(i, url)| format!("placement-{}={url}", i + 1)).collect();
        let all = all.join(",");
        let common: &[&str] = if placement.contains(&NO_FAILOVER) { &[NO_FAILOVER] } else { &[] };
        let placement = [&["--initial-cluster", all.as_str()], placement].concat();
        for (i, peer) in peers.iter().enumerate() {
            self.start_role(ProcessRole::Placement, &format!("placement-{}", i + 1), peer, &peers, &placement);
            if i + 1 < members {
                self.wait_peer_port(peer);
            }
        }
        for i in 1..=stores {
            self.start_role(
                ProcessRole::Store,
                &format!("store-{i}"),
                &self.security.free_url(),
                &peers,
                &[common, store].concat(),
            );
        }
        for i in 1..=proxies {
            self.start_role(ProcessRole::Proxy, &format!("proxy-{i}"), "", &peers, common);
        }
        self.wait_healthy();
        self.wait_stores(stores);
        self.wait_settled();
        self
    }

    /// Waits until a new member answers at `peer`. It binds that port first, but serves it only after it has asked the other members. So
    /// members that start at the same moment wait for each other until their requests time out.
    fn wait_peer_port(&mut self, peer: &str) {
        wait_for(&format!("{peer} to answer"), || {
            self.processes.iter_mut().for_each(must_run);
            self.security.peer().http_get(peer, "/health").ok()
        });
    }

    /// Waits until `count` stores have reported their figures, which they do only after their ids are saved. Proxies can
    /// be healthy before that, and a store is listed as soon as it is offered an id.
    pub fn wait_stores(&mut self, count: usize) {
        wait_for(&format!("{count} stores to report"), || {
            self.processes.iter_mut().for_each(must_run);
            let listed = self.admin_output(&["store", "list", "--output", "json"]);
            let listed: serde_json::Value = serde_json::from_slice(&listed.stdout).ok()?;
            let heard = listed["stores"].as_array()?.iter().filter(|store| store["capacity_bytes"].as_u64() > Some(0));
            (heard.count() == count).then_some(())
        });
    }

    /// Starts `braid ARGS` as one of its processes.
    pub fn spawn(&mut self, name: &str, args: Vec<String>) {
        let process = ChildProcess::start(spec(self.dir.path(), name, args)).expect("the program starts");
        self.processes.push(process);
    }

    /// A path in the cluster's directory.
    pub fn path(&self, name: &str) -> String {
        self.dir.path().join(name).display().to_string()
    }

    /// The process started as `name`.
    pub fn process(&mut self, name: &str) -> &mut ChildProcess {
        self.processes.iter_mut().find(|process| process.spec().name == name).expect("a process of that name")
    }

    /// The id of the store of that name. Ids differ between runs, because stores register in any order.
    pub fn store_id(&self, name: &str) -> u64 {
        self.admin(&["store", "show", name])["store"]["id"].as_u64().expect("a store has an id")
    }

    /// The name of the placement process that leads.
    pub fn placement_leader(&self) -> String {
        wait_for("placement to have a leader", || {
            let leader = self.admin(&["status"])["placement_leader"].as_str()?.to_owned();
            let names = self.processes.iter().map(|process| process.spec().name.clone());
            let mut members = names.filter(|name| name.starts_with("placement-"));
            members.find(|name| {
                let identity = Path::new(&self.path(name)).join("identity.toml");
                std::fs::read_to_string(identity).is_ok_and(|identity| identity.contains(&leader))
            })
        })
    }

    /// Where a process with a peer port serves its metrics.
    pub fn metrics_of(&mut self, name: &str) -> String {
        let args = self.process(name).spec().args.clone();
        let at = args.iter().position(|arg| arg == "--listen-peer-urls").expect("a process with a peer port");
        args[at + 1].clone()
    }

    /// Waits until every endpoint says that it is healthy.
    pub fn wait_healthy(&mut self) {
        for endpoint in self.endpoints.clone() {
            wait_for(&format!("{endpoint} to be healthy"), || {
                self.processes.iter_mut().for_each(must_run);
                let (status, body) = self.security.visitor().http_get(&endpoint, "/health").ok()?;
                (status == 200 && body.contains("\"health\":\"true\"")).then_some(())
            });
        }
    }

    /// What `braid admin ARGS --output json` answers.
    pub fn admin(&self, args: &[&str]) -> serde_json::Value {
        self.try_admin(args).unwrap_or_else(|said| panic!("braid admin {args:?}: {said}"))
    }

    /// The one line with which `braid admin ARGS` rejects, without its `braid: `.
    pub fn admin_rejects(&self, args: &[&str]) -> String {
        let (progress, refusal) = self.admin_gives_up(args);
        assert!(progress.is_empty(), "braid admin {args:?}: {progress}");
        refusal
    }

    /// Lines of progress of `braid admin ARGS`, and the last one, with which it gives up.
    pub fn admin_gives_up(&self, args: &[&str]) -> (String, String) {
        let output = self.admin_output(args);
        let said = String::from_utf8_lossy(&output.stderr).trim_end().to_owned();
        assert_eq!(output.status.code(), Some(1), "braid admin {args:?}: {said}");
        let (progress, refusal) = said.rsplit_once('\n').unwrap_or(("", &said));
        let refusal = refusal.strip_prefix("braid: ").expect("refusals start with the program's name");
        (progress.to_owned(), refusal.to_owned())
    }

    /// How `braid admin ARGS` ends.
    pub fn admin_output(&self, args: &[&str]) -> Output {
        let endpoints = self.endpoints.join(",");
        output(braid().envs(self.security.admin().env()).args(["admin", "--endpoints", &endpoints]).args(args), b"")
    }
}

impl Drop for TestCluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            return self.processes.iter().for_each(|process| eprintln!("---- {}", process.log_tail(40)));
        }
        for process in &self.processes {
            let log = std::fs::read(&process.spec().log).unwrap_or_default();
            let log = String::from_utf8_lossy(&log);
            let broken = log.lines().find(|line| line.contains(invariant::MARK));
            assert_eq!(broken, None, "{} says so", process.spec().name);
        }
    }
}

/// Borrowed words as owned ones.
pub fn texts(words: &[&str]) -> Vec<String> {
    words.iter().map(|word| (*word).to_owned()).collect()
}
