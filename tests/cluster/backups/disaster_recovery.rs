//! All data is lost, and the manual brings it back: its commands are run as the page has them. Meanwhile nobody thinks of the
//! backups, which go on: those of cron, and the service that follows. The cluster has mutual TLS and users.

use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use braid_loadtest::process::{ChildProcess, ProcessSpec};

use crate::api::etcdctl::{self, Etcdctl};
use crate::backups::point_in_time::{Acked, HIDDEN, branch, clear_env, must_match_acked, write};
use crate::faults::kill::counted;
use crate::harness::clients;
use crate::harness::security::ROOT;
use crate::harness::{TestCluster, acquire_permit, free_url, texts, wait_for};

/// The manual.
const PAGE: &str = include_str!("../../../docs/operations/backup.md");
/// How long cron and systemd wait before they start something again. Real ones are slower.
const PAUSE: Duration = Duration::from_millis(300);

/// The manual's commands, with this test's addresses and directories.
struct BackupManual {
    dir: tempfile::TempDir,
    dest: String,
    endpoints: Vec<String>,
    metrics: String,
    /// The administrator's certificate and login, as variables.
    credentials: Vec<(String, String)>,
}

/// A backup that is whole, as `braid backup list` shows it.
struct BackupListRow {
    cluster: String,
    revision: i64,
}

impl BackupManual {
    fn of(cluster: &TestCluster) -> Self {
        let dir = tempfile::tempdir().expect("a temporary folder");
        let dest = dir.path().join("backups");
        std::fs::create_dir(&dest).expect("a temporary folder can be written");
        let dest = dest.display().to_string();
        Self {
            dir,
            dest,
            endpoints: cluster.endpoints.clone(),
            metrics: free_url(),
            credentials: cluster.security.admin().env(),
        }
    }

    /// The lines of a section's code blocks of one `kind`.
    fn commands(&self, section: &str, kind: &str) -> Vec<String> {
        let (_, section) = PAGE.split_once(&format!("\n## {section}\n")).expect("the page has the section");
        let section = section.split("\n## ").next().unwrap_or_default();
        let blocks = section.split("```").skip(1).step_by(2).filter_map(|block| block.strip_prefix(kind));
        let lines = blocks.flat_map(str::lines).map(str::trim).filter(|line| !line.is_empty());
        lines.map(|line| self.here(line)).collect()
    }

    fn here(&self, line: &str) -> String {
        let dir = self.dir.path().display().to_string();
        let places = [
            ("http://127.0.0.1:2379", &self.endpoints[0]),
            ("http://10.0.0.1:2379,http://10.0.0.2:2379", &self.endpoints.join(",")),
            ("http://0.0.0.0:9379", &self.metrics),
            ("/backup/braid", &self.dest),
            ("/var/lib/node_exporter", &dir),
        ];
        places.into_iter().fold(line.to_owned(), |line, (there, here)| line.replace(there, here))
    }

    /// Where a shell finds this braid and etcdctl.
    fn path() -> String {
        let etcdctl = etcdctl::program();
        let programs = [Path::new(env!("CARGO_BIN_EXE_braid")), &etcdctl];
        let dirs = programs.map(|program| program.parent().expect("a program is in a folder").display().to_string());
        format!("{}:{}", dirs.join(":"), std::env::var("PATH").unwrap_or_default())
    }

    /// Whether a shell has done it, and what it said.
    fn run(&self, line: &str) -> (bool, String) {
        let mut shell = Command::new("sh");
        clear_env(&mut shell);
        shell.env("PATH", Self::path()).env("BRAID_ENDPOINTS", self.endpoints.join(",")).envs(self.credentials.clone());
        let output = clients::output(shell.args(["-c", line]), b"");
        let said = [output.stdout, output.stderr].concat();
        (output.status.success(), String::from_utf8_lossy(&said).into_owned())
    }

    /// What a command says; it must succeed.
    fn says(&self, line: &str) -> String {
        let (done, said) = self.run(line);
        assert!(done, "{line}: {said}");
        said
    }

    /// Runs cron's line again and again, whether it succeeds or not.
    fn run_scheduled(&self, is_over: &AtomicBool) {
        let lines = self.commands("Create backups", "cron\n");
        let line = lines[0].splitn(6, ' ').last().expect("a command follows the schedule");
        while !is_over.load(Ordering::Relaxed) {
            self.run(line);
            thread::sleep(PAUSE);
        }
    }

    /// Keeps the service running.
    fn run_service(&self, is_over: &AtomicBool) {
        let lines = self.commands("Create backups", "sh\n");
        let mut service = ChildProcess::start(ProcessSpec {
            name: "follow".to_owned(),
            program: "sh".into(),
            args: texts(&["-c", &format!("exec {}", lines[0])]),
            env: self.credentials.iter().cloned().chain([("PATH".to_owned(), Self::path())]).collect(),
            env_hidden_prefixes: texts(&HIDDEN),
            log: self.dir.path().join("follow.log"),
        })
        .expect("it starts");
        while !is_over.load(Ordering::Relaxed) {
            thread::sleep(PAUSE);
            if service.exit_status().expect("it can be asked").is_some() {
                service.restart().expect("it starts again");
            }
        }
    }

    /// All backups that are whole.
    fn listed(&self) -> Vec<BackupListRow> {
        let listed = self.says(&format!("braid backup list --simple {}", self.dest));
        let whole = listed.lines().filter_map(|line| line.strip_suffix("\twhole"));
        let backup = |line: &str| {
            let columns: Vec<&str> = line.split('\t').collect();
            BackupListRow { cluster: columns[0].to_owned(), revision: columns[3].parse().expect("a revision") }
        };
        whole.map(backup).collect()
    }

    /// The newest revision that the service has backed up.
    fn followed(&self) -> f64 {
        counted(&self.metrics, "braid_backup_revision").unwrap_or_default()
    }
}

/// Ends what runs beside a test, also if that fails.
struct StopOnDrop<'a>(&'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Starts all servers again as another cluster, without their directories.
fn start_anew(cluster: &mut TestCluster) {
    for at in 0..cluster.processes.len() {
        let mut spec = cluster.processes[at].spec().clone();
        std::fs::remove_dir_all(cluster.path(&spec.name)).expect("its folder is lost");
        spec.args.extend(texts(&["--initial-cluster-token", "after-the-fire"]));
        cluster.processes[at] = ChildProcess::start(spec).expect("it starts with an empty folder");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_cluster_comes_back_by_the_manual_while_its_backups_go_on() {
    let mut cluster = TestCluster::secure().with_servers(3, &[]).with_users();
    let (manual, acked, is_over) = (BackupManual::of(&cluster), Acked::default(), AtomicBool::new(false));
    let writer = tokio::spawn(write(cluster.security.app().address(&cluster.endpoints[0]), Arc::clone(&acked)));
    // Every backup has all keys.
    wait_for("the load to run", || (acked.lock().len() > 40).then_some(()));
    let (new, keys) = thread::scope(|scope| {
        let _over = StopOnDrop(&is_over);
        scope.spawn(|| manual.run_scheduled(&is_over));
        scope.spawn(|| manual.run_service(&is_over));
        wait_for("both kinds of backups", || (manual.followed() > 0.0 && manual.listed().len() > 2).then_some(()));
        let before = manual.listed();
        cluster.processes.iter_mut().for_each(|process| process.kill().expect("it can be killed"));
        writer.abort();
        wait_for("the clients to stop", || writer.is_finished().then_some(()));
        start_anew(&mut cluster);

        let commands = manual.commands("All data is lost: what to do now", "sh\n");
        let [list, is_healthy, restore, _to_another_time] = &commands[..] else {
            panic!("the manual has other commands by now: {commands:#?}");
        };
        assert!(manual.says(list).contains("can be restored"));
        wait_for("the new cluster to be healthy", || manual.run(is_healthy).0.then_some(()));
        let restored = manual.says(restore);
        let revision =
            restored.strip_prefix("restoring revision ").and_then(|rest| rest.split(' ').next()?.parse().ok());
        let revision: i64 = revision.unwrap_or_else(|| panic!("{restored}"));
        assert!(before.iter().all(|backup| backup.revision <= revision), "{restored}");
        let server = Etcdctl::of(&cluster);
        must_match_acked(&server.json(&["get", "", "--from-key"]), &acked.lock(), revision);
        cluster.endpoints.iter().for_each(|url| cluster.security.must_enforce_users(url));
        wait_for("the cluster to be well", || manual.run("braid admin health").0.then_some(()));

        // Clients are back, and so are the backups.
        server.put("after", "the fire");
        let after = server.revision_of("after");
        wait_for("the service to go on", || (manual.followed() >= after as f64).then_some(()));
        let new = wait_for("a backup of the new cluster", || {
            let is_new = |backup: &BackupListRow| backup.cluster != before[0].cluster && backup.revision >= after;
            manual.listed().into_iter().find(is_new).map(|backup| backup.cluster)
        });
        (new, server.json(&["get", "", "--from-key"])["kvs"].take())
    });
    drop(cluster);

    let _turn = acquire_permit();
    manual.says(&manual.commands("Monitor backups", "sh\n").join("\n"));
    let age = std::fs::read_to_string(manual.dir.path().join("braid.prom")).expect("the manual has written it");
    let time =
        age.strip_prefix("braid_newest_backup_timestamp_seconds ").and_then(|time| time.trim().parse::<i64>().ok());
    assert!(time > Some(1_700_000_000), "{age}");
    // Backups are verified in the order of their random cluster ids, which could both precede that of the manual's --resume-from.
    let first_cluster = manual.listed().into_iter().map(|backup| backup.cluster).min().expect("there are backups");
    for verify in manual.commands("Verify backups", "sh\n") {
        manual.says(&verify.replace("619ae9db3c334798", &first_cluster));
    }
    branch(&[&manual.dest, "--cluster", &new], &[], |server| {
        assert_eq!(server.json(&[ROOT, "get", "", "--from-key"])["kvs"], keys);
    });
}
