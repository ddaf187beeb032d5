//! A real etcd, for tests that migrate from it or compare with it.

use braid_loadtest::cluster::{Binary, ProcessRole};
use braid_loadtest::process::{ChildProcess, ProcessSpec};

use super::security::Security;
use super::{texts, wait_for};
use crate::api::etcdctl::Etcdctl;
use crate::harness::clients;

/// An etcd of one member, which ends when it goes out of scope.
pub struct EtcdProcess {
    /// Where it serves clients.
    pub url: String,
    pub process: ChildProcess,
    /// The certificates of the member and its callers.
    pub security: Security,
    _folder: tempfile::TempDir,
}

impl EtcdProcess {
    /// Starts [`clients::etcd`].
    pub fn start() -> Self {
        Self::of(clients::etcd(), Security::default(), &[])
    }

    /// Starts [`clients::reference_etcd`] with `flags`.
    pub fn reference(flags: &[&str]) -> Self {
        Self::of(clients::reference_etcd(), Security::default(), flags)
    }

    /// Starts [`clients::reference_etcd`] with [mutual TLS and users](super::security).
    pub fn secure() -> Self {
        let etcd = Self::of(clients::reference_etcd(), Security::mutual_tls(), &[]);
        etcd.security.enable_users(&etcd.url);
        etcd
    }

    fn of(binary: Binary, security: Security, flags: &[&str]) -> Self {
        let dir = tempfile::tempdir().expect("a temporary folder");
        let (url, peer) = (security.free_url(), security.free_url());
        let (data, member) = (dir.path().join("data").display().to_string(), format!("n1={peer}"));
        let args = texts(&[
            "--name",
            "n1",
            "--log-level",
            "error",
            "--data-dir",
            &data,
            "--initial-cluster",
            &member,
            "--initial-advertise-peer-urls",
            &peer,
            "--listen-peer-urls",
            &peer,
            "--listen-client-urls",
            &url,
            "--advertise-client-urls",
            &url,
        ]);
        let (args, log) =
            ([args, security.issue(ProcessRole::Server, "n1"), texts(flags)].concat(), dir.path().join("log"));
        let spec = ProcessSpec {
            name: "etcd".to_owned(),
            program: binary.path,
            args,
            env: Vec::new(),
            env_hidden_prefixes: Vec::new(),
            log,
        };
        let process = ChildProcess::start(spec).expect("etcd starts");
        wait_for("etcd to be healthy", || (security.visitor().http_get(&url, "/health").ok()?.0 == 200).then_some(()));
        Self { url, process, security, _folder: dir }
    }

    /// Kills it and starts it again, which makes it the leader of its own cluster once more.
    pub fn restart(&mut self) {
        self.process.kill().expect("it can be killed");
        self.process.restart().expect("it starts again");
        wait_for("etcd to answer again", || {
            let output = Etcdctl::with(&self.url, &self.security.app()).output(&["get", "a"], b"");
            // etcd checks the login only once it has a leader.
            (output.status.success() || String::from_utf8_lossy(&output.stderr).contains("user name is empty"))
                .then_some(())
        });
    }
}
