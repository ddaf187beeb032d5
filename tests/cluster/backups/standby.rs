//! A standby follows the backups of another cluster through kills, `prune` and gaps, and is promoted.

use std::path::Path;
use std::time::Duration;

use braid_loadtest::process::ChildProcess;
use braid_proto::etcd::mvccpb::KeyValue;
use braid_proto::pb::restoration_client::RestorationClient;
use braid_proto::pb::{RestorePart, RestoreStep, RestoredChange, RestoredTxn};

use crate::api::etcdctl::Etcdctl;
use crate::backups::closed::wait_until_probed;
use crate::backups::point_in_time::{command, command_outcome, says};
use crate::faults::kill::counted;
use crate::harness::{TestCluster, free_url, must_run, spec, texts, wait_for};

const ROOT: &str = "--user=root:secret";

struct Sites {
    follow: ChildProcess,
    primary: TestCluster,
    standby: TestCluster,
    dest: String,
    metrics: String,
}

impl Sites {
    /// Starts to follow before there is any backup.
    fn start() -> Self {
        let primary = TestCluster::dev(&["--bcrypt-cost", "4"]);
        let standby = TestCluster::dev(&["--initial-split-keys", "m"]);
        let (dest, metrics) = (primary.path("backups"), free_url());
        std::fs::create_dir(&dest).expect("there is room");
        let args =
            ["restore", &dest, "--follow", "--endpoints", &standby.endpoints[0], "--listen-metrics-urls", &metrics];
        let follow =
            ChildProcess::start(spec(Path::new(&standby.path("")), "follow", texts(&args))).expect("it starts");
        Self { follow, primary, standby, dest, metrics }
    }

    fn back_up(&self, flags: &[&str]) {
        says(command(&["backup", "create", &self.dest, "--endpoints", &self.primary.endpoints[0]]).args(flags));
    }

    fn restore(&self, flags: &[&str]) -> (bool, String) {
        command_outcome(command(&["restore", &self.dest, "--endpoints", &self.standby.endpoints[0]]).args(flags))
    }

    fn reaches(&mut self, revision: i64) {
        wait_for("the standby to catch up", || {
            must_run(&mut self.follow);
            (counted(&self.metrics, "braid_standby_revision")? == revision as f64).then_some(())
        });
    }

    /// Waits until `--follow` prints a line that contains both texts.
    fn reports(&mut self, text: &str, more: &str) {
        wait_for(text, || {
            must_run(&mut self.follow);
            self.follow.log_tail(200).lines().any(|line| line.contains(text) && line.contains(more)).then_some(())
        });
    }

    /// Gives a key of revision 2 a later version in the standby alone.
    fn overwrite(&self, key: &'static str, revision: i64) {
        let kv =
            KeyValue { key: key.into(), value: "own".into(), create_revision: 2, version: 2, ..KeyValue::default() };
        let txns = vec![RestoredTxn { revision, changes: vec![RestoredChange { kv: Some(kv), ..Default::default() }] }];
        let step = RestoreStep { part: Some(RestorePart { txns, ..RestorePart::default() }), again: true };
        tokio::runtime::Runtime::new().expect("a runtime").block_on(async {
            let mut client = RestorationClient::connect(self.standby.endpoints[0].clone()).await.expect("a connection");
            let mut steps = client.restore_steps(futures::stream::iter([step])).await.expect("a stream").into_inner();
            steps.message().await.expect("it is taken");
        });
    }

    /// Waits for the check against the full backup at this revision.
    fn matches_hash(&mut self, revision: i64) {
        self.reports("the keys have the hash of", &format!("-{revision}-full"));
    }
}

#[test]
fn standby_survives_kills_prune_and_a_gap_and_is_promoted_with_leases_and_users() {
    let mut sites = Sites::start();
    let (old, new) = (Etcdctl::of(&sites.primary), Etcdctl::of(&sites.standby));
    let lease = old.lines(&["lease", "grant", "3600"])[0].split(' ').nth(1).expect("its id").to_owned();
    old.lines(&["put", "a-leased", "1", "--lease", &lease]);
    ["changed", "deleted", "kept", "x-deleted"].into_iter().for_each(|key| old.put(key, "1"));
    sites.back_up(&[]);
    sites.matches_hash(old.revision_of("x-deleted"));
    old.put("changed", "2");
    sites.back_up(&[]);
    let before_gap = old.revision_of("changed");
    sites.reaches(before_gap);

    sites.follow.kill().expect("it can be killed");
    old.put("changed", "3");
    ["deleted", "x-deleted"].into_iter().for_each(|key| _ = old.lines(&["del", key]));
    old.put("new", "1");
    sites.back_up(&["--full"]);
    says(&mut command(&["backup", "prune", &sites.dest, "--keep", "1"]));
    sites.follow.restart().expect("it starts again");
    sites.matches_hash(old.revision_of("new"));

    // It stops at the revision of a full backup, although its own is far ahead after the restart.
    sites.standby.process("dev").kill().expect("it can be killed");
    old.put("changed", "4");
    sites.back_up(&[]);
    sites.back_up(&["--full"]);
    let hashed = old.revision_of("changed");
    old.put("changed", "5");
    sites.back_up(&[]);
    sites.standby.process("dev").restart().expect("it starts again");
    wait_until_probed(&new);
    sites.matches_hash(hashed);
    sites.reaches(old.revision_of("changed"));
    for (flags, why) in
        [(["--revision", &before_gap.to_string()], "cannot go back"), (["--bump-revision", "0"], "no history")]
    {
        let (done, output) = sites.restore(&flags);
        assert!(!done && output.contains(why), "{output}");
    }

    old.lines(&["put", "z-leased", "1", "--lease", &lease]);
    let keys = old.json(&["get", "", "--from-key"]);
    for change in [&["user", "add", "root:secret"][..], &["user", "grant-role", "root", "root"], &["auth", "enable"]] {
        old.lines(change);
    }
    sites.back_up(&[ROOT]);
    let (done, output) = sites.restore(&[]);
    assert!(done && output.contains("restored 5 keys, 1 lease and 1 user"), "{output}");
    let promoted = new.json(&[ROOT, "get", "", "--from-key"]);
    assert_eq!(promoted["kvs"], keys["kvs"]);
    assert!(promoted["header"]["revision"].as_i64() > Some(1_000_000_000));
    new.lines(&[ROOT, "lease", "revoke", &lease]);
    assert_eq!(new.json(&[ROOT, "get", "", "--from-key"])["count"], 3, "both regions end the lease's keys");
    assert!(sites.follow.wait(Duration::from_secs(60)).expect("it ends by itself").success());
    let (done, output) = sites.restore(&[ROOT]);
    assert!(done && output.contains("was restored already"), "{output}");
    old.lines(&[ROOT, "put", "later", "1"]);
    sites.back_up(&[ROOT]);
    let (done, output) = sites.restore(&[ROOT]);
    assert!(!done && output.contains("is no longer a standby"), "{output}");
}

#[test]
fn standby_with_other_keys_is_promoted_only_after_a_full_backup_has_repaired_it() {
    let mut sites = Sites::start();
    let old = Etcdctl::of(&sites.primary);
    old.put("a", "1");
    sites.back_up(&[]);
    sites.matches_hash(2);
    // A version that the primary never had, which leaves the number of keys as it is.
    sites.overwrite("a", 3);
    old.put("b", "1");
    sites.back_up(&[]);
    sites.back_up(&["--full"]);
    sites.reports("warning: the keys have the hash", "-3-full");
    let (done, output) = sites.restore(&[]);
    assert!(!done && output.contains("keys differ from its backups"), "{output}");
    let health = String::from_utf8(sites.standby.admin_output(&["health"]).stdout).expect("text");
    assert!(health.contains("cannot be promoted"), "{health}");

    old.put("a", "2");
    sites.back_up(&["--full"]);
    sites.matches_hash(4);
    let (done, output) = sites.restore(&[]);
    assert!(done, "{output}");
    let all = ["get", "", "--from-key"];
    assert_eq!(Etcdctl::of(&sites.standby).json(&all)["kvs"], old.json(&all)["kvs"]);
}

#[test]
fn standby_is_promoted_only_on_request_if_its_source_has_lost_writes_or_was_replaced() {
    let mut sites = Sites::start();
    let old = Etcdctl::of(&sites.primary);
    old.put("a", "1");
    old.put("b", "1");
    sites.back_up(&[]);
    sites.matches_hash(3);
    sites.follow.kill().expect("it can be killed");
    // Like a write that the primary has lost in a recovery, after which its next backup is a full one.
    sites.overwrite("a", 3);
    old.put("c", "1");
    sites.back_up(&["--full"]);
    let (done, output) = sites.restore(&[]);
    assert!(!done && output.contains("has lost writes") && output.contains("specify --revision 3"), "{output}");

    let listed = says(&mut command(&["backup", "list", "--simple", &sites.dest]));
    let source = listed.split('\t').next().expect("its cluster");
    let of_successor = Path::new(&sites.dest).join("00000000000000ab/21000101T000000Z-5000000000-full");
    std::fs::create_dir_all(&of_successor).expect("there is room");
    std::fs::write(of_successor.join("manifest"), "").expect("there is room");
    let (done, output) = sites.restore(&["--revision", "3"]);
    assert!(!done && output.contains("later backups of cluster 00000000000000ab"), "{output}");

    let (done, output) = sites.restore(&["--revision", "3", "--cluster", source]);
    assert!(done && output.contains("the cluster's is 6000000000"), "{output}");
    assert_eq!(Etcdctl::of(&sites.standby).lines(&["get", "", "--prefix"]), ["a", "own", "b", "1"]);
}
