//! Measures how long members with all their data take from their start until they serve.

use std::time::{Duration, Instant};

use anyhow::Context;
use futures::future::try_join_all;

use crate::cluster::ProcessCluster;
use crate::histogram::Latencies;
use crate::report::RunReport;

/// How long a member may take.
const RESTART_TIMEOUT: Duration = Duration::from_secs(300);

/// Kills the first `members` members and starts them again at once. An operation in the report is a member that answered a linearizable
/// get. Its latency is the time from the start of the processes until then.
pub async fn measure(cluster: &mut ProcessCluster, members: usize, keys: u64) -> anyhow::Result<RunReport> {
    let all = cluster.members.len();
    for member in &mut cluster.members[..members] {
        member.process.kill()?;
    }
    let start = Instant::now();
    for member in &mut cluster.members[..members] {
        member.process.restart()?;
    }
    let ready = cluster.members[..members].iter_mut().map(|member| async move {
        member.ready(tokio::time::Instant::now() + RESTART_TIMEOUT).await?;
        anyhow::Ok(start.elapsed())
    });
    let times = try_join_all(ready).await.with_context(|| format!("a restart of {members} of {all} members"))?;
    let mut latencies = Latencies::new();
    times.iter().for_each(|&time| latencies.record(time));
    let longest = times.into_iter().max().unwrap_or_default().as_secs_f64();
    Ok(RunReport {
        workload: "restart".to_owned(),
        clients: members,
        keys,
        seconds: longest,
        operations: members as u64,
        operations_per_second: members as f64 / longest,
        latency: latencies.summary(),
        client_cpu_us_per_operation: f64::NAN,
        ..RunReport::default()
    })
}
