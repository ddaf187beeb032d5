//! Four troubles are planted in a cluster under load, one at a time. The console's first screen has to lead to each.

use std::path::Path;
use std::time::Duration;

use braid_control::pb::admin_client::AdminClient;
use braid_loadtest::process::ChildProcess;
use braid_proto::etcd::etcdserverpb::compare::{CompareTarget, TargetUnion};
use braid_proto::etcd::etcdserverpb::request_op::Request;
use braid_proto::etcd::etcdserverpb::{Compare, PutRequest, RangeRequest, RequestOp, TxnRequest};
use braid_proto::pb::suspect::Kind;
use braid_proto::pb::{CallsRequest, StoreVitals, Suspect, VitalsRequest};
use tokio::runtime::Runtime;
use tokio::task::JoinSet;
use tonic::transport::{Channel, Endpoint};

use super::browser::Browser;
use super::drill_down::{Cause, follow};
use crate::api::leases::client::{LeaseTestClient, text};
use crate::faults::kill::wait_fully_replicated;
use crate::harness::delays::{SlowLink, slow_library};
use crate::harness::{TestCluster, free_url, spec, texts, wait_for};

const LISTED: &str = "/pods/";
const CONTENDED: &str = "/locks/counter";
/// Between two requests of a client, so that the test leaves CPU to others.
const PAUSE: Duration = Duration::from_millis(50);

#[test]
fn the_first_screen_leads_to_each_of_four_troubles() {
    let runtime = Runtime::new().expect("threads");
    let _entered = runtime.enter();
    let (cluster, link) = start();
    let url = cluster.endpoints[0].as_str();
    let channel = Endpoint::from_shared(url.to_owned()).expect("a URL of ours").connect_lazy();
    let admin = BlockingAdmin { runtime: &runtime, client: AdminClient::new(channel) };
    fill(&runtime, LeaseTestClient::at(url));
    runtime.spawn(work(LeaseTestClient::at(url)));
    let browser = Browser::start(Path::new(&cluster.path("")));
    let [behind_link, on_disk] = ["store-1", "store-2"].map(|name| cluster.store_id(name));
    admin.await_vitals(on_disk, |vitals| {
        let figures = vitals.figures.unwrap_or_default();
        vitals.round_trips.len() == 2 && !vitals.threads.is_empty() && figures.sync_micros > 0 && figures.cache_hits > 0
    });
    admin.await_no_suspect();

    let lister = runtime.spawn(list(LeaseTestClient::at(url)));
    let is_one_client = |suspect: &Suspect| suspect.key.is_empty() && !suspect.client.is_empty();
    let client = admin.await_only(Kind::HeavyClient, is_one_client).client;
    follow(&browser, url, Cause::HeavyClient { client: &client, prefix: LISTED });
    lister.abort();

    let contenders: JoinSet<()> = (0..16).map(|_| contend(LeaseTestClient::at(url))).collect();
    admin.await_only(Kind::ContendedKey, |suspect| suspect.key == CONTENDED);
    follow(&browser, url, Cause::ContendedKey(CONTENDED));
    drop(contenders);

    link.set_delay(Duration::from_millis(300));
    admin.await_only(Kind::SlowNetwork, |suspect| suspect.store_id == behind_link);
    follow(&browser, url, Cause::SlowNetwork(behind_link));
    link.set_delay(Duration::ZERO);

    std::fs::write(cluster.path("store-2.slow"), "").expect("a temporary folder can be written");
    admin.await_only(Kind::SlowDisk, |suspect| suspect.store_id == on_disk);
    follow(&browser, url, Cause::SlowDisk(on_disk));
    std::fs::remove_file(cluster.path("store-2.slow")).expect("it was written");
    admin.await_no_suspect();
}

/// Placement, a proxy and three stores. `store-1` is reached over the link. A store's syncs are slow while the file `NAME.slow` exists, and
/// otherwise quick, whatever other tests do to the machine's disk.
fn start() -> (TestCluster, SlowLink) {
    let mut cluster = TestCluster::empty();
    let (dir, placement, proxy) = (cluster.path(""), free_url(), free_url());
    let mut args = texts(&["placement", "--name", "p", "--initial-cluster", &format!("p={placement}")]);
    args.extend(texts(&["--listen-peer-urls", &placement, "--initial-regions", "3", "--data-dir", &cluster.path("p")]));
    cluster.spawn("p", args);
    let urls = [free_url(), free_url(), free_url()];
    let (link, library) = (SlowLink::to(&urls[0]), slow_library(Path::new(&dir)));
    for (name, listen, advertise) in
        [("store-1", &urls[0], &link.url), ("store-2", &urls[1], &urls[1]), ("store-3", &urls[2], &urls[2])]
    {
        let mut args = texts(&["store", "--name", name, "--placement-endpoints", &placement]);
        args.extend(texts(&["--listen-peer-urls", listen, "--advertise-peer-urls", advertise]));
        args.extend(texts(&["--data-dir", &cluster.path(name), "--quota-backend-bytes", "1073741824"]));
        let (mut store, slow) = (spec(Path::new(&dir), name, args), cluster.path(&format!("{name}.slow")));
        let env = [("LD_PRELOAD", library.as_str()), ("SLOW_SYNCS", slow.as_str()), ("SKIP_SYNCS", "1")];
        store.env.extend(env.map(|(name, value)| (name.to_owned(), value.to_owned())));
        cluster.processes.push(ChildProcess::start(store).expect("the program starts"));
    }
    cluster.spawn(
        "proxy",
        texts(&["proxy", "--name", "proxy", "--placement-endpoints", &placement, "--listen-client-urls", &proxy]),
    );
    cluster.endpoints.push(proxy);
    cluster.wait_healthy();
    cluster.wait_stores(3);
    wait_fully_replicated(&cluster, 3);
    (cluster, link)
}

struct BlockingAdmin<'a> {
    runtime: &'a Runtime,
    client: AdminClient<Channel>,
}

impl BlockingAdmin<'_> {
    /// Waits until a store has reported enough steps to be judged, and the newest one `fits`.
    fn await_vitals(&self, store_id: u64, fits: impl Fn(&StoreVitals) -> bool) {
        wait_for("a store's vitals", || {
            let request = VitalsRequest { store_id, period: None };
            let response = self.runtime.block_on(self.client.clone().vitals(request)).ok()?.into_inner();
            (response.history.len() >= 2 && fits(response.stores.first()?)).then_some(())
        });
    }

    fn await_no_suspect(&self) {
        self.await_suspects("no suspect", <[Suspect]>::is_empty);
    }

    fn await_only(&self, kind: Kind, fits: impl Fn(&Suspect) -> bool) -> Suspect {
        let is_alone = |suspects: &[Suspect]| matches!(suspects, [only] if only.kind() == kind && fits(only));
        self.await_suspects(&format!("{kind:?} as the only suspect"), is_alone).remove(0)
    }

    /// Leaves out a lack of CPU, which is real on a machine that runs tests.
    fn await_suspects(&self, what: &str, fit: impl Fn(&[Suspect]) -> bool) -> Vec<Suspect> {
        let mut printed: Vec<Suspect> = Vec::new();
        wait_for(what, || {
            let response = self.runtime.block_on(self.client.clone().calls(CallsRequest::default()));
            let mut suspects = response.ok()?.into_inner().suspects;
            if suspects != printed {
                eprintln!("waiting for {what}: {suspects:?}");
                printed.clone_from(&suspects);
            }
            suspects.retain(|suspect| suspect.kind() != Kind::ShortOfCpu);
            fit(&suspects).then_some(suspects)
        })
    }
}

fn put(key: &str) -> RequestOp {
    RequestOp {
        request: Some(Request::RequestPut(PutRequest { key: text(key), value: text("v"), ..PutRequest::default() })),
    }
}

/// Writes so many keys that lists of them either reach the rate of a heavy client, or are slow requests.
fn fill(runtime: &Runtime, mut client: LeaseTestClient) {
    for batch in 0..100 {
        let success = (0..80).map(|number| put(&format!("{LISTED}{batch}-{number}"))).collect();
        let txn = TxnRequest { success, ..TxnRequest::default() };
        wait_for("keys to be written", || runtime.block_on(client.kv.txn(txn.clone())).ok());
    }
}

/// The harmless load. Like the other clients, it goes on after errors, which troubles may cause.
async fn work(mut client: LeaseTestClient) {
    for number in (0..100).cycle() {
        let key = format!("/config/{number}");
        _ = client.put(&key, 0).await;
        _ = client.kv.range(RangeRequest { key: text(&key), ..RangeRequest::default() }).await;
        tokio::time::sleep(PAUSE).await;
    }
}

async fn list(mut client: LeaseTestClient) {
    loop {
        _ = client
            .kv
            .range(RangeRequest { key: text(LISTED), range_end: text("/pods0"), ..RangeRequest::default() })
            .await;
        tokio::time::sleep(PAUSE).await;
    }
}

/// Reads the key, and writes it unless it has changed meanwhile.
async fn contend(mut client: LeaseTestClient) {
    loop {
        let read = client.kv.range(RangeRequest { key: text(CONTENDED), ..RangeRequest::default() }).await;
        tokio::time::sleep(2 * PAUSE).await;
        let Ok(read) = read else { continue };
        let unchanged = Compare {
            key: text(CONTENDED),
            target: CompareTarget::Mod.into(),
            target_union: Some(TargetUnion::ModRevision(read.get_ref().kvs.first().map_or(0, |kv| kv.mod_revision))),
            ..Compare::default()
        };
        _ = client
            .kv
            .txn(TxnRequest { compare: vec![unchanged], success: vec![put(CONTENDED)], failure: vec![] })
            .await;
    }
}
