//! Runs the commands of `braid migrate` for tests, and reads and edits their state directory.

use std::process::Command;

use braid_control::admin::RESTORE_SECRET;
use braid_proto::etcd::etcdserverpb::alarm_request::AlarmAction;
use serde_json::Value;
use tonic::Request;

use super::{STOP, is_closed, set_alarm};
use crate::api::etcdctl::Etcdctl;
use crate::faults::kill::counted;
use crate::harness::clients::{self, RunningProgram};
use crate::harness::etcd::EtcdProcess;
use crate::harness::{TestCluster, braid, free_url, wait_for};

/// `braid migrate` from one cluster to another, with a state directory of its own.
pub struct MigrateRun {
    pub from: String,
    pub to: String,
    pub notes: tempfile::TempDir,
    /// The URL of the command's metrics.
    pub pages: String,
    /// The flags with the certificates for both sides, and the login.
    pub credentials: Vec<String>,
}

impl MigrateRun {
    pub fn new(from: &str, to: &str) -> Self {
        let notes = tempfile::tempdir().expect("a temporary folder");
        Self { from: from.to_owned(), to: to.to_owned(), notes, pages: free_url(), credentials: Vec::new() }
    }

    /// A migration by the administrator of both sides.
    pub fn between(etcd: &EtcdProcess, cluster: &TestCluster) -> Self {
        let (from, to) = (etcd.security.admin(), cluster.security.admin());
        let mut credentials = [from.tls_flags("from-"), to.tls_flags("to-")].concat();
        credentials.extend(from.login().map(str::to_owned));
        Self { credentials, ..Self::new(&etcd.url, &cluster.endpoints[0]) }
    }

    pub fn command(&self, args: &[&str]) -> Command {
        let mut command = braid();
        command.args(["migrate", args[0]]).arg(self.notes.path()).args(&args[1..]);
        command.args(["--from", &self.from, "--to", &self.to]).args(&self.credentials);
        command
    }

    /// Runs a command. Returns whether the command succeeded, and its output.
    pub fn run(&self, args: &[&str]) -> (bool, String) {
        let output = clients::output(&mut self.command(args), b"");
        let said = [output.stdout, output.stderr].concat();
        (output.status.success(), String::from_utf8_lossy(&said).into_owned())
    }

    /// Runs a command that has to succeed. Returns its output.
    #[track_caller]
    pub fn does(&self, args: &[&str]) -> String {
        let (done, said) = self.run(args);
        assert!(done, "{said}");
        said
    }

    /// Runs a command that has to fail, and to say `why`.
    #[track_caller]
    pub fn rejects(&self, args: &[&str], why: &str) {
        let (done, said) = self.run(args);
        assert!(!done && said.contains(why), "{args:?}: {said}");
    }

    /// Copies everything, and moves the clients.
    pub fn cuts_over(&self) {
        _ = self.follow("behind").interrupt().remaining_output();
        self.does(&["cut-over"]);
    }

    /// Starts a command, and waits until it says `until`. Also returns that line.
    pub fn start(&self, args: &[&str], until: &str) -> (RunningProgram, String) {
        let running = RunningProgram::start(&mut self.command(args));
        let line = std::iter::repeat_with(|| running.line()).find(|line| line.contains(until)).expect("a line");
        (running, line)
    }

    /// Starts `migrate follow`, and waits until it says `until`.
    pub fn follow(&self, until: &str) -> RunningProgram {
        self.start(&["follow", "--listen-metrics-urls", &self.pages], until).0
    }

    /// Runs a cut-over that has to ask for `etcd` to be stopped, and does that.
    pub fn cuts_over_with_stop(&self, etcd: &mut EtcdProcess, args: &[&str]) {
        let (running, _) = self.start(&[&["cut-over"], args].concat(), STOP);
        etcd.process.kill().expect("it can be killed");
        assert!(running.remaining_output().concat().contains("Keep etcd stopped"));
    }

    /// Runs an undo that has to ask for `etcd` to be started, and does that.
    pub fn undoes_with_start(&self, etcd: &mut EtcdProcess, args: &[&str]) {
        let (running, _) = self.start(&[&["undo"], args].concat(), "start the members of etcd now");
        etcd.process.restart().expect("it starts again");
        assert!(running.remaining_output().concat().contains("the state directory can be deleted"));
    }

    /// The contents of the state file.
    pub fn noted(&self) -> Value {
        let notes = std::fs::read(self.notes.path().join("migration.json")).expect("notes");
        serde_json::from_slice(&notes).expect("JSON")
    }

    /// Writes another stage into the state file, as if a command had been killed there.
    pub fn is_at(&self, stage: &str) {
        self.note("stage", stage.into());
    }

    pub fn note(&self, field: &str, value: Value) {
        let mut notes = self.noted();
        notes[field] = value;
        std::fs::write(self.notes.path().join("migration.json"), notes.to_string()).expect("room");
    }

    /// The option with which etcdctl passes the lock on the old side.
    pub fn login(&self) -> String {
        format!("--user=root:{}", self.noted()["password"].as_str().expect("text"))
    }

    /// The name of the migration in the new side's checkpoint.
    pub fn source(&self) -> String {
        format!("braid migrate {:x}", self.noted()["id"].as_u64().expect("a number"))
    }

    pub fn with_secret<T>(&self, message: T) -> Request<T> {
        let (mut request, secret) = (Request::new(message), self.noted()["secret"].as_str().expect("text").parse());
        request.metadata_mut().insert(RESTORE_SECRET, secret.expect("ASCII"));
        request
    }

    /// Closes the new side, as if a command had done so and had been killed then.
    pub fn closes_new_side(&self) {
        let member_id = self.noted()["id"].as_u64().expect("a number");
        set_alarm(&self.to, member_id, AlarmAction::Activate);
        wait_for("that side to be closed", || is_closed(&Etcdctl::at(&self.to), &[]).then_some(()));
    }

    /// Waits until the side that follows has all of `revision`, and says so.
    pub fn reaches(&self, revision: i64) {
        let says = |name: &str| counted(&self.pages, name);
        wait_for("the metrics to say how far it is", || {
            (says("braid_migrate_revision")? >= revision as f64 && says("braid_migrate_behind_seconds")? < 60.0)
                .then_some(())
        });
    }
}
