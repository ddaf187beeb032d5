//! The commands of `docs/operations/standby.md`: a standby is set up, rehearsed and promoted, and the first site takes over again.

use std::path::Path;
use std::process::Command;

use braid_loadtest::process::{ChildProcess, ProcessSpec};
use serde_json::Value;
use tempfile::TempDir;

use crate::api::etcdctl::{self, Etcdctl};
use crate::backups::point_in_time::{HIDDEN, clear_env, says};
use crate::faults::kill::counted;
use crate::harness::{TestCluster, WAIT_TIMEOUT, http_get, must_run, stop, texts, wait_for};
use crate::operations::alerts::recording::MetricsRecording;
use crate::operations::alerts::{LONG, SLOW_MACHINE};
use crate::operations::console::browser::Browser;

const PAGE: &str = include_str!("../../../docs/operations/standby.md");

/// A shell with the page's variables.
struct OperatorShell {
    dir: TempDir,
    variables: Vec<(String, String)>,
    /// The running `braid backup follow`.
    backup: Option<ChildProcess>,
}

/// What the commands of a section have left.
#[derive(Default)]
struct SectionRun {
    output: String,
    /// The other commands that end with `&`.
    background: Vec<ChildProcess>,
}

impl OperatorShell {
    fn new() -> Self {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let mut shell = Self { dir, variables: Vec::new(), backup: None };
        for name in ["DEST", "NEW_DEST", "OLD_DATA"] {
            let dest = shell.dir.path().join(name);
            std::fs::create_dir(&dest).expect("a temporary directory can be written");
            shell.variables.push((name.to_owned(), dest.display().to_string()));
        }
        let programs = [Path::new(env!("CARGO_BIN_EXE_braid")), &etcdctl::program()];
        let dirs = programs.map(|program| program.parent().expect("a directory").display().to_string());
        shell.variables.push(("PATH".to_owned(), format!("{}:{}", dirs.join(":"), std::env::var("PATH").unwrap())));
        shell
    }

    /// Starts an empty cluster, whose URL the variable `name` has from now on.
    fn start_cluster(&mut self, name: &str) -> TestCluster {
        let cluster = TestCluster::servers_of(1, &[]);
        self.variables.push((name.to_owned(), cluster.endpoints[0].clone()));
        cluster
    }

    /// Runs one code block after the other, which must succeed.
    fn run(&mut self, blocks: &[&str]) -> SectionRun {
        let mut run = SectionRun::default();
        for line in blocks.iter().flat_map(|block| block.lines()).map(str::trim).filter(|line| !line.is_empty()) {
            if let Some(command) = line.strip_suffix(" &") {
                let job = self.spawn(command);
                if command.contains("backup") { self.backup = Some(job) } else { run.background.push(job) }
            } else if line == "kill %?backup" {
                assert!(self.backup.is_some(), "there is no such job");
                self.stop_backup();
            } else if let Some((condition, _)) = line.strip_prefix("until ").and_then(|rest| rest.split_once("; do")) {
                wait_for(condition, || {
                    run.background.iter_mut().chain(&mut self.backup).for_each(must_run);
                    self.command(condition).output().expect("a shell").status.success().then_some(())
                });
            } else {
                run.output += &says(&mut self.command(line));
            }
        }
        run
    }

    /// If it runs, it saves the last changes and exits.
    fn stop_backup(&mut self) {
        if let Some(mut backup) = self.backup.take() {
            assert!(stop(&mut backup).success());
        }
    }

    fn command(&self, line: &str) -> Command {
        let mut shell = Command::new("bash");
        clear_env(&mut shell);
        shell.envs(self.variables.iter().cloned()).args(["-c", line]);
        shell
    }

    fn spawn(&self, line: &str) -> ChildProcess {
        let spec = ProcessSpec {
            name: line.to_owned(),
            program: "bash".into(),
            args: texts(&["-c", &format!("exec {line}")]),
            env: self.variables.clone(),
            env_hidden_prefixes: texts(&HIDDEN),
            log: self.dir.path().join("background.log"),
        };
        ChildProcess::start(spec).expect("a shell")
    }
}

/// The shell code of a section.
fn blocks(section: &str) -> Vec<&'static str> {
    let (_, text) = PAGE.split_once(&format!("\n## {section}\n")).expect("the page has the section");
    let text = text.split("\n## ").next().unwrap_or_default();
    text.split("```").skip(1).step_by(2).filter_map(|block| block.strip_prefix("sh\n")).collect()
}

fn all_keys(cluster: &TestCluster) -> Value {
    Etcdctl::of(cluster).json(&["get", "/app/", "--prefix"])["kvs"].take()
}

/// Returns the id of the new lease.
fn put_with_lease(site: &Etcdctl, key: &str) -> String {
    let lease = site.lines(&["lease", "grant", "3600"])[0].split(' ').nth(1).expect("its id").to_owned();
    site.lines(&["put", key, "v", "--lease", &lease]);
    lease
}

fn is_renewed(cluster: &TestCluster, lease: &str) -> bool {
    Etcdctl::of(cluster).lines(&["lease", "keep-alive", "--once", lease])[0].contains("TTL(3600)")
}

fn health_if_good(cluster: &TestCluster) -> Option<Value> {
    let output = cluster.admin_output(&["health", "--output", "json"]);
    output.status.success().then(|| serde_json::from_slice(&output.stdout).expect("JSON"))
}

fn must_end_by_itself(command: &mut ChildProcess) {
    assert!(command.wait(WAIT_TIMEOUT).expect("it ends").success(), "{}", command.log_tail(20));
}

fn must_show_as_a_healthy_standby(standby: &TestCluster, revision: i64) {
    let url = &standby.endpoints[0];
    wait_for("the standby to have the revision", || {
        (counted(url, "braid_placement_standby_revision") == Some(revision as f64)).then_some(())
    });
    let health = wait_for("the standby to be healthy", || health_if_good(standby));
    assert_eq!(health["notices"][0]["kind"], "standby", "{health}");
    let status = |path| http_get(url, path).expect("a response").0;
    assert_eq!((status("/health"), status("/readyz")), (503, 200));

    let mut recording = MetricsRecording::new(&standby.endpoints);
    (0..LONG).for_each(|_| recording.minute());
    recording.fires(&[], &SLOW_MACHINE);

    let dir = tempfile::tempdir().expect("a temporary directory");
    let browser = Browser::start(dir.path());
    browser.open(&format!("{url}/console/"));
    browser.shows(&format!("//section[contains(@class, 'verdict')]/p[contains(., 'has revision {revision},')]"));
    browser.tab("Backups");
    browser.shows("//section[h2='Standby']//div[span='lag'][contains(b, ' s')]");
    browser.check_layout("standby");
}

#[test]
fn a_standby_is_set_up_rehearsed_promoted_and_replaced_by_the_manual() {
    let mut shell = OperatorShell::new();
    let (primary, standby) = (shell.start_cluster("PRIMARY"), shell.start_cluster("STANDBY"));
    let first_site = Etcdctl::of(&primary);
    let lease = put_with_lease(&first_site, "/app/lock");
    let [mut follow] = shell.run(&blocks("Set up")).background.try_into().expect("one more command");
    first_site.put("/app/followed", "v");
    must_show_as_a_healthy_standby(&standby, first_site.revision_of("/app/followed"));

    let rehearsal = shell.start_cluster("REHEARSAL");
    must_end_by_itself(&mut shell.run(&blocks("Rehearse")).background[0]);
    assert_eq!(all_keys(&rehearsal), all_keys(&primary));
    assert!(is_renewed(&rehearsal, &lease));
    drop(rehearsal);
    must_run(&mut follow);

    let fence = blocks("Fence the old site");
    shell.run(&fence[..1]);
    first_site.put("/app/last", "v");
    shell.run(&fence[1..]);
    let saved = all_keys(&primary);
    first_site.put("/app/lost", "v");
    shell.stop_backup();
    shell.run(&blocks("Promote"));
    must_end_by_itself(&mut follow);
    assert_eq!(all_keys(&standby), saved);
    wait_for("the standby's state to end", || {
        let has_no_notice = !health_if_good(&standby)?.to_string().contains("standby");
        (has_no_notice && counted(&standby.endpoints[0], "braid_placement_standby") == Some(0.0)).then_some(())
    });

    let lost = shell.run(&blocks("Find lost writes")).output;
    assert!(lost.contains("+ /app/lost\n") && lost.contains("1 key is missing now, 0 have"), "{lost}");

    drop(primary);
    let (primary, way_back) = (shell.start_cluster("PRIMARY"), blocks("The way back"));
    let mut follow = shell.run(&way_back[..1]).background;
    let second_site = Etcdctl::of(&standby);
    let lease = put_with_lease(&second_site, "/app/second-site");
    shell.run(&way_back[1..2]);
    let saved = all_keys(&standby);
    // The operator is slow, so the lease of a blocked client ends before the fence is complete.
    second_site.lines(&["lease", "revoke", &lease]);
    shell.stop_backup();
    shell.run(&way_back[2..]);
    must_end_by_itself(&mut follow[0]);
    assert_eq!(all_keys(&primary), saved);
    assert!(is_renewed(&primary, &lease));
}
