//! A local cluster of members that take etcd's flags: real etcd, or `braid server`. With separate roles, each process of braid is a member.
//!
//! A member's directory is `<cluster folder>/<name>`: `data` is its data dir, `log` contains its output. Members listen on free ports of
//! 127.0.0.1.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use braid_proto::etcd::etcdserverpb::RangeRequest;
use tokio::time::{Instant, sleep, timeout};

use crate::admin::AdminEndpoint;
use crate::client::EndpointAddress;
use crate::disk::{Medium, MountedDisk};
use crate::metrics;
use crate::process::{ChildProcess, free_port};
use crate::relay::Relays;
use crate::resources;

mod binary;
mod cgroup;
mod command_line;
mod launcher;
mod role;
mod secure;
mod stores;

pub use binary::{Binary, System, progress_flag};
pub use cgroup::MemoryCgroup;
pub use command_line::MemberCommandLine;
use launcher::Launcher;
pub use launcher::RunningCommand;
pub use role::ProcessRole;

/// How to set up a cluster, except for its location.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterSetup {
    pub members: usize,
    /// In place of each `braid server`, start a proxy, a placement member and a store. Does not work with `secure`.
    pub separate_roles: bool,
    /// With separate roles: how many proxies, placement members and stores there are, if not `members` of each.
    pub role_counts: Option<[usize; 3]>,
    /// With separate roles: the replicas of each region, if not one for each member up to three.
    pub replicas: Option<usize>,
    /// `--quota-backend-bytes` of each.
    pub quota_bytes: u64,
    /// Further flags of each.
    pub flags: Vec<String>,
    /// Further flags of members that serve clients.
    pub proxy_flags: Vec<String>,
    /// Further flags of the members of placement.
    pub placement_flags: Vec<String>,
    /// Additional environment variables of each, and of the extra stores.
    pub env: Vec<(String, String)>,
    /// `braid store` processes in addition to the members.
    pub stores: usize,
    /// Further flags of these extra stores.
    pub store_flags: Vec<String>,
    /// Processes connect to the members through relays, so that traffic between members can be blocked. The cluster must then be started
    /// inside a runtime.
    pub relays: bool,
    /// Members use TLS for clients and for each other, and require users to log in. Does not work with extra stores.
    pub secure: bool,
    /// Each member's data is on a small disk of its own, `<its folder>/disk`.
    pub disks: Option<Medium>,
    /// The peer port of each member but the proxies. With these, the directory may hold a cluster that had the same ones, which then
    /// continues.
    pub peer_ports: Option<Vec<u16>>,
    /// The memory limit of each process, including its page cache. Needs root.
    pub memory_bytes: Option<u64>,
    /// The output of each process goes to `<name>.log` in this directory, instead of its own.
    pub logs: Option<PathBuf>,
}

impl Default for ClusterSetup {
    /// Three members, etcd's largest recommended quota.
    fn default() -> Self {
        Self {
            members: 3,
            separate_roles: false,
            role_counts: None,
            replicas: None,
            quota_bytes: 8 << 30,
            flags: Vec::new(),
            proxy_flags: Vec::new(),
            placement_flags: Vec::new(),
            env: Vec::new(),
            stores: 0,
            store_flags: Vec::new(),
            relays: false,
            secure: false,
            disks: None,
            peer_ports: None,
            memory_bytes: None,
            logs: None,
        }
    }
}

impl ClusterSetup {
    /// Separate processes with three replicas, for a cluster that grows: all its stores are extra stores.
    pub fn growing(proxies: usize, placements: usize, stores: usize) -> Self {
        let role_counts = Some([proxies, placements, 0]);
        Self { separate_roles: true, role_counts, replicas: Some(3), stores, ..Self::default() }
    }

    /// The role and name of each member.
    fn roles(&self) -> Vec<(ProcessRole, String)> {
        let roles: &[ProcessRole] = if self.separate_roles {
            &[ProcessRole::Proxy, ProcessRole::Placement, ProcessRole::Store]
        } else {
            &[ProcessRole::Server]
        };
        let counts = roles.iter().zip(self.role_counts.unwrap_or([self.members; 3]));
        counts.flat_map(|(role, count)| (1..=count).map(move |number| (*role, role.name(number)))).collect()
    }

    /// The flags of a member besides its [`MemberCommandLine`]. `cluster` and `token` are those of a new cluster.
    fn flags_of(&self, role: ProcessRole, cluster: &str, token: &str) -> Vec<String> {
        let mut flags = Vec::new();
        if role.includes(ProcessRole::Placement) {
            let new =
                ["--initial-cluster", cluster, "--initial-cluster-token", token, "--initial-cluster-state", "new"];
            flags.extend(new.map(str::to_owned));
        }
        if role == ProcessRole::Placement {
            flags.extend(["--replicas".to_owned(), self.replicas.unwrap_or(self.members.min(3)).to_string()]);
        }
        flags.extend(self.proxy_flags.iter().filter(|_| role.includes(ProcessRole::Proxy)).cloned());
        flags.extend(self.placement_flags.iter().filter(|_| role.includes(ProcessRole::Placement)).cloned());
        flags.extend(self.flags.iter().cloned());
        flags
    }

    /// The port at which each member listens for other processes. A proxy does not use its port.
    fn listening_ports(&self, roles: &[(ProcessRole, String)]) -> anyhow::Result<Vec<u16>> {
        let mut given = self.peer_ports.as_ref().map(|ports| ports.iter().copied());
        let port = |(role, name): &(ProcessRole, String)| match &mut given {
            Some(given) if *role != ProcessRole::Proxy => {
                given.next().with_context(|| format!("{name} has no peer port"))
            }
            _ => free_port(),
        };
        roles.iter().map(port).collect()
    }
}

/// One member.
#[derive(Debug)]
pub struct MemberProcess {
    pub name: String,
    /// What it does.
    pub role: ProcessRole,
    /// Where clients reach it; its cluster port if it serves none.
    pub client: EndpointAddress,
    pub data_dir: PathBuf,
    pub process: ChildProcess,
    /// Dropped after `process`, because only an empty control group can be removed.
    pub limit: Option<MemoryCgroup>,
}

/// A running cluster. Its members are killed when it is dropped; its files stay.
#[derive(Debug)]
pub struct ProcessCluster {
    /// The program that runs.
    pub system: System,
    /// The members, first those that serve clients.
    pub members: Vec<MemberProcess>,
    /// The URL at which other processes reach each member of placement, or of etcd.
    pub peers: Vec<String>,
    /// Extra stores, which clients do not connect to.
    pub stores: Vec<MemberProcess>,
    /// Relays between the members, if requested.
    pub relays: Option<Relays>,
    launcher: Box<Launcher>,
    /// Whether clients must log in, and their user still has to be created.
    lacks_users: bool,
    /// The disk of each member with data, by its number, if requested. They are dropped after the processes that use them.
    pub disks: BTreeMap<usize, MountedDisk>,
}

impl ProcessCluster {
    /// Starts a new cluster in a directory, which must not hold one yet, except with `ClusterSetup::peer_ports`.
    pub fn start(binary: &Binary, setup: &ClusterSetup, dir: &Path) -> anyhow::Result<Self> {
        ensure!(setup.members > 0, "a cluster has at least one member");
        let may_separate = binary.system == System::Braid && !setup.secure;
        ensure!(!setup.separate_roles || may_separate, "separate roles can only be started for braid without TLS");
        let roles = setup.roles();
        let clients = roles.iter().map(|_| free_port()).collect::<anyhow::Result<Vec<u16>>>()?;
        let listening = setup.listening_ports(&roles)?;
        ensure!(!setup.secure || setup.stores == 0, "extra stores can only be started without TLS");
        let (tls, secure) = setup.secure.then(|| secure::certificates(dir)).transpose()?.unzip();
        let url = |port| if setup.secure { format!("https://127.0.0.1:{port}") } else { url(port) };
        let relays = setup.relays.then(|| Relays::start(&listening)).transpose()?;
        let dialled = relays.as_ref().map_or(&listening[..], Relays::ports);
        let placement = roles.iter().zip(dialled).filter(|((role, _), _)| role.includes(ProcessRole::Placement));
        let (peers, cluster): (Vec<_>, Vec<_>) =
            placement.map(|((_, name), port)| (url(*port), format!("{name}={}", url(*port)))).unzip();
        let cluster = cluster.join(",");
        let token = dir.file_name().unwrap_or(OsStr::new("cluster")).to_string_lossy().into_owned();
        let launcher = Box::new(Launcher { binary: binary.clone(), setup: setup.clone(), dir: dir.to_owned() });
        // In this order, so that no process is left on a disk that is removed if the start fails.
        let mut disks = BTreeMap::new();
        let mut members = Vec::new();
        for (number, (role, name)) in roles.into_iter().enumerate() {
            let home = launcher.create_home(&name)?;
            let data_dir = match setup.disks {
                Some(medium) if role != ProcessRole::Proxy => {
                    disks.insert(number, MountedDisk::mount(&home.join("disk"), medium)?);
                    home.join("disk/data")
                }
                _ => home.join("data"),
            };
            let (listen, peer) = (url(listening[number]), url(dialled[number]));
            let client = if role.includes(ProcessRole::Proxy) { url(clients[number]) } else { listen.clone() };
            let line = MemberCommandLine {
                role,
                name: &name,
                data_dir: &data_dir,
                client: &client,
                listen: &listen,
                advertised: Some(&peer),
                placement: &peers,
                quota_bytes: Some(setup.quota_bytes),
            };
            let flags = [setup.flags_of(role, &cluster, &token), secure.clone().unwrap_or_default()].concat();
            let endpoint = match &tls {
                Some(tls) => EndpointAddress::secure(client.clone(), Arc::clone(tls)),
                None => client.parse().map_err(anyhow::Error::msg)?,
            };
            members.push(launcher.start_member(line, flags, endpoint)?);
        }
        let mut cluster = Self {
            system: binary.system,
            members,
            peers,
            stores: Vec::new(),
            relays,
            disks,
            launcher,
            lacks_users: setup.secure,
        };
        for _ in 0..setup.stores {
            cluster.add_store()?;
        }
        if let Some(relays) = &cluster.relays {
            relays.set_callers(cluster.processes().map(|member| member.process.present_pid()).collect());
        }
        Ok(cluster)
    }

    /// Waits until a linearizable get succeeds at every member. If clients must log in, this creates the users.
    pub async fn ready(&mut self, within: Duration) -> anyhow::Result<()> {
        let deadline = Instant::now() + within;
        for member in &mut self.members {
            member.ready(deadline).await.with_context(|| format!("{} is not ready", member.process.spec().name))?;
        }
        if self.lacks_users {
            let token = secure::log_in(&self.members[0].client).await.context("cannot create the users")?;
            for member in &mut self.members {
                member.client = member.client.clone().with_token(&token)?;
            }
            self.lacks_users = false;
        }
        Ok(())
    }

    /// Fails if a process has exited.
    pub fn check(&mut self) -> anyhow::Result<()> {
        self.processes_mut().try_for_each(|member| member.process.check_running())
    }

    /// Starts a command of braid with the endpoints of the cluster. `name` is that of its log.
    pub fn start_command(&self, name: &str, args: &[&str]) -> anyhow::Result<RunningCommand> {
        let endpoints = self.endpoints().iter().map(EndpointAddress::url).collect::<Vec<_>>().join(",");
        let line = args.iter().copied().chain(["--endpoints", &endpoints]).map(str::to_owned);
        self.launcher.start_command(name, line.collect())
    }

    /// The members, and then the extra stores.
    pub fn processes(&self) -> impl Iterator<Item = &MemberProcess> {
        self.members.iter().chain(&self.stores)
    }

    /// The same as [`Self::processes`], to stop or restart them.
    pub fn processes_mut(&mut self) -> impl Iterator<Item = &mut MemberProcess> {
        self.members.iter_mut().chain(&mut self.stores)
    }

    /// braid's admin service at the first member.
    pub async fn admin(&self) -> anyhow::Result<AdminEndpoint> {
        AdminEndpoint::connect(&self.members[0].client).await
    }

    /// The numbers of the members that do the work of a role.
    pub fn with_role(&self, role: ProcessRole) -> Vec<usize> {
        (0..self.members.len()).filter(|number| self.members[*number].role.includes(role)).collect()
    }

    /// Whether proxies, placement and stores are processes of their own.
    pub fn has_separate_roles(&self) -> bool {
        self.members[0].role != ProcessRole::Server
    }

    /// The name of a process. The members are numbered first, then the extra stores.
    pub fn process_name(&self, number: usize) -> String {
        match self.members.get(number) {
            Some(member) => member.name.clone(),
            None => self.stores[number - self.members.len()].name.clone(),
        }
    }

    /// Where clients reach the members.
    pub fn endpoints(&self) -> Vec<EndpointAddress> {
        self.with_role(ProcessRole::Proxy).into_iter().map(|number| self.members[number].client.clone()).collect()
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

impl MemberProcess {
    /// Starts it with an empty directory, as a new member of the running cluster. It must have exited, and have been removed and added
    /// again.
    pub fn start_anew(&mut self) -> anyhow::Result<()> {
        ensure!(self.process.exit_status()?.is_some(), "{} still runs", self.name);
        fs::remove_dir_all(&self.data_dir).with_context(|| format!("cannot remove {}", self.data_dir.display()))?;
        let mut spec = self.process.spec().clone();
        let state = spec.args.iter_mut().skip_while(|arg| *arg != "--initial-cluster-state").nth(1);
        *state.context("it has no --initial-cluster-state")? = "existing".to_owned();
        self.process = ChildProcess::start(spec)?;
        Ok(())
    }

    /// Waits until a linearizable get succeeds at this member, or its process has exited. One without clients is asked for its `/health`.
    pub async fn ready(&mut self, deadline: Instant) -> anyhow::Result<()> {
        const ATTEMPT: Duration = Duration::from_secs(2);
        const PAUSE: Duration = Duration::from_millis(30);
        let mut kv = self.client.connect_lazy();
        loop {
            if let Some(status) = self.process.exit_status()? {
                bail!("it exited ({status})\n{}", self.process.log_tail(15));
            }
            let request = RangeRequest { key: (&b"ready"[..]).into(), ..RangeRequest::default() };
            let attempt = async {
                match self.role.includes(ProcessRole::Proxy) {
                    true => kv.range(request).await.map(drop).map_err(|status| status.message().to_owned()),
                    false => metrics::check(&self.client, "/health").await.map_err(|error| format!("{error:#}")),
                }
            };
            let why = match timeout(ATTEMPT, attempt).await {
                Ok(Ok(())) => return Ok(()),
                Ok(Err(why)) => why,
                Err(_) => format!("no answer within {ATTEMPT:?}"),
            };
            if Instant::now() + PAUSE >= deadline {
                bail!("{}: {why}\n{}", self.client, self.process.log_tail(15));
            }
            sleep(PAUSE).await;
        }
    }
}

fn url(port: u16) -> String {
    format!("http://127.0.0.1:{port}")
}

/// A directory for clusters, in `parent` or in the system's temporary directory. Rejects a file system in memory: a sync costs nothing
/// there, so every measurement would be wrong.
pub fn disk_dir(parent: Option<&Path>) -> anyhow::Result<tempfile::TempDir> {
    const TMPFS_MAGIC: rustix::fs::FsWord = 0x0102_1994;
    let parent = parent.map_or_else(std::env::temp_dir, Path::to_owned);
    let kind = rustix::fs::statfs(&parent).with_context(|| format!("cannot use the directory {}", parent.display()))?;
    ensure!(
        kind.f_type != TMPFS_MAGIC,
        "{} is in memory: give a directory on a real disk with --work-dir",
        parent.display()
    );
    let dir = tempfile::Builder::new().prefix("loadtest-").tempdir_in(&parent);
    dir.with_context(|| format!("cannot create a directory in {}", parent.display()))
}

#[cfg(test)]
mod tests;
