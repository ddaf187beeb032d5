//! A flood from an ordinary client library on a real server: what is rejected has not happened, and the connection stays in order.

use std::cell::Cell;
use std::collections::HashSet;
use std::future::ready;
use std::time::Duration;

use braid_loadtest::client::range;
use braid_proto::error::{NO_LEADER, TOO_MANY_REQUESTS};
use braid_proto::etcd::etcdserverpb::kv_client::KvClient;
use braid_proto::etcd::etcdserverpb::{PutRequest, RangeRequest};
use futures::stream::{self, StreamExt as _};
use tonic::{Code, Request};

use crate::harness::TestCluster;

/// This budget has room for 2,048 calls, so the flood exceeds it on any machine.
const SERVER: [&str; 4] = ["--stores", "1", "--request-memory-bytes", "16MiB"];
const AT_ONCE: usize = 15_000;
/// Longer than a busy machine needs for the whole flood: tonic closes its connection after 1,024 responses that it reads too late. The
/// server limits each write to 7 s anyway. The simulation floods through tonic with short deadlines.
const DEADLINE: Duration = Duration::from_secs(240);
/// The flood lasts until this many are rejected.
const REJECTIONS: usize = 5_000;
/// It also lasts until this many are served that were sent after the first refusal, so it never ends if goodput collapses.
const GOODPUT: usize = 1_000;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_a_flood_is_told_is_true_and_its_connection_goes_on() {
    let cluster = TestCluster::dev(&SERVER);
    let mut kv = KvClient::connect(cluster.endpoints[0].clone()).await.expect("it listens");
    kv.put(PutRequest { key: "first".into(), ..PutRequest::default() }).await.expect("served");
    let (refusals, goodput) = (Cell::new(0), &Cell::new(0));
    let put = |number: usize| {
        let (mut kv, refusals, key) = (kv.clone(), &refusals, format!("k{number}"));
        async move {
            let mut request = Request::new(PutRequest { key: key.clone().into(), ..PutRequest::default() });
            // A new value for each call, as from Go's client, so that the table of headers turns over.
            request.set_timeout(DEADLINE + Duration::from_millis(number as u64 % 1_000));
            let is_overloaded = refusals.get() > 0;
            let has_happened = match kv.put(request).await {
                Ok(_) => true,
                Err(status) if [TOO_MANY_REQUESTS.message, NO_LEADER.message].contains(&status.message()) => false,
                Err(status) if status.message().contains("timed out") => {
                    return None;
                }
                Err(status) if matches!(status.code(), Code::ResourceExhausted | Code::DeadlineExceeded) => {
                    return None;
                }
                Err(status) => panic!("{key}: {status}"),
            };

            refusals.set(refusals.get() + usize::from(!has_happened));
            goodput.set(goodput.get() + usize::from(has_happened && is_overloaded));
            Some((key, has_happened))
        }
    };
    let flood = stream::iter(0..)
        .take_while(|_| ready(refusals.get() < REJECTIONS || goodput.get() < GOODPUT))
        .map(put)
        .buffer_unordered(AT_ONCE);
    let told: Vec<_> = tokio::time::timeout(DEADLINE, flood.filter_map(ready).collect())
        .await
        .unwrap_or_else(|_| panic!("only {} puts were rejected, and {} served", refusals.get(), goodput.get()));

    let all = kv.range(RangeRequest { keys_only: true, ..range("k", "l") }).await.expect("served").into_inner();
    let stored: HashSet<_> = all.kvs.iter().map(|kv| &kv.key[..]).collect();
    for (key, has_happened) in told {
        assert_eq!(stored.contains(key.as_bytes()), has_happened, "{key}");
    }
}
