//! A machine on which only the program was exchanged: it is called `etcd`, and is started, asked and stopped as etcd
//! is.

use std::fs;
use std::os::unix::fs::symlink;
use std::os::unix::net::UnixDatagram;
use std::path::Path;

use braid_loadtest::process::{ChildProcess, ProcessSpec};
use tempfile::tempdir;

use crate::api::etcdctl::Etcdctl;
use crate::harness::clients::output;
use crate::harness::{WAIT_TIMEOUT, acquire_permit, free_url, must_run, run, spec, stop, texts, wait_for};

/// What systemd hears.
struct NotifySocket(UnixDatagram);

impl NotifySocket {
    fn hears(&self, expect: &str) {
        let mut heard = [0; 64];
        let length = wait_for(expect, || {
            let length = self.0.recv(&mut heard).unwrap_or_else(|error| panic!("no {expect}: {error}"));
            (!heard[..length].starts_with(b"EXTEND_TIMEOUT_USEC=")).then_some(length)
        });
        assert_eq!(String::from_utf8_lossy(&heard[..length]), expect);
    }
}

fn etcd(dir: &Path, args: Vec<String>, env: &[(&str, &str)]) -> ProcessSpec {
    let program = dir.join("etcd");
    if !program.exists() {
        symlink(env!("CARGO_BIN_EXE_braid"), &program).expect("a link");
    }
    let env = env.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
    ProcessSpec { program, env, ..spec(dir, "etcd", args) }
}

#[test]
fn lines_of_etcd_start_a_server_that_clients_reach_through_a_file() {
    let _turn = acquire_permit();
    let dir = tempdir().unwrap();
    let path = |name: &str| dir.path().join(name).display().to_string();
    let (data, socket, notify) = (path("data"), path("etcd.sock"), path("notify"));
    let init = NotifySocket(UnixDatagram::bind(&notify).unwrap());
    init.0.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    let (client, peer, file) = (free_url(), free_url(), format!("unix://{socket}"));

    // One dash and two, variables, flags that change nothing.
    let mut args =
        texts(&["-advertise-client-urls", &client, "--data-dir", &data, "-snapshot-count=5000", "-pre-vote"]);
    args.extend(texts(&["--warning-unary-request-duration=1ns", "--grpc-keepalive-interval", "2h"]));
    let served = format!("{client},{file}");
    let env = [
        ("ETCD_LISTEN_CLIENT_URLS", served.as_str()),
        ("ETCD_LISTEN_PEER_URLS", &peer),
        ("ETCD_QUOTA_BACKEND_BYTES", "1073741824"),
        ("ETCD_PORT", "tcp://10.0.0.1:2379"),
        ("NOTIFY_SOCKET", &notify),
    ];
    let mut server = ChildProcess::start(etcd(dir.path(), args, &env)).expect("the program starts");
    init.hears("READY=1");
    must_run(&mut server);
    let log = server.log_tail(100);
    for expect in [
        "using environment variables: ETCD_",
        "unrecognized etcd environment variables: ETCD_PORT",
        "ignored: --snapshot-count",
    ] {
        assert!(log.contains(expect), "{expect}: {log}");
    }
    // It serves from the moment on that systemd is told.
    assert_eq!(Etcdctl::at(&file).lines(&["put", "a", "1"]), ["OK"]);
    assert_eq!(Etcdctl::at(&client).lines(&["get", "a"]), ["a", "1"]);
    wait_for("a slow call to be told", || server.log_tail(100).contains("slow request").then_some(()));
    wait_for("the cluster to be healthy", || {
        run(&["admin", "--endpoints", &file, "health"]).status.success().then_some(())
    });

    // Killed, it leaves the socket's file behind, and takes it again; now by etcd's config file.
    server.kill().unwrap();
    assert!(fs::exists(&socket).unwrap());
    let config = path("etcd.conf.yml");
    let lines = format!(
        "name: default\ndata-dir: {data}\nlisten-client-urls: {file}\nadvertise-client-urls: {file}\n\
         listen-peer-urls: {peer}\ninitial-advertise-peer-urls: {peer}\ninitial-cluster:\nforce-new-cluster: false\n\
         quota-backend-bytes: 1073741824\nlog-outputs: [stderr, {log}]\nclient-transport-security:\n  cert-file:\n",
        log = path("second.log"),
    );
    fs::write(&config, lines).unwrap();
    let args = texts(&["--config-file", &config]);
    let env = [("NOTIFY_SOCKET", notify.as_str()), ("ETCD_NAME", "ignored")];
    let mut server = ChildProcess::start(etcd(dir.path(), args, &env)).expect("the program starts");
    init.hears("READY=1");
    assert_eq!(Etcdctl::at(&file).lines(&["get", "a"]), ["a", "1"]);
    let log = fs::read_to_string(path("second.log")).unwrap();
    assert!(log.contains("because the config file is in etcd's format: ETCD_NAME"), "{log}");

    // Somebody else does not get the file while it is served.
    let other = path("other");
    let rejected = run(&["dev", "--listen-client-urls", &file, "--data-dir", &other]);
    assert!(String::from_utf8_lossy(&rejected.stderr).contains("is in use by another process"));
    assert!(stop(&mut server).success());
    init.hears("STOPPING=1");
    wait_for("the socket's file to go", || (!fs::exists(&socket).unwrap()).then_some(()));
    let version = output(std::process::Command::new(dir.path().join("etcd")).arg("--version"), b"");
    assert!(version.stdout.starts_with(b"etcd Version: 3."));
}
