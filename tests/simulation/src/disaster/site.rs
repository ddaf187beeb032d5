//! The machines of one cluster, which the operator starts, kills, empties and rolls back.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use braid_judges::Random;
use braid_proto::key::user_key;
use parking_lot::Mutex;
use tokio::time::sleep;

use super::session::SiteClient;
use super::{Outcome, POLL_INTERVAL, within};
use crate::computers::{self, Computers};
use crate::net::ComputerId;
use crate::server::{CLIENT_PORT, SimDataDir, SimMachine, name};
use crate::{crash, files};

/// A member has carried out `--force-new-cluster` by then.
const FORCE_TIMEOUT: Duration = Duration::from_secs(40);

/// The numbers of [`SimMachine::servers`] and [`SimMachine::stores`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SiteShape {
    servers: u64,
    stores: u64,
}

impl SiteShape {
    pub const ONE_SERVER: Self = Self { servers: 1, stores: 0 };
    pub const THREE_SERVERS: Self = Self { servers: 3, stores: 0 };
    /// Its regions can lose their quorum while placement has one.
    pub const SEPARATE_STORES: Self = Self { servers: 1, stores: 3 };
}

pub struct Site {
    pub client: SiteClient,
    name: &'static str,
    dir: PathBuf,
    /// The number of directories that were made in `dir`.
    dirs: Cell<u32>,
    machines: Vec<Arc<SimMachine>>,
    /// The processes that should run, and those that do.
    wanted: RefCell<BTreeSet<ComputerId>>,
    running: RefCell<BTreeSet<ComputerId>>,
    /// The machines that are gone for good.
    lost: RefCell<BTreeSet<ComputerId>>,
}

impl Site {
    /// Its computers have the numbers after `offset`.
    pub fn new(site: &'static str, dir: &Path, offset: ComputerId, shape: SiteShape, has_jwt: bool) -> Self {
        let SiteShape { servers, stores } = shape;
        let machine = |number| {
            Arc::new(SimMachine {
                number,
                offset,
                servers,
                stores,
                has_jwt,
                has_one_port: true,
                cuts: if offset == 0 { vec![user_key(b"m/")] } else { Vec::new() },
                dir: Mutex::new(SimDataDir::new(dir.join(name(number)))),
                ..SimMachine::default()
            })
        };
        let machines: Vec<_> = (offset + 1..=offset + servers + stores).map(machine).collect();
        let all: BTreeSet<_> = machines.iter().map(|machine| machine.number).collect();
        Self {
            client: SiteClient::new(site, (offset + 1..=offset + servers).collect()),
            name: site,
            dir: dir.to_owned(),
            dirs: Cell::new(0),
            machines,
            wanted: RefCell::new(all.clone()),
            running: RefCell::new(all),
            lost: RefCell::default(),
        }
    }

    pub fn add_to<'a>(&'a self, computers: &mut Computers<'a>) {
        for machine in &self.machines {
            computers.add(move || Arc::clone(machine).run());
        }
    }

    /// Starts and kills its computers as wanted. A kill is a power failure.
    pub fn switch(&self, computers: &mut Computers<'_>) {
        let (wanted, mut running) = (self.wanted.borrow(), self.running.borrow_mut());
        if *wanted == *running {
            return;
        }
        let mut random = Random::new(computers.elapsed().as_millis() as u64, 43_000);
        for server in running.difference(&wanted) {
            let mut kept = |writes: usize| random.below(writes as u64 + 1) as usize;
            crash::end(*server, &self.machine(*server).dir.lock(), Some(&mut kept));
            computers.kill(*server);
            *self.machine(*server).leads_any.lock() = None;
        }
        wanted.difference(&running).for_each(|server| computers.start(*server));
        running.clone_from(&wanted);
    }

    /// The number of its last computer.
    pub fn last(&self) -> ComputerId {
        self.machines.last().expect("a site has a machine").number
    }

    /// The machines that are not lost.
    pub fn alive(&self) -> Vec<ComputerId> {
        let numbers = self.machines.iter().map(|machine| machine.number);
        numbers.filter(|number| !self.lost.borrow().contains(number)).collect()
    }

    /// The flags with which a command reaches it.
    pub fn flags(&self, has_auth: bool) -> String {
        let urls: Vec<_> =
            self.client.servers().map(|server| format!("http://{}:{CLIENT_PORT}", name(server))).collect();
        format!("--endpoints {}{}", urls.join(","), if has_auth { " --user root:root" } else { "" })
    }

    pub async fn start(&self, servers: &[ComputerId]) {
        tracing::info!(at = ?computers::elapsed(), "the {} starts {servers:?}", self.name);
        self.wanted.borrow_mut().extend(servers);
        sleep(POLL_INTERVAL).await;
    }

    pub async fn kill(&self, servers: &[ComputerId]) {
        tracing::info!(at = ?computers::elapsed(), "the {} loses power at {servers:?}", self.name);
        self.wanted.borrow_mut().retain(|server| !servers.contains(server));
        sleep(POLL_INTERVAL).await;
    }

    /// These machines never return.
    pub async fn lose(&self, servers: &[ComputerId]) {
        self.lost.borrow_mut().extend(servers);
        self.kill(servers).await;
    }

    /// Starts a member that is off with `--force-new-cluster`, and removes the flag afterwards.
    pub async fn force_new_cluster(&self, member: ComputerId) -> Outcome {
        let machine = self.machine(member);
        machine.is_forced.store(true, Relaxed);
        self.start(&[member]).await;
        let is_open = within(FORCE_TIMEOUT, || machine.is_member_open.load(Relaxed)).await;
        machine.is_forced.store(false, Relaxed);
        if is_open { Ok(()) } else { Err("--force-new-cluster never ends".to_owned()) }
    }

    /// Restarts all machines with empty data directories.
    pub async fn empty(&self) {
        self.replace_dirs(self.alive().iter().map(|_| SimDataDir::new(self.new_dir())).collect()).await;
    }

    /// Copies the data directories of all machines, which are off for that time.
    pub async fn copy_dirs(&self) -> Vec<SimDataDir> {
        self.kill(&self.alive()).await;
        let copy = |server| {
            let (original, dir) = (self.machine(server).dir.lock().clone(), self.new_dir());
            files::start(&original.dir);
            files::duplicate(&original.dir, &dir);
            SimDataDir { dir, disks: original.disks.each_ref().map(|disk| disk.copy()), ..original }
        };
        let copies = self.alive().into_iter().map(copy).collect();
        self.start(&self.alive()).await;
        copies
    }

    /// Restarts all machines with these data directories.
    pub async fn replace_dirs(&self, dirs: Vec<SimDataDir>) {
        self.kill(&self.alive()).await;
        self.alive().into_iter().zip(dirs).for_each(|(server, dir)| *self.machine(server).dir.lock() = dir);
        self.start(&self.alive()).await;
    }

    fn new_dir(&self) -> PathBuf {
        self.dirs.set(self.dirs.get() + 1);
        self.dir.join(format!("{}-{}", self.name, self.dirs.get()))
    }

    fn machine(&self, server: ComputerId) -> &SimMachine {
        self.machines.iter().find(|machine| machine.number == server).expect("a machine of this site")
    }
}
