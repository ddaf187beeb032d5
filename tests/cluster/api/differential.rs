//! Random programs against braid, every answer compared with a model of etcd's semantics, revisions included: on one, on
//! three and on sixteen regions that are split meanwhile, led elsewhere and merged. Half of the programs are the same ones in
//! every run, the others new ones: a failure prints their seed. They are too small for what a region alone does not do at once,
//! so some servers do less at once. A real etcd has to answer as the model does, too.

use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use braid_loadtest::client::EndpointAddress;
use braid_loadtest::differential::PREFIX;
use braid_loadtest::differential::server::ServerTarget;
use braid_loadtest::differential::split::Splitter;
use braid_loadtest::judges::differential::{DifferentialPlan, DifferentialSession, TargetLimits, run};
use braid_loadtest::judges::model::Dialect;
use braid_loadtest::judges::programs::{ProgramShape, universe};
use braid_loadtest::judges::{Random, seeds};
use bytes::Bytes;
use etcd_client::{Client, Compare, CompareOp, DeleteOptions, GetOptions, Txn, TxnOp, TxnOpResponse};

use crate::harness::aged_database::{TINY_LEVELS, age, compare_replicas};
use crate::harness::etcd::EtcdProcess;
use crate::harness::{NO_FAILOVER, TestCluster, http_get, run as run_braid, wait_for};

/// Fifteen of the keys that programs use.
const SIXTEEN: &str = "a/,a/a,a0,b,bb,c,c/2,d,f,k,m,p,s,x,\\xff";
/// Requests of each seed.
const REQUESTS: u64 = 1_000;
/// The same in `make test`. The cases that merge regions make twice as many, so that they last for several merges.
const REQUESTS_SHORT: u64 = 250;

struct Case {
    flags: &'static [&'static str],
    regions: usize,
    splits: u64,
    /// Whether regions are also led elsewhere, and merged while there are more than at first.
    reshapes: bool,
}

/// Merges regions, and has other stores lead them, until it ends.
struct Reshaping {
    stop: mpsc::Sender<()>,
    worker: JoinHandle<usize>,
}

/// Between two changes.
const PACE: Duration = Duration::from_millis(100);

impl Reshaping {
    /// `regions`: so many are left.
    fn start(endpoint: &str, regions: usize, seed: u64) -> Self {
        let (stop, stopped) = mpsc::channel();
        let (endpoint, mut random) = (endpoint.to_owned(), Random::new(seed, 1));
        let worker = thread::spawn(move || {
            let mut merged = 0;
            while stopped.recv_timeout(PACE) == Err(RecvTimeoutError::Timeout) {
                merged += usize::from(reshape(&endpoint, regions, &mut random));
            }
            merged
        });
        Self { stop, worker }
    }

    /// How many were merged.
    fn finish(self) -> usize {
        drop(self.stop);
        self.worker.join().expect("no panic")
    }
}

/// Has another store lead a region, and merges it if there are more than `regions`. Returns whether it did.
fn reshape(endpoint: &str, regions: usize, random: &mut Random) -> bool {
    let admin = |args: &[&str]| run_braid(&[&["admin", "--endpoints", endpoint], args].concat());
    let list = admin(&["region", "list", "--output", "json"]).stdout;
    let list: serde_json::Value = serde_json::from_slice(&list).expect("the answer is JSON");
    let all = list["regions"].as_array().cloned().unwrap_or_default();
    let id = |at: usize| all[at]["id"].as_u64().expect("an id").to_string();
    let at = random.below(all.len() as u64) as usize;
    let peers = all[at]["peers"].as_array().map_or(&[][..], Vec::as_slice);
    if let [_, _, ..] = peers {
        let store = &peers[random.below(peers.len() as u64) as usize]["store"];
        admin(&["region", "transfer-leader", &id(at), "--to", &store.to_string()]);
    }
    // Rejected if one of them is changed at the moment.
    all.len() > regions
        && at > 0
        && admin(&["region", "merge", &id(at), "--into", &id(at - 1), "--wait"]).status.success()
}

/// The keys of programs at which no region starts in the beginning. A seed could otherwise draw only splits that are rejected.
fn uncut_keys() -> Vec<Bytes> {
    let is_cut = |key: &Bytes| SIXTEEN.split(',').any(|cut| cut == key.escape_ascii().to_string());
    universe().into_iter().filter(|key| !is_cut(key)).collect()
}

/// Runs programs and fails at the first answer that is not etcd's.
async fn judge(case: &Case) {
    let cluster = TestCluster::dev(&[case.flags, &[TINY_LEVELS, NO_FAILOVER]].concat());
    let regions = || cluster.admin(&["region", "list"])["regions"].as_array().map_or(0, Vec::len);
    wait_for("the regions", || (regions() == case.regions).then_some(()));
    age(&cluster);
    let known = case.regions as u64 + if case.reshapes { 100 } else { 0 };
    let new = seeds::first();
    let requests = seeds::count(REQUESTS_SHORT * if case.reshapes { 2 } else { 1 }, REQUESTS);
    let endpoints: Vec<EndpointAddress> =
        cluster.endpoints.iter().map(|url| url.parse().expect("a URL of ours")).collect();
    let mut server = ServerTarget::connect(&endpoints).await.expect("the cluster is reachable");
    let splitter = Splitter::start(&endpoints[0], new, case.splits, 2 * requests, uncut_keys()).await;
    server.split_with(splitter.expect("the cluster is reachable"));
    let limits = TargetLimits { prefix: Bytes::new(), compactions: true };
    let mut sessions =
        [DifferentialSession::open("braid", server, Dialect::Braid, limits).await.expect("an empty store")];
    let reshaping = case.reshapes.then(|| Reshaping::start(&cluster.endpoints[0], case.regions, new));
    for seed in [known, new] {
        let shape = ProgramShape {
            length: 40,
            dialect: Dialect::Braid,
            unknown_sorts: true,
            leases: sessions[0].has_leases(),
            compactions: true,
            physical: true,
            serializable: true,
        };
        println!("seed {seed}");
        let plan = DifferentialPlan { seed, first: 0, requests, shape };
        let outcome = run(&plan, &mut sessions, |_| ()).await.expect("the store can be used");
        let agreement = outcome.unwrap_or_else(|failure| panic!("{failure}"));
        assert!(agreement.requests >= requests, "{agreement:?}");
    }

    let splits = sessions[0].target().take_splitter().expect("it was given").finish().await.expect("it ends");
    assert_eq!(splits.done + splits.refused, case.splits);
    assert!(splits.done > 0, "{splits:?}");
    if let Some(reshaping) = reshaping {
        assert!(reshaping.finish() > 0, "some were merged");
    } else {
        let expected = case.regions + usize::try_from(splits.done).expect("few");
        wait_for("the list to show every split", || (regions() == expected).then_some(()));
    }
    compare_replicas(&cluster);
}

#[tokio::test(flavor = "multi_thread")]
async fn one_region_answers_as_etcd_does() {
    let flags = &["--stores", "1", "--regions", "1"];
    judge(&Case { flags, regions: 1, splits: 4, reshapes: false }).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn three_regions_answer_as_etcd_does() {
    let flags = &["--stores", "3", "--split-keys", "a0,d"];
    judge(&Case { flags, regions: 3, splits: 6, reshapes: false }).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn sixteen_regions_answer_as_etcd_does() {
    let flags = &["--stores", "1", "--split-keys", SIXTEEN];
    judge(&Case { flags, regions: 16, splits: 8, reshapes: false }).await;
}

/// What a region does not do at once takes the way over several regions: here that are two keys, so that one region takes both.
#[tokio::test(flavor = "multi_thread")]
async fn responses_match_on_every_request_path() {
    let flags = &["--stores", "1", "--regions", "1", "--keys-at-once", "2"];
    judge(&Case { flags, regions: 1, splits: 12, reshapes: true }).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn regions_that_are_cut_moved_and_merged_answer_as_etcd_does_whichever_way_a_request_takes() {
    let flags = &["--stores", "3", "--split-keys", "a0,c,k", "--keys-at-once", "3"];
    judge(&Case { flags, regions: 4, splits: 24, reshapes: true }).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn etcd_answers_as_the_model_does() {
    const SEED: u64 = 20_261;
    // The test kills nothing, so the data need not be on disk.
    let etcd = EtcdProcess::reference(&["--unsafe-no-fsync"]);
    let (_, versions) = http_get(&etcd.url, "/version").expect("a response");
    let is_old = ["3.4.", "3.5.", "3.6."].iter().any(|old| versions.contains(&format!(r#""etcdserver":"{old}"#)));
    let dialect = if is_old { Dialect::OldEtcd } else { Dialect::Etcd };
    let endpoints: [EndpointAddress; 1] = [etcd.url.parse().expect("a URL of ours")];
    for prefix in [Bytes::new(), PREFIX] {
        let server = ServerTarget::connect(&endpoints).await.expect("etcd is reachable");
        let limits = TargetLimits { prefix, compactions: true };
        let session = DifferentialSession::open("etcd", server, dialect, limits).await.expect("an empty store");
        assert!(session.has_leases());
        let shape = ProgramShape {
            length: 40,
            dialect: Dialect::Etcd,
            unknown_sorts: !is_old,
            leases: true,
            compactions: true,
            physical: true,
            serializable: true,
        };
        let plan = DifferentialPlan { seed: SEED, first: 0, requests: seeds::count(1_000, 3_000), shape };
        let outcome = run(&plan, &mut [session], |_| ()).await.expect("the store can be used");
        let agreement = outcome.unwrap_or_else(|failure| panic!("{failure}"));
        println!("seed {SEED}: {} requests agree", agreement.requests);
    }
}

/// If all values below `a/` are x, a nested transaction asks that again and deletes them; otherwise `failed` is written. Returns
/// whether both have found it so.
async fn delete_if_all_are_x(client: &mut Client) -> bool {
    let all = || Compare::value("a/", CompareOp::Equal, "x").with_prefix();
    let delete = TxnOp::delete("a/", Some(DeleteOptions::new().with_prefix()));
    let fail = || TxnOp::put("failed", "", None);
    let inner = Txn::new().when([all()]).and_then([delete]).or_else([fail()]);
    let txn = Txn::new().when([all()]).and_then([TxnOp::txn(inner)]).or_else([fail()]);
    let response = client.txn(txn).await.expect("it is served");
    response.succeeded() && matches!(&response.op_responses()[..], [TxnOpResponse::Txn(inner)] if inner.succeeded())
}

#[tokio::test(flavor = "multi_thread")]
async fn values_of_a_range_are_compared_alike_whichever_way_the_range_is_deleted() {
    const ONE_REGION: &[&str] = &["--stores", "1", "--regions", "1"];
    // In one region at once, in several, and in one that takes the way of several, since so many keys change.
    for (flags, keys) in [
        (ONE_REGION, 200),
        (&["--stores", "1", "--split-keys", "a/1,a/3"], 200),
        (&["--stores", "1", "--regions", "1", "--keys-at-once", "500"], 600),
    ] {
        let cluster = TestCluster::dev(flags);
        let mut client = Client::connect(&cluster.endpoints, None).await.expect("a client");
        let names: Vec<String> = (0..keys).map(|n| format!("a/{}/{n}", n % 5)).collect();
        for names in names.chunks(100) {
            let puts: Vec<TxnOp> = names.iter().map(|name| TxnOp::put(&name[..], "x", None)).collect();
            client.txn(Txn::new().and_then(puts)).await.expect("it is served");
        }
        let reader = client.clone();
        let count = async |key: &str| {
            let options = GetOptions::new().with_prefix().with_count_only();
            reader.clone().get(key, Some(options)).await.expect("it is served").count()
        };
        client.put("a/4/other", "y", None).await.expect("it is served");
        assert!(!delete_if_all_are_x(&mut client).await, "{flags:?}, {keys} keys");
        assert_eq!((count("a/").await, count("failed").await), (keys as i64 + 1, 1));
        client.put("a/4/other", "x", None).await.expect("it is served");
        client.delete("failed", None).await.expect("it is served");
        assert!(delete_if_all_are_x(&mut client).await, "{flags:?}, {keys} keys");
        assert_eq!((count("a/").await, count("failed").await), (0, 0));
    }
}
