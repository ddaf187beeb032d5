//! A local cluster of members that take etcd's flags: real etcd, or `braid server`.
//!
//! A member's folder is `<cluster folder>/<name>`: `data` is its data dir, `log` contains its output. Members listen on free ports of
//! 127.0.0.1.

use std::ffi::OsStr;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use braid_proto::etcd::etcdserverpb::RangeRequest;
use tokio::time::{Instant, sleep, timeout};

use crate::client::Address;
use crate::disk::Disk;
use crate::process::{Process, Spec, free_port};
use crate::relay::Relays;
use crate::resources;

mod binary;
mod secure;

pub use binary::{Binary, System};

/// How to set up a cluster, except for its location.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Setup {
    /// Members.
    pub members: usize,
    /// `--quota-backend-bytes` of each.
    pub quota_bytes: u64,
    /// Further flags of each.
    pub flags: Vec<String>,
    /// Additional environment variables of each.
    pub env: Vec<(String, String)>,
    /// `braid store` processes in addition to the members.
    pub stores: usize,
    /// Processes connect to the members through relays, so that traffic between members can be blocked. The cluster must then be started
    /// inside a runtime.
    pub relays: bool,
    /// Members use TLS for clients and for each other, and require users to log in. Does not work with extra stores.
    pub secure: bool,
    /// The number of additional users, each with a role and keys of its own. They need `secure`.
    pub users: usize,
    /// Each member's data is on a small disk of its own, `<its folder>/disk`.
    pub disks: bool,
}

impl Default for Setup {
    /// Three members, etcd's largest recommended quota.
    fn default() -> Self {
        Self {
            members: 3,
            quota_bytes: 8 << 30,
            flags: Vec::new(),
            env: Vec::new(),
            stores: 0,
            relays: false,
            secure: false,
            users: 0,
            disks: false,
        }
    }
}

/// One member.
#[derive(Debug)]
pub struct Member {
    /// Its name.
    pub name: String,
    /// Where clients reach it.
    pub client: Address,
    /// Its data dir.
    pub data_dir: PathBuf,
    /// Its process.
    pub process: Process,
}

/// A running cluster. Its members are killed when it is dropped; its files stay.
#[derive(Debug)]
pub struct Cluster {
    /// The program that runs.
    pub system: System,
    /// The members.
    pub members: Vec<Member>,
    /// The URL at which other processes reach each member.
    pub peers: Vec<String>,
    /// Extra stores, which clients do not connect to.
    pub stores: Vec<Process>,
    /// Relays between the members, if requested.
    pub relays: Option<Relays>,
    /// Users that still have to be created, besides the one that loadtest uses; none if clients need not log in.
    lacks_users: Option<usize>,
    /// The disk of each member, if requested. They are dropped after the processes that use them.
    pub disks: Vec<Disk>,
}

impl Cluster {
    /// Starts a new cluster in a folder, which must not hold one yet.
    pub fn start(binary: &Binary, setup: &Setup, folder: &Path) -> anyhow::Result<Self> {
        ensure!(setup.members > 0, "a cluster has at least one member");
        let ports = || (0..setup.members).map(|_| free_port()).collect::<anyhow::Result<Vec<u16>>>();
        let (clients, listening) = (ports()?, ports()?);
        ensure!(!setup.secure || setup.stores == 0, "extra stores can only be started without TLS");
        let (tls, secure) = setup.secure.then(|| secure::certificates(folder)).transpose()?.unzip();
        let url = |port| if setup.secure { format!("https://127.0.0.1:{port}") } else { url(port) };
        let relays = setup.relays.then(|| Relays::start(&listening)).transpose()?;
        let dialled = relays.as_ref().map_or(&listening[..], Relays::ports);
        let peers: Vec<String> = dialled.iter().map(|port| url(*port)).collect();
        let cluster: Vec<_> = (1..).zip(&peers).map(|(number, url)| format!("n{number}={url}")).collect();
        let cluster = cluster.join(",");
        let token = folder.file_name().unwrap_or(OsStr::new("cluster")).to_string_lossy().into_owned();
        // In this order, so that no process is left on a disk that is removed if the start fails.
        let mut disks = Vec::new();
        let mut members = Vec::new();
        for (number, peer) in peers.iter().enumerate() {
            let name = format!("n{}", number + 1);
            let home = folder.join(&name);
            fs::create_dir(&home).with_context(|| format!("cannot create the folder {}", home.display()))?;
            let data_dir = match setup.disks {
                true => {
                    disks.push(Disk::mount(&home.join("disk"))?);
                    home.join("disk/data")
                }
                false => home.join("data"),
            };
            let (client, listen) = (url(clients[number]), url(listening[number]));
            let flags = Flags { name: &name, client: &client, listen: &listen, peer, cluster: &cluster, token: &token };
            let process = Process::start(Spec {
                name: format!("{} {name}", binary.system),
                program: binary.path.clone(),
                args: [flags.args(binary.system, &data_dir, setup), secure.clone().unwrap_or_default()].concat(),
                env: setup.env.clone(),
                env_hidden_prefixes: vec!["ETCD_".into(), "BRAID_".into()],
                log: home.join("log"),
            })?;
            let client = match &tls {
                Some(tls) => Address::secure(client, Arc::clone(tls)),
                None => client.parse().map_err(anyhow::Error::msg)?,
            };
            members.push(Member { name, client, data_dir, process });
        }
        let stores = (1..=setup.stores).map(|number| start_store(binary, number, &peers, folder));
        let stores = stores.collect::<anyhow::Result<Vec<_>>>()?;
        if let Some(relays) = &relays {
            let processes = members.iter().map(|member| &member.process).chain(&stores);
            relays.know(processes.map(Process::present_pid).collect());
        }
        Ok(Self {
            system: binary.system,
            members,
            peers,
            stores,
            relays,
            disks,
            lacks_users: setup.secure.then_some(setup.users),
        })
    }

    /// Waits until a linearizable get succeeds at every member. If clients must log in, this creates the users.
    pub async fn ready(&mut self, within: Duration) -> anyhow::Result<()> {
        let deadline = Instant::now() + within;
        for member in &mut self.members {
            member.ready(deadline).await.with_context(|| format!("{} is not ready", member.process.spec().name))?;
        }
        if let Some(others) = self.lacks_users {
            let token = secure::log_in(&self.members[0].client, others).await.context("cannot create the users")?;
            for member in &mut self.members {
                member.client = member.client.clone().with_token(&token)?;
            }
            self.lacks_users = None;
        }
        Ok(())
    }

    /// Starts one more extra store. `folder` is the cluster's. Returns the store's name.
    pub fn add_store(&mut self, binary: &Binary, folder: &Path) -> anyhow::Result<String> {
        self.stores.push(start_store(binary, self.stores.len() + 1, &self.peers, folder)?);
        Ok(store_name(self.stores.len()))
    }

    /// Where clients reach the members.
    pub fn endpoints(&self) -> Vec<Address> {
        self.members.iter().map(|member| member.client.clone()).collect()
    }

    /// Process ids of the members.
    pub fn pids(&self) -> Vec<u32> {
        self.members.iter().map(|member| member.process.pid()).collect()
    }

    /// Resident memory of all members.
    pub fn resident_bytes(&self) -> anyhow::Result<u64> {
        self.pids().into_iter().map(resources::resident_bytes).sum()
    }

    /// Disk space of all data dirs.
    pub fn disk_bytes(&self) -> anyhow::Result<u64> {
        self.members.iter().map(|member| resources::disk_bytes(&member.data_dir)).sum()
    }

    /// Bytes written in all data dirs, without space that is only reserved.
    pub fn written_bytes(&self) -> anyhow::Result<u64> {
        self.members.iter().map(|member| resources::written_bytes(&member.data_dir)).sum()
    }
}

impl Member {
    /// Starts it with an empty folder, as a new member of the running cluster. It must have exited, and have been removed and added again.
    pub fn start_anew(&mut self) -> anyhow::Result<()> {
        ensure!(self.process.ended()?.is_some(), "{} still runs", self.name);
        fs::remove_dir_all(&self.data_dir).with_context(|| format!("cannot remove {}", self.data_dir.display()))?;
        let mut spec = self.process.spec().clone();
        let state = spec.args.iter_mut().skip_while(|arg| *arg != "--initial-cluster-state").nth(1);
        *state.context("it has no --initial-cluster-state")? = "existing".to_owned();
        self.process = Process::start(spec)?;
        Ok(())
    }

    /// Waits until a linearizable get succeeds at this member, or its process has exited.
    pub async fn ready(&mut self, deadline: Instant) -> anyhow::Result<()> {
        const ATTEMPT: Duration = Duration::from_secs(2);
        const PAUSE: Duration = Duration::from_millis(30);
        let mut kv = self.client.connect_lazy();
        loop {
            if let Some(status) = self.process.ended()? {
                bail!("it exited ({status})\n{}", self.process.log_tail(15));
            }
            let request = RangeRequest { key: (&b"ready"[..]).into(), ..RangeRequest::default() };
            let why = match timeout(ATTEMPT, kv.range(request)).await {
                Ok(Ok(_)) => return Ok(()),
                Ok(Err(status)) => status.message().to_owned(),
                Err(_) => format!("no answer within {ATTEMPT:?}"),
            };
            if Instant::now() + PAUSE >= deadline {
                bail!("{}: {why}\n{}", self.client, self.process.log_tail(15));
            }
            sleep(PAUSE).await;
        }
    }
}

/// Starts an extra store. `peers` are the addresses of the members' cluster ports.
fn start_store(binary: &Binary, number: usize, peers: &[String], folder: &Path) -> anyhow::Result<Process> {
    ensure!(binary.system == System::Braid, "only braid has extra stores");
    let name = store_name(number);
    let home = folder.join(&name);
    fs::create_dir(&home).with_context(|| format!("cannot create the folder {}", home.display()))?;
    let (data_dir, url) = (home.join("data").display().to_string(), url(free_port()?));
    let flags = [
        ("--name", &name),
        ("--data-dir", &data_dir),
        ("--placement-endpoints", &peers.join(",")),
        ("--listen-peer-urls", &url),
    ];
    let flags = flags.into_iter().flat_map(|(flag, value)| [flag.to_owned(), value.clone()]);
    Process::start(Spec {
        name: format!("braid {name}"),
        program: binary.path.clone(),
        args: std::iter::once("store".to_owned()).chain(flags).collect(),
        env: Vec::new(),
        env_hidden_prefixes: vec!["BRAID_".into()],
        log: home.join("log"),
    })
}

fn store_name(number: usize) -> String {
    format!("store-{number}")
}

/// What differs from member to member.
struct Flags<'a> {
    name: &'a str,
    client: &'a str,
    /// Its address for other processes.
    listen: &'a str,
    /// The address that other processes connect to.
    peer: &'a str,
    cluster: &'a str,
    token: &'a str,
}

impl Flags<'_> {
    fn args(&self, system: System, data_dir: &Path, setup: &Setup) -> Vec<String> {
        let mut args = match system {
            System::Braid => vec!["server".to_owned()],
            System::Etcd => Vec::new(),
        };
        let data_dir = data_dir.to_string_lossy();
        let quota = setup.quota_bytes.to_string();
        for (flag, value) in [
            ("--name", self.name),
            ("--data-dir", &data_dir),
            ("--listen-client-urls", self.client),
            ("--advertise-client-urls", self.client),
            ("--listen-peer-urls", self.listen),
            ("--initial-advertise-peer-urls", self.peer),
            ("--initial-cluster", self.cluster),
            ("--initial-cluster-token", self.token),
            ("--initial-cluster-state", "new"),
            ("--quota-backend-bytes", &quota),
        ] {
            args.extend([flag.to_owned(), value.to_owned()]);
        }
        args.extend(setup.flags.iter().cloned());
        args
    }
}

fn url(port: u16) -> String {
    format!("http://127.0.0.1:{port}")
}

/// A folder for clusters, in `parent` or in the system's temporary folder. Refuses a file system in memory: a sync costs nothing there, so
/// every measurement would be wrong.
pub fn disk_folder(parent: Option<&Path>) -> anyhow::Result<tempfile::TempDir> {
    const TMPFS_MAGIC: rustix::fs::FsWord = 0x0102_1994;
    let parent = parent.map_or_else(std::env::temp_dir, Path::to_owned);
    let kind = rustix::fs::statfs(&parent).with_context(|| format!("cannot use the folder {}", parent.display()))?;
    ensure!(
        kind.f_type != TMPFS_MAGIC,
        "{} is in memory: give a folder on a real disk with --work-dir",
        parent.display()
    );
    let folder = tempfile::Builder::new().prefix("loadtest-").tempdir_in(&parent);
    folder.with_context(|| format!("cannot create a folder in {}", parent.display()))
}

#[cfg(test)]
mod tests;
