//! The processes that can be broken: members that were started here, or those of a running cluster, known by their process ids.
//!
//! To pause a member of a running cluster, the process id is enough. To kill it, a command is needed that starts it again. The new process
//! belongs to the cluster and continues after this program has ended.

use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use braid_proto::etcd::etcdserverpb::RangeRequest;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{Pid, PidfdFlags, Signal, kill_process, pidfd_open};
use tokio::time::{Instant, sleep, timeout};

use super::FaultType;
use super::member_faults::stall::EXTRA_STORES_MIN;
use super::recovery::NoRecovery;
use crate::client::EndpointAddress;
use crate::cluster::ProcessCluster;

/// How long a process may take to exit.
pub const END: Duration = Duration::from_secs(60);
/// How long a member may take to respond again.
pub const READY: Duration = Duration::from_secs(90);

/// Why some faults only work with clusters that are started here.
const NOT_OWN: &str = "this needs members that loadtest starts itself: give --braid-bin or --etcd-bin";

/// All members that can be broken.
#[derive(Debug)]
pub enum FaultTargets {
    /// Started here.
    Own(ProcessCluster),
    /// Members of a running cluster; empty if their processes are unknown.
    Running(Vec<RunningMember>),
}

/// A member of a running cluster.
#[derive(Debug)]
pub struct RunningMember {
    /// Where it listens for clients.
    pub endpoint: EndpointAddress,
    pid: Pid,
    /// The shell command that starts it again, in the foreground.
    command: Option<String>,
    /// The process, if it was started here. It must be waited for after it was killed.
    child: Option<Child>,
}

impl RunningMember {
    /// A member by its process id, which must exist.
    pub fn new(endpoint: EndpointAddress, pid: u32, command: Option<String>) -> anyhow::Result<Self> {
        let raw = i32::try_from(pid).ok().and_then(Pid::from_raw);
        let pid = raw.with_context(|| format!("{pid} is not a process id"))?;
        pidfd_open(pid, PidfdFlags::empty()).with_context(|| format!("there is no process {pid}"))?;
        Ok(Self { endpoint, pid, command, child: None })
    }

    fn signal(&self, signal: Signal) -> anyhow::Result<()> {
        kill_process(self.pid, signal).with_context(|| format!("cannot signal process {}", self.pid))
    }

    /// Signals it and waits until it has exited.
    fn end(&mut self, signal: Signal) -> anyhow::Result<()> {
        let pidfd = pidfd_open(self.pid, PidfdFlags::empty())
            .with_context(|| format!("process {} exited by itself", self.pid))?;
        self.signal(signal)?;
        let limit = Timespec { tv_sec: END.as_secs().cast_signed(), tv_nsec: 0 };
        let mut fds = [PollFd::new(&pidfd, PollFlags::IN)];
        ensure!(poll(&mut fds, Some(&limit))? > 0, "process {} did not exit within {END:?}", self.pid);
        if let Some(mut child) = self.child.take() {
            child.wait().context("cannot wait for a member")?;
        }
        Ok(())
    }

    fn start(&mut self) -> anyhow::Result<()> {
        let Some(command) = &self.command else { bail!("there is no command to restart {}", self.endpoint) };
        let mut shell = Command::new("sh");
        // In its own process group, so that a signal that ends this program does not end the cluster's member.
        shell.arg("-c").arg(format!("exec {command}")).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        let child = shell.process_group(0).spawn().with_context(|| format!("cannot start {command:?}"))?;
        let raw = i32::try_from(child.id()).ok().and_then(Pid::from_raw);
        self.pid = raw.context("a process without an id")?;
        self.child = Some(child);
        Ok(())
    }

    /// Waits until it answers a linearizable get.
    async fn ready(&mut self) -> anyhow::Result<()> {
        const ATTEMPT: Duration = Duration::from_secs(2);
        const PAUSE: Duration = Duration::from_millis(50);
        let mut kv = self.endpoint.connect_lazy();
        let deadline = Instant::now() + READY;
        loop {
            if let Some(status) = self.child.as_mut().map(Child::try_wait).transpose()?.flatten() {
                bail!("it exited at once ({status}): its command must stay in the foreground");
            }
            let request = RangeRequest { key: (&b"ready"[..]).into(), ..RangeRequest::default() };
            let why = match timeout(ATTEMPT, kv.range(request)).await {
                Ok(Ok(_)) => return Ok(()),
                Ok(Err(status)) => status.message().to_owned(),
                Err(_) => format!("no answer within {ATTEMPT:?}"),
            };
            ensure!(Instant::now() < deadline, "{}: {why}", self.endpoint);
            sleep(PAUSE).await;
        }
    }
}

impl FaultTargets {
    /// Members that can be broken.
    pub fn count(&self) -> usize {
        match self {
            Self::Own(cluster) => cluster.members.len(),
            Self::Running(members) => members.len(),
        }
    }

    /// The cluster, if it was started here.
    pub fn own(&mut self) -> anyhow::Result<&mut ProcessCluster> {
        match self {
            Self::Own(cluster) => Ok(cluster),
            Self::Running(_) => bail!(NOT_OWN),
        }
    }

    /// Why a fault is impossible for these processes, if it is.
    pub fn unsupported_reason(&self, fault: FaultType) -> Option<String> {
        match (self, fault) {
            (_, FaultType::Split | FaultType::TransferLeader | FaultType::MovePeer) => None,
            (Self::Own(cluster), FaultType::EmptyFolder | FaultType::FullDisk) if cluster.has_separate_roles() => {
                Some("this needs servers, not --separate-roles".into())
            }
            (Self::Own(cluster), FaultType::NoPlacement) if !cluster.has_separate_roles() => {
                (cluster.members.len() < 3 || cluster.stores.len() < EXTRA_STORES_MIN).then(|| {
                    format!("this needs --separate-roles, or three servers and --extra-stores {EXTRA_STORES_MIN}")
                })
            }
            (Self::Own(cluster), FaultType::EmptyFolder) => (cluster.members.len() < 3).then(|| {
                "this needs at least three members: with fewer, no other member has the directory's data".into()
            }),
            (Self::Own(cluster), FaultType::FullDisk | FaultType::HungDisk) => {
                cluster.disks.is_empty().then(|| "the members were started without disks of their own".into())
            }
            (Self::Own(cluster), FaultType::Cut | FaultType::BrokenLink) => (cluster.members.len() < 2
                || cluster.relays.is_none())
            .then(|| "this needs at least two members, with relays between them".into()),
            (Self::Own(_), _) => None,
            (Self::Running(_), FaultType::EmptyFolder | FaultType::FullDisk | FaultType::Cut) => Some(NOT_OWN.into()),
            (Self::Running(_), FaultType::BrokenLink | FaultType::HungDisk | FaultType::NoPlacement) => {
                Some(NOT_OWN.into())
            }
            (Self::Running(members), _) if members.is_empty() => {
                Some("give the members' process ids with --pids, in the order of --endpoints".into())
            }
            (Self::Running(_), FaultType::Pause) => None,
            (Self::Running(members), FaultType::Kill | FaultType::Restart) => {
                let startable = members.iter().all(|member| member.command.is_some());
                (!startable).then(|| "give the commands that start the members with --restart-command, one each".into())
            }
        }
    }

    /// The name of a member.
    pub fn name(&self, number: usize) -> String {
        match self {
            Self::Own(cluster) => cluster.members[number].name.clone(),
            Self::Running(members) => members[number].endpoint.to_string(),
        }
    }

    /// Kills it with kill -9, and waits until it has exited.
    pub fn kill(&mut self, number: usize) -> anyhow::Result<()> {
        match self {
            Self::Own(cluster) => cluster.members[number].process.kill(),
            Self::Running(members) => members[number].end(Signal::KILL),
        }
    }

    /// Terminates it, and waits until it has exited.
    pub fn stop(&mut self, number: usize) -> anyhow::Result<()> {
        match self {
            Self::Own(cluster) => cluster.members[number].process.stop(END).map(drop),
            Self::Running(members) => members[number].end(Signal::TERM),
        }
    }

    /// Starts it again.
    pub fn start(&mut self, number: usize) -> anyhow::Result<()> {
        match self {
            Self::Own(cluster) => cluster.members[number].process.restart(),
            Self::Running(members) => members[number].start(),
        }
    }

    /// Pauses it.
    pub fn pause(&mut self, number: usize) -> anyhow::Result<()> {
        match self {
            Self::Own(cluster) => cluster.members[number].process.pause(),
            Self::Running(members) => members[number].signal(Signal::STOP),
        }
    }

    /// Resumes it.
    pub fn resume(&mut self, number: usize) -> anyhow::Result<()> {
        match self {
            Self::Own(cluster) => cluster.members[number].process.resume(),
            Self::Running(members) => members[number].signal(Signal::CONT),
        }
    }

    /// Waits until it answers a linearizable get.
    pub async fn ready(&mut self, number: usize) -> anyhow::Result<()> {
        let gone = format!("{} does not recover", self.name(number));
        match self {
            Self::Own(cluster) => {
                let ready = cluster.members[number].ready(Instant::now() + READY).await;
                ready.context(NoRecovery(gone))
            }
            // The command may be wrong.
            Self::Running(members) => members[number].ready().await.context(gone),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sleeper() -> Child {
        Command::new("sleep").arg("600").stdin(Stdio::null()).spawn().unwrap()
    }

    fn member(pid: u32, command: Option<&str>) -> RunningMember {
        RunningMember::new("127.0.0.1:1".parse().unwrap(), pid, command.map(str::to_owned)).unwrap()
    }

    #[test]
    fn a_running_process_is_paused_killed_and_started_by_its_command() {
        let mut outside = sleeper();
        let mut member = member(outside.id(), Some("sleep 600"));
        member.signal(Signal::STOP).unwrap();
        member.signal(Signal::CONT).unwrap();
        let reaper = std::thread::spawn(move || outside.wait().unwrap());
        member.end(Signal::KILL).unwrap();
        assert!(!reaper.join().unwrap().success());
        member.start().unwrap();
        member.end(Signal::TERM).unwrap();
        assert!(member.child.is_none());
    }

    #[test]
    fn what_is_missing_for_a_fault_is_said() {
        let none = FaultTargets::Running(Vec::new());
        assert!(none.unsupported_reason(FaultType::Pause).unwrap().contains("--pids"));
        assert_eq!(none.unsupported_reason(FaultType::Split), None);
        for fault in [FaultType::EmptyFolder, FaultType::FullDisk, FaultType::Cut] {
            assert!(none.unsupported_reason(fault).unwrap().contains("--braid-bin"));
        }
        let own = std::process::id();
        let without = FaultTargets::Running(vec![member(own, None)]);
        assert!(without.unsupported_reason(FaultType::Kill).unwrap().contains("--restart-command"));
        assert_eq!(without.unsupported_reason(FaultType::Pause), None);
        assert_eq!(FaultTargets::Running(vec![member(own, Some("true"))]).unsupported_reason(FaultType::Restart), None);
        let gone = RunningMember::new("127.0.0.1:1".parse().unwrap(), 4_000_000, None);
        assert!(gone.unwrap_err().to_string().contains("no process"));
    }
}
