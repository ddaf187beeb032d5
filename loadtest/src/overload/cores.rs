//! One core for the servers and another for the clients, so that a flood takes no CPU time from the servers that it measures.
//!
//! Threads and processes inherit the cores of the thread that starts them. So a server sees one core from its start, and sizes its pools by
//! it.

use anyhow::{Context, bail};
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};

/// The two cores.
#[derive(Debug, Clone, Copy)]
pub struct Cores {
    servers: usize,
    clients: usize,
}

impl Cores {
    /// Takes the first two cores that this thread may use, and moves it to the second.
    pub fn take() -> anyhow::Result<Self> {
        let allowed = sched_getaffinity(None).context("cannot find the cores of this process")?;
        let mut cores = (0..CpuSet::MAX_CPU).filter(|&core| allowed.is_set(core));
        let (Some(servers), Some(clients)) = (cores.next(), cores.next()) else {
            bail!("this process may use only one core: it needs one for the servers and one for the clients");
        };
        move_to(clients)?;
        Ok(Self { servers, clients })
    }

    /// Calls `start` on the servers' core.
    pub(super) fn of_servers<T>(self, start: impl FnOnce() -> anyhow::Result<T>) -> anyhow::Result<T> {
        move_to(self.servers)?;
        let started = start();
        move_to(self.clients)?;
        started
    }
}

fn move_to(core: usize) -> anyhow::Result<()> {
    let mut set = CpuSet::new();
    set.set(core);
    sched_setaffinity(None, &set).with_context(|| format!("cannot move to core {core}"))
}
