//! Measures transactions that write two contended keys: a file system's creates, which put a directory, a new inode and a usage counter.
//!
//! Absolute rates and latencies depend on the seed and on where the leaders are. So each mix runs twice on the same cluster. In the
//! *baseline*, every create that puts the counter is made to lock all its regions, so those creates commit one at a time, in order of
//! arrival. The coordinator's own choice of a commit path must be no slower and no less fair than that.

use std::time::Duration;

use braid_judges::{KvOpRequest, Random};
use braid_proto::etcd::etcdserverpb::request_op::Request as Op;
use braid_proto::etcd::etcdserverpb::{RangeRequest, RequestOp};
use futures::future::join_all;

use super::shapes::{puts, range};
use super::{CostClient, run_with_cuts};
use crate::client::call;
use crate::{computers, net};

/// Counters start with `a` or `z`, directories with `b` to `d`, and inodes with `i`. Each letter has its own region.
const CUTS: [&[u8]; 5] = [b"b", b"c", b"d", b"i", b"z"];
const CLIENTS: u64 = 24;
/// The one-way distance between servers, in milliseconds. It makes commits slow enough for queues to form.
const DISTANCE_MS: u64 = 5;
/// For how long clients start new creates: several half-lives of the conflict table.
const DURATION: Duration = Duration::from_secs(8);

/// Which keys the creates write.
#[derive(Clone, Copy, Debug)]
pub struct HotKeyMix {
    pub directories: u64,
    /// One create in this many also puts the counter.
    pub counter_every: u64,
    /// Whether the counter has the lowest key of a create. Otherwise it has the highest.
    pub is_counter_lowest: bool,
}

/// How the creates that put the counter were served.
#[derive(Clone, Copy, Debug)]
pub struct HotKeyService {
    pub commits_per_second: f64,
    pub longest: Duration,
}

/// Returns how `mix` is served, and its baseline.
///
/// # Panics
/// A create fails.
pub fn measure(seed: u64, mix: HotKeyMix) -> [HotKeyService; 2] {
    run_with_cuts(seed, &CUTS, async move |cluster| {
        // Every proxy learns all routes and leaders first.
        for _ in 0..cluster.servers.len() {
            cluster.send_request(KvOpRequest::Txn(puts(["a", "b", "c", "d", "i", "z"].map(str::to_owned)))).await;
        }
        net::set_distance(DISTANCE_MS);
        [serve(&cluster, seed, mix, false).await, serve(&cluster, seed, mix, true).await]
    })
}

async fn serve(cluster: &CostClient, seed: u64, mix: HotKeyMix, is_baseline: bool) -> HotKeyService {
    let begun = computers::elapsed();
    // Both runs have their own keys, so that the second does not inherit conflict counts.
    let counter = &format!("{}/{is_baseline}", if mix.is_counter_lowest { 'a' } else { 'z' });
    let client = async |client: u64| {
        let (server, mut random, mut latencies) = (cluster.next_server(), Random::new(seed, client), Vec::new());
        for number in client.. {
            let sent = computers::elapsed();
            if sent >= begun + DURATION {
                break;
            }
            let directory = random.below(mix.directories);
            let directory = format!("{}/{is_baseline}/{directory}", ['b', 'c', 'd'][directory as usize % 3]);
            let inode = format!("i/{is_baseline}/{client}/{number}");
            let has_counter = number.is_multiple_of(mix.counter_every);
            let mut txn = puts([directory, inode.clone()].into_iter().chain(has_counter.then(|| counter.clone())));
            if is_baseline && has_counter {
                // A last agent cannot evaluate a read that filters by revision.
                let read = RangeRequest { min_mod_revision: 1, ..range(inode, "") };
                txn.failure.push(RequestOp { request: Some(Op::RequestRange(read)) });
            }
            let response = call(server.clone(), KvOpRequest::Txn(txn)).await;
            assert!(response.revision().is_some(), "{mix:?}, baseline: {is_baseline}: {response:?}");
            latencies.extend(has_counter.then(|| computers::elapsed() - sent));
        }
        latencies
    };
    let latencies = join_all((0..CLIENTS).map(client)).await.concat();
    HotKeyService {
        commits_per_second: latencies.len() as f64 / (computers::elapsed() - begun).as_secs_f64(),
        longest: latencies.into_iter().max().expect("some creates put the counter"),
    }
}
