//! Starts every process of a local cluster: members, extra stores, and commands of braid. Each gets its log and its memory limit here.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::Context;

use super::cgroup::{MemoryCgroup, ROOT};
use super::{Binary, ClusterSetup, MemberCommandLine, MemberProcess};
use crate::client::EndpointAddress;
use crate::process::{ChildProcess, ProcessSpec};

/// What a cluster was started with. Stores that join later need it too.
#[derive(Debug)]
pub(super) struct Launcher {
    pub binary: Binary,
    pub setup: ClusterSetup,
    pub dir: PathBuf,
}

/// A command of braid. It is killed when this is dropped.
#[derive(Debug)]
pub struct RunningCommand {
    pub process: ChildProcess,
    /// Dropped after `process`, because only an empty control group can be removed.
    _limit: Option<MemoryCgroup>,
}

impl Launcher {
    /// Creates the directory of a member. It may exist only if the setup continues an earlier cluster.
    pub fn create_home(&self, name: &str) -> anyhow::Result<PathBuf> {
        let home = self.dir.join(name);
        if self.setup.peer_ports.is_none() || !home.is_dir() {
            fs::create_dir(&home).with_context(|| format!("cannot create the directory {}", home.display()))?;
        }
        Ok(home)
    }

    /// Starts a member whose directory exists. `flags` follow those of `line`.
    pub fn start_member(
        &self,
        line: MemberCommandLine<'_>,
        flags: Vec<String>,
        client: EndpointAddress,
    ) -> anyhow::Result<MemberProcess> {
        let MemberCommandLine { role, name, data_dir, .. } = line;
        let args = [line.args(self.binary.system), flags].concat();
        let (process, limit) = self.start(name, args, self.dir.join(name).join("log"))?;
        Ok(MemberProcess { name: name.to_owned(), role, client, data_dir: data_dir.to_owned(), process, limit })
    }

    pub fn start_command(&self, name: &str, args: Vec<String>) -> anyhow::Result<RunningCommand> {
        let (process, _limit) = self.start(name, args, self.dir.join(format!("{name}.log")))?;
        Ok(RunningCommand { process, _limit })
    }

    /// The output goes to `default_log`, unless the setup has a directory for all logs.
    fn start(
        &self,
        name: &str,
        args: Vec<String>,
        default_log: PathBuf,
    ) -> anyhow::Result<(ChildProcess, Option<MemoryCgroup>)> {
        let limit = self.setup.memory_bytes.map(|bytes| MemoryCgroup::new(Path::new(ROOT), name, bytes)).transpose();
        let limit = limit.context("cannot set the memory limit of --memory-mib")?;
        let spec = ProcessSpec {
            name: format!("{} {name}", self.binary.system),
            program: self.binary.path.clone(),
            args,
            env: self.setup.env.clone(),
            env_hidden_prefixes: vec!["ETCD_".into(), "BRAID_".into()],
            log: self.setup.logs.as_ref().map_or(default_log, |logs| logs.join(format!("{name}.log"))),
        };
        let process = ChildProcess::start(match &limit {
            Some(limit) => spec.in_group(limit.dir()),
            None => spec,
        })?;
        Ok((process, limit))
    }
}
