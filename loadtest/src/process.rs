//! Child processes for tests and for `compare`: their output goes to a file, and they can be killed, paused, resumed and restarted. None is
//! left behind.
//!
//! Every wait has a deadline, and it waits for the process itself (a pidfd) instead of sleeping.

use std::collections::VecDeque;
use std::fs::{File, OpenOptions};
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{Pid, PidfdFlags, Signal, WaitId, WaitIdOptions, kill_process, pidfd_open, waitid};

/// How to start a process. It is kept, so that the process can be restarted in the same way.
#[derive(Debug, Clone)]
pub struct ProcessSpec {
    /// Its name in errors.
    pub name: String,
    pub program: PathBuf,
    pub args: Vec<String>,
    /// Additional environment variables.
    pub env: Vec<(String, String)>,
    /// Our own environment variables with one of these prefixes are not passed on.
    pub env_hidden_prefixes: Vec<String>,
    /// Its standard output and standard error are appended to this file.
    pub log: PathBuf,
}

impl ProcessSpec {
    /// Starts in the control group with this directory. Moving it there afterwards is too late: a server reads its limits at once.
    pub fn in_group(self, group: &Path) -> Self {
        let script = r#"echo $$ > "$0/cgroup.procs" && exec "$@""#;
        let shell = ["-c".into(), script.into(), group.display().to_string(), self.program.display().to_string()];
        Self { program: "sh".into(), args: shell.into_iter().chain(self.args).collect(), ..self }
    }
}

/// A process that is killed when this is dropped.
#[derive(Debug)]
pub struct ChildProcess {
    spec: ProcessSpec,
    child: Child,
    /// Its exit status, if that is known. From then on, another process may have its process id.
    exit_status: Option<ExitStatus>,
    /// See `present_pid`.
    present_pid: Arc<AtomicU32>,
}

impl ChildProcess {
    /// Starts it.
    pub fn start(spec: ProcessSpec) -> anyhow::Result<Self> {
        let child = spawn(&spec)?;
        let present_pid = Arc::new(AtomicU32::new(child.id()));
        Ok(Self { spec, child, exit_status: None, present_pid })
    }

    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Its process id, which is updated when it is restarted. For code that must recognize the process from outside.
    pub fn present_pid(&self) -> Arc<AtomicU32> {
        Arc::clone(&self.present_pid)
    }

    /// How it was started.
    pub fn spec(&self) -> &ProcessSpec {
        &self.spec
    }

    /// Its exit status; none while it runs or is paused.
    pub fn exit_status(&mut self) -> anyhow::Result<Option<ExitStatus>> {
        if self.exit_status.is_none() {
            self.exit_status = self.child.try_wait().with_context(|| format!("cannot ask for {}", self.spec.name))?;
        }
        Ok(self.exit_status)
    }

    /// Fails with the end of its output if it has exited.
    pub fn check_running(&mut self) -> anyhow::Result<()> {
        match self.exit_status()? {
            Some(status) => bail!("{} exited ({status}); {}", self.spec.name, self.log_tail(15)),
            None => Ok(()),
        }
    }

    /// Kills it with kill -9, even if it is paused. Returns when it has exited.
    pub fn kill(&mut self) -> anyhow::Result<()> {
        if self.exit_status()?.is_none() {
            self.signal(Signal::KILL)?;
            self.exit_status = Some(self.child.wait().with_context(|| format!("cannot wait for {}", self.spec.name))?);
        }
        Ok(())
    }

    /// Sends SIGTERM; see `wait`.
    pub fn terminate(&mut self) -> anyhow::Result<()> {
        self.signal(Signal::TERM)
    }

    /// Terminates it, and waits until it has exited.
    pub fn stop(&mut self, within: Duration) -> anyhow::Result<ExitStatus> {
        self.terminate()?;
        self.wait(within)
    }

    /// Pauses it at any point, with its memory and connections (SIGSTOP). Returns when it has stopped.
    pub fn pause(&mut self) -> anyhow::Result<()> {
        self.signal(Signal::STOP)?;
        let options = WaitIdOptions::STOPPED | WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
        waitid(WaitId::Pid(self.raw_pid()), options).with_context(|| format!("cannot wait for {}", self.spec.name))?;
        Ok(())
    }

    /// Resumes it after `pause`.
    pub fn resume(&mut self) -> anyhow::Result<()> {
        self.signal(Signal::CONT)
    }

    /// Waits until it exits by itself.
    pub fn wait(&mut self, within: Duration) -> anyhow::Result<ExitStatus> {
        if let Some(status) = self.exit_status()? {
            return Ok(status);
        }
        let name = &self.spec.name;
        match wait_within(&mut self.child, within).with_context(|| format!("cannot wait for {name}"))? {
            Some(status) => {
                self.exit_status = Some(status);
                Ok(status)
            }
            None => bail!("{name} (process {}) did not exit within {within:?}\n{}", self.pid(), self.log_tail(10)),
        }
    }

    /// Starts it again in the same way. It must have exited.
    pub fn restart(&mut self) -> anyhow::Result<()> {
        ensure!(self.exit_status()?.is_some(), "{} still runs: kill it before it is started again", self.spec.name);
        self.child = spawn(&self.spec)?;
        self.present_pid.store(self.child.id(), Ordering::Relaxed);
        self.exit_status = None;
        Ok(())
    }

    /// The last lines of its output.
    pub fn log_tail(&self, lines: usize) -> String {
        let path = self.spec.log.display();
        let Ok(file) = File::open(&self.spec.log) else { return format!("({path} cannot be read)") };
        let mut tail = VecDeque::with_capacity(lines + 1);
        for line in BufReader::new(file).split(b'\n').map_while(Result::ok) {
            tail.push_back(String::from_utf8_lossy(&line).into_owned());
            if tail.len() > lines {
                tail.pop_front();
            }
        }
        format!("last lines of {path}:\n{}", Vec::from(tail).join("\n"))
    }

    fn signal(&mut self, signal: Signal) -> anyhow::Result<()> {
        let name = self.spec.name.clone();
        if let Some(status) = self.exit_status()? {
            bail!("{name} has already exited: {status}\n{}", self.log_tail(10));
        }
        kill_process(self.raw_pid(), signal).with_context(|| format!("cannot signal {name}"))
    }

    fn raw_pid(&self) -> Pid {
        pid_of(&self.child)
    }
}

impl Drop for ChildProcess {
    fn drop(&mut self) {
        // An error means that it has already exited. It cannot be reported here anyway.
        let _ = self.kill();
    }
}

/// Waits until a child has exited. None: it is still running after `within`.
pub fn wait_within(child: &mut Child, within: Duration) -> std::io::Result<Option<ExitStatus>> {
    if let Some(status) = child.try_wait()? {
        return Ok(Some(status));
    }
    let pidfd = pidfd_open(pid_of(child), PidfdFlags::empty())?;
    let timeout = Timespec { tv_sec: within.as_secs().cast_signed(), tv_nsec: within.subsec_nanos().into() };
    if poll(&mut [PollFd::new(&pidfd, PollFlags::IN)], Some(&timeout))? == 0 {
        return Ok(None);
    }
    child.wait().map(Some)
}

fn pid_of(child: &Child) -> Pid {
    Pid::from_raw(child.id().cast_signed()).expect("a child's process id is not 0")
}

fn spawn(spec: &ProcessSpec) -> anyhow::Result<Child> {
    let log = OpenOptions::new().create(true).append(true).open(&spec.log);
    let log = log.with_context(|| format!("cannot write the log {}", spec.log.display()))?;
    let mut command = Command::new(&spec.program);
    command.args(&spec.args).stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
    for (name, _) in std::env::vars_os() {
        let hidden = |prefix: &String| name.to_string_lossy().starts_with(prefix.as_str());
        if spec.env_hidden_prefixes.iter().any(hidden) {
            command.env_remove(name);
        }
    }
    command.envs(spec.env.iter().map(|(name, value)| (name, value)));
    command.spawn().with_context(|| format!("cannot start {} ({})", spec.name, spec.program.display()))
}

/// A free TCP port of 127.0.0.1.
pub fn free_port() -> anyhow::Result<u16> {
    Ok(braid_scripts::ports::free_port()?)
}

#[cfg(test)]
mod tests;
