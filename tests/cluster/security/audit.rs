//! The audit log of a real server.

use std::fs;

use braid_control::pb::RestoreEnd;
use braid_control::pb::restoration_client::RestorationClient;
use etcd_client::{Client, ConnectOptions, Error, ProclaimOptions, PutOptions, Txn, TxnOp};
use serde_json::{Value, json};
use tonic::transport::Endpoint;

use crate::api::etcdctl::Etcdctl;
use crate::harness::{TestCluster, free_url, run, stop};

/// Returns the revision of its put.
async fn write_and_be_denied(endpoints: &[String]) -> Result<i64, Error> {
    let login = |user: &str| Some(ConnectOptions::new().with_user(user, "secret"));
    let mut root = Client::connect(endpoints, login("root")).await?;
    let lease = root.lease_grant(600, None).await?.id();
    let put = root.put("a", "secret", Some(PutOptions::new().with_lease(lease))).await?;
    root.txn(Txn::new().and_then([TxnOp::put("b", "secret", None), TxnOp::delete("c", None)])).await?;
    let lock = root.lock("lock", None).await?;
    root.unlock(lock.key()).await?;
    let leader = root.campaign("election", "secret", lease).await?.leader().expect("it leads").clone().with_rev(1);
    assert!(root.proclaim("secret", Some(ProclaimOptions::new().with_leader(leader))).await.is_err());

    assert!(Client::connect(endpoints, login("root:secret")).await.is_err());
    let mut ann = Client::connect(endpoints, login("ann")).await?;
    assert!(ann.get("a", None).await.is_err());
    assert!(ann.lease_keep_alive(lease).await.is_err());
    let mut watch = ann.watch("a", None).await?;
    assert!(watch.message().await?.is_some_and(|response| response.canceled()));
    root.lease_revoke(lease).await?;
    Ok(put.header().expect("a header").revision())
}

/// As `braid restore --bump-revision` does.
async fn raise_revision(endpoint: &str, revision: i64) {
    let channel = Endpoint::from_shared(endpoint.to_owned()).expect("a URL").connect().await.expect("it listens");
    let end = RestoreEnd { revision, ..Default::default() };
    RestorationClient::new(channel).raise_revision(end).await.expect("it is allowed");
}

#[test]
fn audit_log_records_changes_logins_denials_and_writes() {
    let (mut cluster, peer) = (TestCluster::empty(), free_url());
    let [file, log, snapshot] = ["audit.jsonl", "server.txt", "snapshot.db"].map(|name| cluster.path(name));
    let quiet = ["--log-level=error", "--record-requests=false", "--bcrypt-cost=4"];
    let outputs = ["--audit-log", file.as_str(), "--audit-writes", "--log-outputs", log.as_str()];
    cluster.server("n1", &peer, &format!("n1={peer}"), &[&quiet[..], &outputs[..]].concat());
    cluster.wait_healthy();
    let etcdctl = Etcdctl::at(&cluster.endpoints[0]);
    etcdctl.lines(&["snapshot", "save", &snapshot]);
    assert!(!run(&["admin", "--endpoints", &peer, "scheduler", "pause", "nonsense"]).status.success());
    let runtime = tokio::runtime::Runtime::new().expect("threads");
    runtime.block_on(raise_revision(&cluster.endpoints[0], 500));
    etcdctl.lines(&["user", "add", "root:secret"]);
    etcdctl.lines(&["user", "add", "ann:secret"]);
    etcdctl.lines(&["user", "grant-role", "root", "root"]);
    etcdctl.lines(&["auth", "enable"]);
    cluster.admin_rejects(&["--user", "root:secret", "scheduler", "pause", "nonsense"]);
    assert!(etcdctl.error(&["get", "anonymous"], b"").contains("user name is empty"));
    assert!(etcdctl.error(&["--user", "ann:wrong", "get", "a"], b"").contains("authentication failed"));
    let revision = runtime.block_on(write_and_be_denied(&cluster.endpoints)).expect("it is served");
    drop(runtime);
    assert!(stop(cluster.process("n1")).success());

    let [file, log] = [file, log].map(|path| fs::read_to_string(path).expect("it is written"));
    assert!(!file.contains("secret") && !log.contains("secret"), "{file}{log}");
    let records: Vec<Value> = file.lines().map(|line| serde_json::from_str(line).expect("JSON")).collect();
    assert!(records.iter().all(|record| record["address"].as_str().is_some_and(|it| it.starts_with("127."))), "{file}");
    for expected in [
        json!({"method": "Snapshot", "result": "started"}),
        json!({"method": "Snapshot", "result": "ok"}),
        json!({"method": "SchedulerSet", "port": "peer", "result": "failed"}),
        json!({"method": "SchedulerSet", "port": "client", "user": "root", "result": "failed"}),
        json!({"method": "UserGrantRole", "result": "ok", "object": {"user": "root", "role": "root"}}),
        json!({"method": "Authenticate", "user": "ann", "result": "ok"}),
        json!({"method": "Authenticate", "user": "", "result": "denied"}),
        json!({"method": "Authenticate", "user": "ann", "result": "denied"}),
        json!({"method": "Range", "user": "", "result": "denied"}),
        json!({"method": "RaiseRevision", "result": "ok", "object": {"revision_before": "1", "revision_after": "500"}}),
        json!({"method": "Put", "user": "root", "revision": revision, "keys": [{"op": "put", "key": "a"}]}),
        json!({"method": "Txn", "keys": [{"op": "put", "key": "b"}, {"op": "delete", "key": "c"}]}),
        json!({"method": "Lock", "user": "root", "result": "ok"}),
        json!({"method": "Unlock", "user": "root", "result": "ok"}),
        json!({"method": "Proclaim", "result": "failed", "error": "election: not leader"}),
        json!({"method": "LeaseRevoke", "user": "root", "result": "ok"}),
        json!({"method": "Range", "user": "ann", "result": "denied", "keys": [{"op": "read", "key": "a"}]}),
        json!({"method": "Watch", "user": "ann", "result": "denied", "keys": [{"op": "read", "key": "a"}]}),
        json!({"method": "LeaseKeepAlive", "user": "ann", "result": "denied"}),
    ] {
        let fields = expected.as_object().expect("an object");
        let is_found = records.iter().any(|record| fields.iter().all(|(name, value)| record[name] == *value));
        assert!(is_found, "no {expected} in {file}");
    }
    assert_eq!(log.matches("method=\"UserAdd\" result=\"ok\"").count(), 2, "{log}");
    assert!(!log.contains("Authenticate") && !log.contains("denied"), "{log}");
}
