//! A standby follows the backups of another cluster through kills, `prune` and gaps, and is promoted.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use braid_control::pb::restoration_client::RestorationClient;
use braid_control::pb::{GetRestoreRequest, LoadRestoreRequest, RestorePart, RestoreProgress};
use braid_loadtest::process::ChildProcess;
use braid_proto::etcd::mvccpb::KeyValue;
use braid_proto::pb::{RestoredChange, RestoredTxn};

use crate::api::etcdctl::Etcdctl;
use crate::backups::closed::wait_until_probed;
use crate::backups::point_in_time::{command, command_outcome, files, says};
use crate::faults::kill::counted;
use crate::harness::security::{Credentials, ROOT};
use crate::harness::{TestCluster, free_url, must_run, spec, texts, wait_for};
use crate::recovery::quorum_loss::recover;

struct Sites {
    follow: ChildProcess,
    primary: TestCluster,
    standby: TestCluster,
    dest: String,
    metrics: String,
}

impl Sites {
    /// Two processes of `braid dev`, without TLS and users.
    fn start() -> Self {
        Self::of(TestCluster::dev(&["--bcrypt-cost", "4"]), TestCluster::dev(&["--initial-split-keys", "m"]))
    }

    /// Starts to follow before there is any backup. That needs a certificate, but no login.
    fn of(primary: TestCluster, standby: TestCluster) -> Self {
        let (dest, metrics) = (primary.path("backups"), free_url());
        fs::create_dir(&dest).expect("there is room");
        let args =
            ["restore", &dest, "--follow", "--endpoints", &standby.endpoints[0], "--listen-metrics-urls", &metrics];
        let mut follow = spec(Path::new(&standby.path("")), "follow", texts(&args));
        follow.env.extend(standby.security.visitor().env());
        Self { follow: ChildProcess::start(follow).expect("it starts"), primary, standby, dest, metrics }
    }

    fn back_up(&self, flags: &[&str]) {
        let mut create = command(&["backup", "create", &self.dest, "--endpoints", &self.primary.endpoints[0]]);
        says(create.envs(self.primary.security.admin().env()).args(flags));
    }

    fn restore(&self, flags: &[&str]) -> (bool, String) {
        let mut restore = command(&["restore", &self.dest, "--endpoints", &self.standby.endpoints[0]]);
        command_outcome(restore.envs(self.standby.security.admin().env()).args(flags))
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
        self.load(RestorePart { txns, ..RestorePart::default() }, |progress| progress);
    }

    /// Sends `part` like a command, with a changed copy of the standby's progress.
    fn load(&self, part: RestorePart, change: impl FnOnce(RestoreProgress) -> RestoreProgress) {
        tokio::runtime::Runtime::new().expect("a runtime").block_on(async {
            let mut client = RestorationClient::connect(self.standby.endpoints[0].clone()).await.expect("a connection");
            let last = client.get_restore(GetRestoreRequest {}).await.expect("a response").into_inner();
            let checkpoint = last.checkpoint.expect("it is a standby");
            let (source, progress) = (checkpoint.source, checkpoint.progress.map(change));
            let request = LoadRestoreRequest { source, part: Some(part), progress, ..Default::default() };
            client.load_restore(request).await.expect("it is taken");
        });
    }

    /// The interval after which the standby expects the next backup.
    fn expected_interval(&self) -> Option<Duration> {
        tokio::runtime::Runtime::new().expect("a runtime").block_on(async {
            let mut client = RestorationClient::connect(self.standby.endpoints[0].clone()).await.expect("a connection");
            let last = client.get_restore(GetRestoreRequest {}).await.expect("a response").into_inner();
            last.checkpoint?.standby?.next_within_ms.map(Duration::from_millis)
        })
    }

    fn health_says(&mut self, text: &str) {
        wait_for(text, || {
            must_run(&mut self.follow);
            String::from_utf8_lossy(&self.standby.admin_output(&["health"]).stdout).contains(text).then_some(())
        });
    }

    /// The promotion must fail, and its output must contain all `texts`.
    fn must_refuse(&self, flags: &[&str], texts: &[&str]) {
        let (done, output) = self.restore(flags);
        assert!(!done && texts.iter().all(|text| output.contains(text)), "{output}");
    }

    fn promote(&self, flags: &[&str]) -> String {
        let (done, output) = self.restore(flags);
        assert!(done, "{output}");
        output
    }

    /// Restarts the primary, and runs a shell command in its directory while it is down.
    fn restart_primary(&mut self, meanwhile: &str) {
        self.primary.process("dev").kill().expect("it can be killed");
        says(Command::new("sh").args(["-c", meanwhile]).current_dir(self.primary.path("")));
        self.primary.process("dev").restart().expect("it starts again");
        self.primary.wait_healthy();
    }

    /// Has the standby load the key `lost`, and then rolls the primary back to before that. Returns the standby's revision.
    fn roll_back_primary(&mut self) -> String {
        let old = Etcdctl::of(&self.primary);
        old.put("kept", "1");
        self.restart_primary("cp -a dev copy");
        self.back_up(&[]);
        old.put("lost", "1");
        self.back_up(&[]);
        let revision = old.revision_of("lost");
        self.reaches(revision);
        self.restart_primary("rm -r dev && mv copy dev");
        wait_for("the primary to pass the standby's revision", || {
            old.put("later", "1");
            (old.revision_of("later") > revision).then_some(())
        });
        revision.to_string()
    }

    /// The only file of the newest backup whose name begins with `prefix`.
    fn newest_file(&self, prefix: &str) -> String {
        let files = files(&self.dest).into_iter().filter(|file| file.contains(&format!("/{prefix}")));
        files.max_by_key(|file| fs::metadata(file).and_then(|it| it.modified()).expect("a time")).expect("a file")
    }

    /// Waits for the check against the full backup at this revision.
    fn matches_hash(&mut self, revision: i64) {
        self.reports("the keys have the hash of", &format!("-{revision}-full"));
    }
}

#[test]
fn standby_survives_kills_prune_and_a_gap_and_is_promoted_with_leases_and_users() {
    let primary = TestCluster::secure().with_servers(1, &[]).with_users();
    let mut sites = Sites::of(primary, TestCluster::secure().with_servers(3, &["--initial-split-keys", "m"]));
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
    sites.standby.processes.iter_mut().for_each(|server| server.kill().expect("it can be killed"));
    old.put("changed", "4");
    sites.back_up(&[]);
    sites.back_up(&["--full"]);
    let hashed = old.revision_of("changed");
    old.put("changed", "5");
    sites.back_up(&[]);
    sites.standby.processes.iter_mut().for_each(|server| server.restart().expect("it starts again"));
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
    old.lines(&["user", "add", "late:pass"]);
    sites.back_up(&[]);
    let (done, output) = sites.restore(&[]);
    assert!(done && output.contains("restored 5 keys, 1 lease and 3 users"), "{output}");
    let promoted = new.json(&["get", "", "--from-key"]);
    assert_eq!(promoted["kvs"], keys["kvs"]);
    assert!(promoted["header"]["revision"].as_i64() > Some(1_000_000_000));
    assert!(output.contains("the leases have ended") && !new.renews(&[], &lease), "{output}");
    sites.standby.endpoints.iter().for_each(|url| sites.standby.security.must_enforce_users(url));
    new.lines(&["lease", "revoke", &lease]);
    assert_eq!(new.json(&["get", "", "--from-key"])["count"], 3, "both regions end the lease's keys");
    assert!(sites.follow.wait(Duration::from_secs(60)).expect("it ends by itself").success());
    let (done, output) = sites.restore(&[]);
    assert!(done && output.contains("was restored already"), "{output}");
    old.put("later", "1");
    sites.back_up(&[]);
    let (done, output) = sites.restore(&[]);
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
fn standby_with_other_keys_is_refused_once_and_opens_if_the_user_accepts_them() {
    // Only the hash reveals another value of `a`. The promotion itself counts a further key.
    for (key, is_hashed, refusal, attempts) in [("a", true, "keys differ", 0), ("c", false, "has 3 keys", 1)] {
        let mut sites = Sites::start();
        let (old, new) = (Etcdctl::of(&sites.primary), Etcdctl::of(&sites.standby));
        old.put("a", "1");
        sites.back_up(&[]);
        sites.matches_hash(2);
        sites.overwrite(key, 3);
        old.put("b", "1");
        sites.back_up(&[]);
        sites.reaches(3);
        if is_hashed {
            sites.back_up(&["--full"]);
            sites.reports("warning: the keys have the hash", "-3-full");
        }
        sites.follow.kill().expect("it can be killed");
        let (done, output) = sites.restore(&["--offline", "--bump-revision", "5000"]);
        assert!(!done && output.contains(refusal) && output.contains("--accept-wrong-keys"), "{output}");
        assert_eq!(output.matches("promoting the standby").count(), attempts, "{output}");

        let output = sites.promote(&["--offline", "--accept-wrong-keys", "--bump-revision", "5000"]);
        // An attempt that has counted the keys has used up a revision.
        let revision = format!("the cluster's is {},", 5_003 + attempts);
        assert!(output.contains("may be missing or outdated") && output.contains(&revision), "{output}");
        assert_eq!((new.get(key), new.get("b")), (texts(&[key, "own"]), texts(&["b", "1"])));
    }
}

#[test]
fn standby_that_has_lost_nothing_in_a_recovery_follows_again_without_a_full_backup() {
    let mut sites = Sites::of(TestCluster::dev(&[]), TestCluster::split(1, 3, 1, &[], &[]));
    let (old, lost) = (Etcdctl::of(&sites.primary), ["store-2", "store-3"]);
    // The store that survives leads, and so has every change.
    lost.into_iter().for_each(|store| _ = sites.standby.admin(&["store", "evict-leaders", store, "--wait"]));
    for (key, revision) in [("a", 2), ("b", 3)] {
        old.put(key, "1");
        sites.back_up(&[]);
        sites.reaches(revision);
    }
    lost.into_iter().for_each(|store| sites.standby.process(store).kill().expect("it can be killed"));
    recover(&sites.standby, &lost.join(","));
    sites.reports("the keys have the hash of", "revision 3 of the backups");
    old.put("c", "1");
    sites.back_up(&[]);
    sites.reaches(4);
    assert!(sites.promote(&["--offline"]).contains("restored 3 keys"));
}

#[test]
fn administrators_with_certificates_check_the_standby_and_promote_it_offline() {
    let primary = TestCluster::secure().with_servers(1, &[]).with_users();
    let mut sites = Sites::of(primary, TestCluster::secure().with_servers(1, &[]));
    let (old, url) = (Etcdctl::of(&sites.primary), sites.standby.endpoints[0].clone());
    let (ops, app) = (sites.standby.security.visitor(), sites.standby.security.app());
    let run = |caller: &Credentials, args: &[&str]| {
        command_outcome(command(args).args(["--endpoints", &url]).envs(caller.env()))
    };
    let (dest, mut revision) = (sites.dest.clone(), 1);
    let mut replicate = |changes: &[&str]| {
        changes.iter().for_each(|change| _ = old.lines(&change.split(' ').collect::<Vec<_>>()));
        old.put("key", "value");
        revision += 1;
        sites.back_up(&[]);
        sites.reaches(revision);
    };
    let (health, promote) = (["admin", "health"], ["restore", &dest, "--offline"]);
    let has = |(_, output): (bool, String), text: &str| assert!(output.contains(text), "{output}");

    replicate(&["user add ops --no-password", "user grant-role ops root", "role add braid-admin"]);
    has(run(&ops, &health), "this standby of cluster");
    has(run(&app, &promote), "does not know the user in the client certificate");
    replicate(&["user grant-role app braid-admin"]);
    has(run(&app, &health), "this standby of cluster");
    has(run(&app, &promote), "requires a user with the role root");
    replicate(&["user revoke-role app braid-admin"]);
    has(run(&app, &health), "does not know the user in the client certificate");

    has(run(&ops, &promote), "restored 1 key, 0 leases and 3 users");
    assert_eq!(Etcdctl::with(&url, &app).get("key"), ["key", "value"]);
}

#[test]
fn standby_keeps_the_keys_that_its_source_has_lost_and_is_not_taken_over_by_another_cluster() {
    let mut sites = Sites::start();
    let revision = sites.roll_back_primary();
    sites.back_up(&["--full"]);
    let (keep, cross) = (format!("--revision {revision}"), format!("--accept-loss {revision}"));
    sites.must_refuse(&[], &["was rolled back before", &keep, &cross]);
    sites.health_says(&cross);

    let listed = says(&mut command(&["backup", "list", "--simple", &sites.dest]));
    let source = listed.split('\t').next().expect("its cluster");
    let of_successor = Path::new(&sites.dest).join("00000000000000ab/21000101T000000Z-500000000000000000-full");
    fs::create_dir_all(&of_successor).expect("there is room");
    fs::write(of_successor.join("manifest"), "").expect("there is room");
    sites.must_refuse(&["--revision", &revision], &["later backups of cluster 00000000000000ab"]);

    let output = sites.promote(&["--revision", &revision, "--cluster", source]);
    assert!(output.contains("the cluster's is 500000001000000000"), "{output}");
    assert_eq!(Etcdctl::of(&sites.standby).lines(&["get", "", "--prefix"]), ["kept", "1", "lost", "1"]);
}

#[test]
fn standby_crosses_to_a_rolled_back_source_only_with_its_own_revision() {
    let mut sites = Sites::start();
    let revision = sites.roll_back_primary();
    sites.back_up(&[]);
    sites.must_refuse(&["--accept-loss", "1"], &["was rolled back before"]);
    sites.promote(&["--accept-loss", &revision]);
    let all = ["get", "", "--from-key"];
    assert_eq!(Etcdctl::of(&sites.standby).json(&all)["kvs"], Etcdctl::of(&sites.primary).json(&all)["kvs"]);
}

#[test]
fn standby_notices_a_rollback_whose_lost_keys_were_overwritten_and_compacted() {
    let mut sites = Sites::start();
    let revision = sites.roll_back_primary();
    let old = Etcdctl::of(&sites.primary);
    old.put("lost", "2");
    old.put("lost", "3");
    let newest = old.json(&["get", "lost"])["header"]["revision"].to_string();
    old.lines(&["compaction", &newest]);
    sites.back_up(&["--full"]);
    sites.must_refuse(&[], &["was rolled back before", &format!("--accept-loss {revision}")]);
    sites.promote(&["--revision", &revision]);
    assert_eq!(Etcdctl::of(&sites.standby).lines(&["get", "", "--prefix"]), ["kept", "1", "lost", "1"]);
}

#[test]
fn standby_is_closed_without_backups_waits_for_a_late_file_and_is_promoted_without_them() {
    let mut sites = Sites::start();
    let (old, new) = (Etcdctl::of(&sites.primary), Etcdctl::of(&sites.standby));
    sites.health_says("no complete backup to follow yet");
    assert!(!new.output(&["--command-timeout=500ms", "put", "lock", "second site"], b"").status.success());
    old.put("a", "1");
    sites.back_up(&[]);
    sites.reaches(2);

    sites.follow.pause().expect("it can be paused");
    let lease = old.lines(&["lease", "grant", "3600"])[0].split(' ').nth(1).expect("its id").to_owned();
    old.put("b", "1");
    for change in [&["user", "add", "root:secret"][..], &["user", "grant-role", "root", "root"], &["auth", "enable"]] {
        old.lines(change);
    }
    sites.back_up(&[ROOT]);
    let (late, aside) = (sites.newest_file("changes-"), sites.primary.path("aside"));
    fs::rename(&late, &aside).expect("it is there");
    sites.follow.resume().expect("it goes on");
    sites.health_says("is missing");
    sites.must_refuse(&["--offline"], &["turned authentication on", "--revision 2"]);
    fs::rename(&aside, &late).expect("it is there");
    sites.reaches(3);

    fs::remove_dir_all(&sites.dest).expect("it is there");
    sites.must_refuse(&[], &["--offline"]);
    sites.must_refuse(&["--offline"], &["requires authentication"]);
    let output = sites.promote(&["--offline", ROOT]);
    assert!(output.contains("restored 2 keys, 1 lease and 1 user") && !output.contains("warning"), "{output}");
    assert!(new.error(&["get", "a"], b"").contains("user name is empty"));
    new.lines(&[ROOT, "put", "c", "1", "--lease", &lease]);
}

#[test]
fn promotion_omits_no_damaged_or_later_backup_without_being_told() {
    let mut sites = Sites::start();
    let old = Etcdctl::of(&sites.primary);
    old.put("a", "1");
    sites.back_up(&[]);
    sites.reaches(2);
    sites.follow.pause().expect("it can be paused");
    old.lines(&["role", "add", "app"]);
    sites.back_up(&[]);
    fs::remove_file(sites.newest_file("others-")).expect("it is there");
    sites.must_refuse(&[], &["is missing", "--revision 2"]);

    // Like a promotion that is interrupted in its last step.
    sites.load(RestorePart::default(), |progress| RestoreProgress { is_loaded: true, ..progress });
    sites.follow.resume().expect("it goes on");
    sites.reports("warning", "the promotion is unfinished");
    old.put("b", "1");
    sites.back_up(&[]);
    sites.must_refuse(&[], &["an interrupted promotion", "--revision 2"]);
    sites.promote(&["--revision", "2"]);
    assert!(sites.follow.wait(Duration::from_secs(60)).expect("it ends by itself").success());
}

#[test]
fn emptied_standby_is_filled_again_by_the_running_command() {
    let mut sites = Sites::start();
    let old = Etcdctl::of(&sites.primary);
    old.put("a", "1");
    sites.back_up(&[]);
    sites.reaches(2);
    sites.standby.process("dev").kill().expect("it can be killed");
    fs::remove_dir_all(sites.standby.path("dev")).expect("it is there");
    sites.standby.process("dev").restart().expect("it starts again");
    old.put("b", "1");
    sites.back_up(&[]);
    sites.reaches(3);
    assert!(sites.promote(&["--offline"]).contains("restored 2 keys"));
}

#[test]
fn standby_expects_backups_until_forget_also_if_the_schedule_file_is_lost() {
    let (mut sites, hour) = (Sites::start(), Some(Duration::from_secs(3_600)));
    let old = Etcdctl::of(&sites.primary);
    old.put("key", "1");
    sites.back_up(&["--next-within", "1h"]);
    wait_for("the standby to read the schedule", || (sites.expected_interval() == hour).then_some(()));

    sites.follow.kill().expect("it can be killed");
    fs::remove_file(sites.newest_file("schedule-create")).expect("it is there");
    old.put("key", "2");
    sites.back_up(&[]);
    sites.follow.restart().expect("it starts again");
    sites.reaches(old.revision_of("key"));
    assert_eq!(sites.expected_interval(), hour);

    says(&mut command(&["backup", "forget", &sites.dest, "--endpoints", &sites.primary.endpoints[0]]));
    wait_for("the standby to expect no backup", || sites.expected_interval().is_none().then_some(()));
    let mode = fs::metadata(sites.newest_file("schedule-create")).expect("it is there").permissions().mode();
    assert_eq!(mode & 0o777, 0o644, "a standby can read it, whoever has run the command");

    let empty = sites.primary.path("empty");
    fs::create_dir(&empty).expect("there is room");
    let said = says(&mut command(&["backup", "forget", &empty, "--endpoints", &sites.primary.endpoints[0]]));
    assert!(said.contains("has no backups of cluster") && files(&empty).is_empty(), "{said}");
}
