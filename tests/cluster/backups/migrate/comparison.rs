//! The cut-over compares both sides, and refuses to go on if they differ.

use etcd_client::{Client, Txn, TxnOp};

use super::*;
use crate::faults::kill::counted;

/// Gives the new side these keys, as created at `revision`, in place of what etcd has at that revision.
fn replicate_wrongly(this: &MigrateRun, revision: i64, puts: &[(&'static str, &'static str)]) {
    let change = |(sub, &(key, value)): (u32, &(&'static str, &'static str))| {
        let (key, value) = (key.into(), value.into());
        let kv = KeyValue { key, value, create_revision: revision, mod_revision: revision, version: 1, lease: 0 };
        RestoredChange { kv: Some(kv), sub, deleted: false }
    };
    let txns = vec![RestoredTxn { revision, changes: (0..).zip(puts).map(change).collect() }];
    let request = this.with_secret(LoadRestoreRequest {
        source: this.source(),
        part: Some(RestorePart { txns, ..RestorePart::default() }),
        progress: Some(RestoreProgress { sent: revision, ..RestoreProgress::default() }),
        ..LoadRestoreRequest::default()
    });
    call(&this.to, async |channel| RestorationClient::new(channel).load_restore(request).await.expect("it is loaded"));
    this.note("revision", revision.into());
}

#[test]
fn cut_over_finds_wrong_values_with_the_same_crc_and_extra_or_missing_keys() {
    // Changed keys are read in transactions.
    let (etcd, cluster) = (EtcdProcess::reference(&["--max-txn-ops=2"]), TestCluster::dev(&[]));
    let (old, this) = (Etcdctl::at(&etcd.url), MigrateRun::new(&etcd.url, &cluster.endpoints[0]));
    old.put("a", "1");
    _ = this.follow("behind").interrupt().remaining_output();
    // Before the fence, the scan finds it. Behind the fence, all keys were compared up to the revision before.
    let finds = |revision: i64, in_scan: &str, behind_fence: &str| {
        this.rejects(&["cut-over"], in_scan);
        this.note("compared", serde_json::json!({"next_key": null, "revision": revision - 1, "scanned": 1}));
        this.is_at("moving");
        this.rejects(&["cut-over"], behind_fence);
        assert!(!is_closed(&old, &[]) && this.noted()["compared"].is_null());
    };
    let [right, wrong] = SAME_CRC;
    old.put("record", right);
    replicate_wrongly(&this, 3, &[("record", wrong)]);
    ["b", "c", "d"].iter().for_each(|key| old.put(key, "1"));
    let differs = "record has revision 3 on the old side, and 3 on the new side, and the values differ";
    finds(3, differs, differs);

    old.put("e", "1");
    replicate_wrongly(&this, 7, &[("e", "1"), ("extra", "1")]);
    finds(7, "only the new side has extra", "has 6 keys, and the new side (--to) has 7");

    old.put("absent", "1");
    this.note("revision", 8.into());
    finds(8, "only the old side has absent", "only the old side has absent");
}

#[test]
fn cut_over_survives_compactions_and_reads_only_changed_keys_behind_the_fence() {
    const VALUE_BYTES: usize = 1_000;
    const KEYS: usize = 5_000;
    let (etcd, cluster) = (EtcdProcess::start(), TestCluster::dev(&["--regions", "4"]));
    let (old, this) = (Etcdctl::at(&etcd.url), MigrateRun::new(&etcd.url, &cluster.endpoints[0]));
    let runtime = Runtime::new().expect("a runtime");
    let mut client = runtime.block_on(Client::connect([&etcd.url], None)).expect("a client");
    for first in (0..KEYS).step_by(100) {
        let puts: Vec<_> =
            (first..first + 100).map(|key| TxnOp::put(format!("k/{key}"), [b'v'; VALUE_BYTES], None)).collect();
        runtime.block_on(client.txn(Txn::new().and_then(puts))).expect("written");
    }
    _ = this.follow("behind").interrupt().remaining_output();
    let metric = |name| counted(&etcd.url, name).expect("a metric of etcd");
    let watchers = || metric("etcd_debugging_mvcc_watcher_total");
    wait_for("the watch to end", || (watchers() == 0.0).then_some(()));
    let sent = || metric("etcd_network_client_grpc_sent_bytes_total");
    let before = sent();

    let running = RunningProgram::start(&mut this.command(&["cut-over"]));
    wait_for("the comparison to begin", || (watchers() == 2.0 || this.noted()["stage"] != "following").then_some(()));
    let changes = [
        TxnOp::put("!new", "1", None),
        TxnOp::put("k/0", "changed", None),
        TxnOp::put("~new", "1", None),
        TxnOp::delete("k/1", None),
    ];
    let disturbed = runtime.block_on(async {
        let written = client.txn(Txn::new().and_then(changes)).await?;
        client.compact(written.header().expect("a header").revision(), None).await
    });
    // The cut-over may have been faster.
    assert!(disturbed.as_ref().err().is_none_or(|why| why.to_string().contains("corrupt cluster")), "{disturbed:?}");
    let said = running.remaining_output();
    let passes = (sent() - before) / (KEYS * VALUE_BYTES) as f64;
    assert!((1.0..2.0).contains(&passes), "etcd's keys were read {passes} times: {said:?}");
    assert!(keys(&Etcdctl::of(&cluster), &[]) == keys(&old, &[&this.login()]));
}
