//! What a steady client notices when one of three servers restarts or crashes, in braid or etcd.
//!
//! The client is connected to another server than the one that stops, because failover between endpoints depends on the client library.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, ensure};
use braid_world::backoff::Backoff;
use tokio::time::{Instant, sleep};

pub use super::small_cluster::KEYS;
use super::small_cluster::{SmallCluster, TIMEOUT};
use super::traffic::TrafficWindow;
use crate::cluster::{Binary, ClusterSetup, MemberProcess, System};
use crate::faults::leaders;
use crate::sync_probe::SyncProbe;
use crate::{markdown, metrics};

const SERVERS: usize = 3;
const WARM_UP: Duration = Duration::from_secs(1);

/// The parameters of a run.
#[derive(Debug, Clone, Copy)]
pub struct RestartsPlan {
    /// Of braid.
    pub regions: u64,
    /// Requests per second.
    pub rate: u32,
    /// How long the measurement continues after a kill, or after a restarted server is ready.
    pub observe: Duration,
}

/// The first lines of the Markdown table.
pub fn header() -> String {
    let titles = "Event | System | Requests | p99, ms | Longest request, ms | Longest watch event, ms | Longest bare sync, ms | Requests over 100 ms | Failed";
    markdown::table_header(2, titles)
}

/// Measures one system, and passes each row of the table to `on_row`. Fails if a get or an event is wrong.
pub async fn run(binary: &Binary, plan: RestartsPlan, directory: &Path, on_row: &dyn Fn(&str)) -> anyhow::Result<()> {
    let setup = ClusterSetup { members: SERVERS, ..ClusterSetup::default() };
    let mut servers = SmallCluster::start(binary, setup, plan.regions, directory).await?;
    // Servers are counted from the leader.
    for (name, action, victims) in [
        ("Steady", Action::Nothing, 0..1),
        ("SIGKILL of a follower", Action::Kill, 1..2),
        ("SIGKILL of the leader", Action::Kill, 0..1),
        ("Rolling restart", Action::Restart, 0..SERVERS),
    ] {
        let (leader, mut window) = (leaders::of_cluster(&servers.cluster).await?, TrafficWindow::default());
        let syncs = SyncProbe::start(directory)?;
        for victim in victims {
            measure(&mut servers, plan, action, (leader + victim) % SERVERS, &mut window).await.context(name)?;
        }
        let [p99, request, event, sync] =
            [window.millis(0.99), window.millis(1.0), window.longest_event_millis(), syncs.take_longest_ms()]
                .map(|millis| millis.map_or_else(|| "-".to_owned(), |millis| format!("{millis:.0}")));
        let (system, count, slow) = (binary.system, window.latencies.count(), window.slow_requests);
        let failed: u64 = window.errors.values().sum();
        on_row(&format!("| {name} | {system} | {count} | {p99} | {request} | {event} | {sync} | {slow} | {failed} |"));
        window.errors.iter().for_each(|(error, count)| eprintln!("  {count} failed with: {error}"));
    }
    Ok(())
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Action {
    Nothing,
    Kill,
    Restart,
}

async fn measure(
    servers: &mut SmallCluster,
    plan: RestartsPlan,
    action: Action,
    victim: usize,
    window: &mut TrafficWindow,
) -> anyhow::Result<()> {
    let mut traffic = servers.traffic((victim + 1) % SERVERS, plan.rate).await?;
    sleep(WARM_UP).await;
    let (system, member, began) = (servers.cluster.system, &mut servers.cluster.members[victim], Instant::now());
    match action {
        Action::Nothing => {}
        Action::Kill => member.process.kill()?,
        Action::Restart => {
            tokio::task::block_in_place(|| member.process.stop(TIMEOUT))?;
            restart(system, member).await?;
        }
    }
    sleep(plan.observe).await;
    // Includes the requests that were in flight at the signal.
    traffic.add_to(window, began - WARM_UP / 4..Instant::now()).await;
    if action == Action::Kill {
        restart(system, member).await?;
    }
    let mut ledger = traffic.finish().await?;
    ledger.check_events();
    ensure!(ledger.violations.is_empty(), "keys or events are wrong:\n  {}", ledger.violations.join("\n  "));
    Ok(())
}

async fn restart(system: System, member: &mut MemberProcess) -> anyhow::Result<()> {
    let (deadline, mut backoff) = (Instant::now() + TIMEOUT, Backoff::from_millis(20, 200));
    member.process.restart()?;
    member.ready(deadline).await?;
    // An etcd member that serves a linearizable get has caught up. A braid server may have passed it on.
    while system == System::Braid
        && let Err(error) = metrics::check(&member.client, "/readyz").await
    {
        ensure!(Instant::now() < deadline, "{} is not ready: {error:#}", member.name);
        sleep(backoff.advance()).await;
    }
    Ok(())
}
