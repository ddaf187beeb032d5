//! A cluster that is being restored serves no clients, and opens only with the backup's keys and users.

use braid_proto::admin::PARTIAL_DATA;
use braid_proto::etcd::etcdserverpb::kv_client::KvClient;
use braid_proto::etcd::etcdserverpb::{AuthRoleAddRequest, RangeRequest};
use braid_proto::etcd::mvccpb::KeyValue;
use braid_proto::pb::restoration_client::RestorationClient;
use braid_proto::pb::user_change::Change;
use braid_proto::pb::{
    BeginRestoreRequest, FinishRestoreRequest, LoadRestoreRequest, RestoreEnd, RestorePart, RestoreProgress,
    RestoreStep, RestoredChange, RestoredTxn, UserChange,
};
use etcd_client::{Client, Error, Txn, TxnOp, WatchOptions};
use tonic::Code;

use crate::api::etcdctl::Etcdctl;
use crate::harness::{TestCluster, http_get, wait_for};

/// Waits until a server that was restarted answers `etcdctl endpoint health`, which works during a restore.
pub fn wait_until_probed(server: &Etcdctl) {
    wait_for("the server to be healthy", || server.output(&["endpoint", "health"], b"").status.success().then_some(()));
}

#[track_caller]
fn must_be_closed<T>(result: Result<T, Error>) {
    match result.err() {
        Some(Error::GRpcStatus(status)) if status.message().contains("a backup is being restored") => {
            assert_eq!(status.code() as i32, Code::Unavailable as i32, "clients retry it");
        }
        other => panic!("{other:?}"),
    }
}

fn role(name: &str) -> Vec<UserChange> {
    vec![UserChange { change: Some(Change::AddRole(AuthRoleAddRequest { name: name.to_owned() })) }]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restore_rejects_clients_and_opens_only_with_its_keys_and_users() {
    let cluster = TestCluster::dev(&[]);
    let (url, source) = (cluster.endpoints[0].clone(), "a backup".to_owned());
    let mut client = Client::connect([&url], None).await.expect("a connection");
    let from_old_cluster = || Some(WatchOptions::new().with_start_revision(7));
    let mut watch = client.watch("health", from_old_cluster()).await.expect("the cluster is open");

    let mut restore = RestorationClient::connect(url.clone()).await.expect("a connection");
    let begin = BeginRestoreRequest { source: source.clone(), ..BeginRestoreRequest::default() };
    restore.begin_restore(begin).await.expect("a forgotten client does not keep it from beginning");
    must_be_closed::<()>(loop {
        match watch.message().await {
            Ok(response) => assert!(response.is_some(), "the watch ends with an error"),
            Err(error) => break Err(error),
        }
    });
    let kv = KeyValue {
        key: "health".into(),
        value: "secret".into(),
        create_revision: 5,
        version: 1,
        ..KeyValue::default()
    };
    let txns = vec![RestoredTxn { revision: 5, changes: vec![RestoredChange { kv: Some(kv), ..Default::default() }] }];
    let part = Some(RestorePart { txns, ..RestorePart::default() });
    let load = LoadRestoreRequest { source: source.clone(), part, progress: None };
    while let Err(status) = restore.load_restore(load.clone()).await {
        assert_eq!(status.code(), Code::Unavailable, "the region may still know of the watch: {status}");
        tokio::time::sleep(std::time::Duration::from_millis(100)).await;
    }
    // Like a client of a server that has not heard yet of the restore.
    let step =
        RestoreStep { part: Some(RestorePart { users: role("foreign"), ..RestorePart::default() }), again: true };
    let mut steps = restore.restore_steps(futures::stream::iter([step])).await.expect("a stream").into_inner();
    steps.message().await.expect("it is taken");

    let finish = |keys| {
        let end = Some(RestoreEnd { revision: 100, compacted: 100 });
        let part = Some(RestorePart { users: role("app"), end, ..RestorePart::default() });
        let progress = Some(RestoreProgress { revision: 5, keys: Some(keys), ..RestoreProgress::default() });
        futures::stream::iter([FinishRestoreRequest { source: source.clone(), part, progress, ..Default::default() }])
    };
    let rejected = restore.finish_restore(finish(2)).await.expect_err("a key is missing");
    assert!(rejected.message().contains("has 1 keys, but the backup has 2"), "{rejected}");

    // The sequencer is beyond the key by now.
    must_be_closed(client.get("a", None).await);
    must_be_closed(client.txn(Txn::new().and_then([TxnOp::get("health", None)])).await);
    must_be_closed(client.watch("health", from_old_cluster()).await);
    must_be_closed(client.lease_time_to_live(1, None).await);
    must_be_closed(client.role_add("late").await);
    assert!(client.get("health", None).await.expect("it is a probe").kvs().is_empty());
    assert_eq!(["/livez", "/readyz"].map(|path| http_get(&url, path).expect("it answers").0), [200; 2]);
    let mut with_values = tonic::Request::new(RangeRequest { key: "a".into(), ..RangeRequest::default() });
    with_values.metadata_mut().insert(PARTIAL_DATA, "true".parse().expect("ASCII"));
    let mut kv = KvClient::connect(url.clone()).await.expect("a connection");
    assert_eq!(kv.range(with_values).await.expect_err("only keys are shown").code(), Code::Unavailable);
    assert_eq!(cluster.admin(&["usage"])["total"]["keys"], 1);

    restore.finish_restore(finish(1)).await.expect("it has all keys");
    assert_eq!(client.role_list().await.expect("it is open").roles(), ["app"]);
    assert_eq!(client.get("health", None).await.expect("it is open").kvs().len(), 1);
}
