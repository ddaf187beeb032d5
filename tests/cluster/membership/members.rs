//! Members come and go by etcd's own procedure, under load.

use std::fs;
use std::process::Command;

use braid_loadtest::judges::durability::KeyLayout;
use braid_loadtest::process::ChildProcess;
use braid_loadtest::writer::{SteadyWriter, WriterPlan};
use serde_json::Value;

use crate::api::etcdctl::Etcdctl;
use crate::faults::kill::{is_fully_replicated, judge, prefixes};
use crate::harness::{TestCluster, WAIT_TIMEOUT, free_url, stop, wait_for};

/// Puts that must be acknowledged between two changes.
const ROUND: u64 = 50;

/// Waits until each region has so many voters, which all answer.
pub fn wait_copies(cluster: &TestCluster, copies: usize) {
    wait_for(&format!("{copies} copies of each region"), || {
        let regions = cluster.admin(&["region", "list"])["regions"].as_array()?.clone();
        let votes = |peer: &Value| peer["learner"] == false && peer["down"] == false;
        let has_all = |region: &Value| {
            let peers =
                region["peers"].as_array().is_some_and(|peers| peers.len() == copies && peers.iter().all(votes));
            peers && is_fully_replicated(region)
        };
        regions.iter().all(has_all).then_some(())
    });
}

/// What `member add` and `member list` call a member.
pub fn id_of(etcdctl: &Etcdctl, name: &str) -> String {
    let lines = etcdctl.lines(&["member", "list"]);
    let fields = lines.iter().map(|line| line.split(", ").collect::<Vec<_>>());
    let found = fields.into_iter().find(|fields| fields.get(2) == Some(&name)).unwrap_or_else(|| panic!("{lines:?}"));
    found[0].to_owned()
}

/// `member add`, and a server that is started with what it prints.
pub fn add(cluster: &mut TestCluster, name: &str) {
    let (etcdctl, peer) =
        (Etcdctl::with(&cluster.endpoints[0], &cluster.security.admin()), cluster.security.free_url());
    let said = etcdctl.lines(&["member", "add", name, &format!("--peer-urls={peer}")]);
    let setting = |key: &str| -> String {
        let line = said.iter().find_map(|line| line.strip_prefix(key)).unwrap_or_else(|| panic!("{key}: {said:?}"));
        line.trim_matches('"').to_owned()
    };
    let (all, state) = (setting("ETCD_INITIAL_CLUSTER="), setting("ETCD_INITIAL_CLUSTER_STATE="));
    cluster.server(name, &peer, &all, &["--initial-cluster-state", &state]);
    cluster.wait_healthy();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_grows_from_one_to_three_servers_and_shrinks_again_under_load() {
    let mut cluster = TestCluster::secure().with_servers(1, &["--initial-regions", "4"]).with_users();
    let etcdctl = Etcdctl::of(&cluster);
    let first = cluster.security.app().address(&cluster.endpoints[0]);
    let layout = KeyLayout { prefixes: prefixes(), keys: 80, value_bytes: 100 };
    let mut writer = SteadyWriter::start(WriterPlan { clients: 4, layout, ..WriterPlan::new(vec![first]) })
        .await
        .expect("the load starts");
    writer.acked_more(ROUND, WAIT_TIMEOUT).await.expect("the load runs");

    for (name, copies) in [("n2", 2), ("n3", 3)] {
        add(&mut cluster, name);
        wait_copies(&cluster, copies);
        cluster.security.must_enforce_users(&cluster.endpoints[copies - 1]);
        writer.acked_more(ROUND, WAIT_TIMEOUT).await.unwrap_or_else(|error| panic!("with {name}: {error:#}"));
    }
    cluster.admin(&["scheduler", "pause", "repair"]);
    cluster.admin(&["scheduler", "resume", "repair"]);
    let members = cluster.admin(&["member", "list"])["members"].as_array().expect("a list").clone();
    assert!(members.len() == 3 && members.iter().all(|member| member["votes"] == true), "{members:?}");

    for (name, copies) in [("n3", 2), ("n2", 1)] {
        etcdctl.lines(&["member", "remove", &id_of(&etcdctl, name), "--command-timeout=60s"]);
        // From now on nobody counts on it, and it ends by itself. Its directory does not come back.
        let process = cluster.process(name);
        for comes_again in [true, false] {
            let ended = process.wait(WAIT_TIMEOUT).expect("it ends");
            let log = process.log_tail(20);
            // Not 0: systemd stops starting it again.
            assert!(ended.code() == Some(3) && log.contains("permanently removed from the cluster"), "{ended}: {log}");
            if comes_again {
                process.restart().expect("it starts again");
            }
        }
        cluster.processes.retain(|process| process.spec().name != name);
        cluster.endpoints.truncate(copies);
        wait_copies(&cluster, copies);
        writer.acked_more(ROUND, WAIT_TIMEOUT).await.unwrap_or_else(|error| panic!("without {name}: {error:#}"));
    }
    assert_eq!(etcdctl.lines(&["member", "list"]).len(), 1);
    let last = etcdctl.error(&["member", "remove", &id_of(&etcdctl, "n1")], b"");
    assert!(last.contains("not enough started members"), "{last}");
    judge(writer).await;
}

/// Ends processes for good, and deletes their directories.
fn lose(cluster: &mut TestCluster, names: &[&str]) {
    for name in names {
        cluster.process(name).kill().expect("it can be killed");
        fs::remove_dir_all(cluster.path(name)).expect("its folder is removed");
    }
    cluster.processes.retain(|process| !names.contains(&process.spec().name.as_str()));
}

/// Starts a member that has stopped with `--force-new-cluster`, and waits until it leads. The error is its refusal.
fn force_new_cluster(cluster: &mut TestCluster, name: &str) -> Result<(), String> {
    let mut spec = cluster.process(name).spec().clone();
    spec.args.push("--force-new-cluster".to_owned());
    let member = cluster.process(name);
    *member = ChildProcess::start(spec).expect("it starts");
    wait_for("the member to continue alone", || {
        // Another survivor believes in its leader for an election timeout, and until then the flag is rejected.
        if member.exit_status().expect("it can be asked").is_some() {
            let log = member.log_tail(10);
            let refusal = log.lines().rfind(|line| line.starts_with("braid: ")).unwrap_or(&log);
            if !refusal.contains("knows its leader") {
                return Some(Err(refusal.to_owned()));
            }
            *member = ChildProcess::start(member.spec().clone()).expect("it starts");
        }
        member.log_tail(1_000).contains("is now the only one").then_some(Ok(()))
    })?;
    wait_for("placement to have a leader", || cluster.admin_output(&["status"]).status.success().then_some(()));
    Ok(())
}

/// Waits until `braid admin` with these arguments prints a JSON document for which `holds` is true.
fn wait_admin(cluster: &TestCluster, args: &[&str], holds: impl Fn(&Value) -> bool) {
    wait_for(&args.join(" "), || {
        let output = cluster.admin_output(&[args, &["--output", "json"]].concat());
        serde_json::from_slice::<Value>(&output.stdout).ok().filter(&holds)
    });
}

#[test]
fn a_second_survivor_is_a_member_again_after_the_first_has_continued_alone() {
    let mut cluster = TestCluster::servers_of(4, &["--replicas", "3"]);
    lose(&mut cluster, &["n3", "n4"]);
    cluster.endpoints.truncate(2);
    cluster.process("n1").kill().expect("it can be killed");
    let usual = cluster.process("n1").spec().clone();
    // Either survivor may have the newer log, and only that one may continue (rule G1).
    if let Err(refusal) = force_new_cluster(&mut cluster, "n1") {
        assert!(refusal.contains("start n2 with the flag"), "{refusal}");
        cluster.process("n2").kill().expect("it can be killed");
        *cluster.process("n1") = ChildProcess::start(usual).expect("it starts");
        force_new_cluster(&mut cluster, "n2").expect("it has the newest log");
    }
    wait_admin(&cluster, &["member", "list"], |list| {
        list["members"].as_array().is_some_and(|all| all.len() == 2 && all.iter().all(|member| member["votes"] == true))
    });
}

#[test]
fn a_store_that_placement_has_forgotten_registers_again_without_a_restart() {
    let mut cluster = TestCluster::split(3, 2, 1, &["--replicas", "1"], &[]);
    stop(cluster.process("placement-1"));
    let mut late = cluster.process("store-2").spec().clone();
    let renamed = |arg: &String| arg.replace("store-2", "late");
    late.args = late.args.iter().map(renamed).collect();
    for at in 1..late.args.len() {
        if late.args[at - 1].starts_with("--listen-") {
            late.args[at] = free_url();
        }
    }
    late.log.set_file_name("late.log");
    let mut late = ChildProcess::start(late).expect("it starts");
    wait_for("the store to open", || late.log_tail(100).contains("the store is open").then_some(()));
    lose(&mut cluster, &["placement-2", "placement-3"]);
    force_new_cluster(&mut cluster, "placement-1").expect("it is the only survivor");
    wait_admin(&cluster, &["store", "list"], |list| list["stores"].as_array().is_some_and(|all| all.len() == 3));
    assert_eq!(late.exit_status().expect("it can be asked"), None);
}

#[test]
fn nothing_depends_on_a_learner_whose_promotion_has_failed() {
    let mut cluster = TestCluster::servers_of(1, &[]);
    let (etcdctl, peer) = (Etcdctl::of(&cluster), free_url());
    etcdctl.put("a", "1");
    // So the data takes longer to copy than the command waits.
    cluster.admin(&["scheduler", "pause", "repair"]);
    let said = etcdctl.lines(&["member", "add", "n2", "--learner", &format!("--peer-urls={peer}")]);
    let all = said.iter().find_map(|line| line.strip_prefix("ETCD_INITIAL_CLUSTER=")).expect("it is printed");
    cluster.server("n2", &peer, all.trim_matches('"'), &["--initial-cluster-state", "existing"]);
    cluster.endpoints.truncate(1);
    let learner = said[0].split_whitespace().nth(1).expect("an id");
    wait_for("the promotion to begin", || {
        assert!(!etcdctl.output(&["member", "promote", learner], b"").status.success());
        cluster.process("n1").log_tail(100).contains("has yet to receive").then_some(())
    });
    cluster.admin(&["scheduler", "resume", "repair"]);
    wait_admin(&cluster, &["region", "list"], |list| list["regions"][0]["peers"][1].is_object());
    wait_admin(&cluster, &["operator", "list"], |list| list["operators"].as_array().is_some_and(Vec::is_empty));
    lose(&mut cluster, &["n2"]);
    etcdctl.put("a", "2");
    etcdctl.lines(&["member", "remove", learner, "--command-timeout=60s"]);
    wait_copies(&cluster, 1);
}

#[test]
fn a_learner_of_an_empty_cluster_is_promoted_at_the_first_request() {
    // The request waits for half of the servers' time limit, which grows with this.
    const PATIENT: &str = "--election-timeout=20000";
    let mut cluster = TestCluster::servers_of(1, &["--initial-regions", "32", PATIENT]);
    let (etcdctl, peer) = (Etcdctl::of(&cluster), free_url());
    // Paced, the copies would take a second each, and so longer than that.
    cluster.admin(&["scheduler", "set", "snapshots-receiving-max=1"]);
    let said = etcdctl.lines(&["member", "add", "n2", "--learner", &format!("--peer-urls={peer}")]);
    let all = said.iter().find_map(|line| line.strip_prefix("ETCD_INITIAL_CLUSTER=")).expect("it is printed");
    cluster.server("n2", &peer, all.trim_matches('"'), &["--initial-cluster-state", "existing", PATIENT]);
    let learner = said[0].split_whitespace().nth(1).expect("an id");
    // As in etcd, it is rejected at once until it has placement's log.
    wait_for("the promotion", || {
        let promoted = etcdctl.output(&["member", "promote", learner, "--command-timeout=44s"], b"");
        let log = cluster.process("n1").log_tail(1_000);
        assert!(!log.contains("cannot be promoted yet"), "{log}");
        promoted.status.success().then_some(())
    });
    wait_copies(&cluster, 2);
}

#[test]
fn a_server_without_its_folder_is_found_when_all_others_in_its_flags_have_gone() {
    let mut cluster = TestCluster::servers_of(1, &[]);
    for (name, copies) in [("n2", 2), ("n3", 3), ("n4", 4)] {
        add(&mut cluster, name);
        wait_copies(&cluster, copies);
    }
    cluster.endpoints.remove(0);
    let etcdctl = Etcdctl::of(&cluster);
    etcdctl.lines(&["member", "remove", &id_of(&etcdctl, "n1"), "--command-timeout=60s"]);
    cluster.process("n1").wait(WAIT_TIMEOUT).expect("it ends");
    cluster.processes.remove(0);
    wait_copies(&cluster, 3);
    cluster.process("n2").kill().expect("it can be killed");
    fs::remove_dir_all(cluster.path("n2")).expect("its folder is removed");
    cluster.process("n2").restart().expect("it starts again");
    cluster.wait_healthy();
}

#[test]
fn a_server_whose_disk_has_fallen_back_is_rebuilt() {
    let mut cluster = TestCluster::servers(&[]);
    // Only the leader that was told of the writes can notice that they are missing.
    cluster.admin(&["scheduler", "pause", "balance-leaders"]);
    let (folder, earlier) = (cluster.path("n3"), cluster.path("earlier"));
    stop(cluster.process("n3"));
    assert!(Command::new("cp").args(["-a", &folder, &earlier]).status().expect("cp runs").success());
    cluster.process("n3").restart().expect("it starts again");
    cluster.wait_healthy();
    let are_equal = |cluster: &TestCluster| cluster.admin_output(&["region", "check"]).status.success().then_some(());
    Etcdctl::of(&cluster).put("a", "1");
    wait_for("every replica to have the key", || are_equal(&cluster));
    cluster.process("n3").kill().expect("it can be killed");
    fs::remove_dir_all(&folder).and_then(|()| fs::rename(&earlier, &folder)).expect("the folder is replaced");
    cluster.process("n3").restart().expect("it starts again");
    wait_for("every replica to have the key again", || are_equal(&cluster));
    wait_copies(&cluster, 3);
    cluster.wait_healthy();
}
