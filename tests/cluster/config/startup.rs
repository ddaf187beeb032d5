//! What an operator gets wrong at start: one line that says what to do, an exit code, nothing overwritten.

use std::fs;
use std::net::TcpListener;
use std::process::Output;

use braid_loadtest::process::ChildProcess;
use tempfile::tempdir;

use crate::harness::clients::output;
use crate::harness::{
    TestCluster, acquire_permit, braid, free_url, http_get, must_run, run, spec, stop, texts, wait_for,
};

/// The one line on stderr of a program that refused to start.
pub fn rejection(output: &Output, code: i32) -> String {
    let said = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(code), "{said}");
    let lines: Vec<&str> = said.lines().filter(|line| line.starts_with("braid: ")).collect();
    assert_eq!(lines.len(), 1, "one line says it: {said}");
    assert!(!said.contains("panicked") && !said.contains("backtrace"), "{said}");
    lines[0].to_owned()
}

#[test]
fn wrong_flags_are_named() {
    let cases: [(&[&str], &str); 5] = [
        (&["server", "--data-dri", "x"], "unknown flag --data-dri; did you mean --data-dir?"),
        (&["dev", "--listen-client-urls", "localhost:2379"], "must start with http://"),
        (&["store", "--config-file", "/nonexistent"], "cannot read the config file /nonexistent"),
        (&["dev", "--regions", "zero"], "--regions: "),
        (&["admin", "region", "split"], "--key <KEY>"),
    ];
    for (args, expect) in cases {
        let line = rejection(&run(args), 2);
        assert!(line.contains(expect), "{args:?}: {line}");
    }
}

#[test]
fn a_servers_own_health_checks_are_not_counted() {
    let (_turn, dir, url) = (acquire_permit(), tempdir().unwrap(), free_url());
    let mut args = texts(&["dev", "--log-level=info", "--quota-backend-bytes=1GiB", "--listen-client-urls", &url]);
    args.push(format!("--data-dir={}", dir.path().join("data").display()));
    let mut process = ChildProcess::start(spec(dir.path(), "dev", args)).expect("the program starts");
    wait_for("the server to find itself healthy", || {
        must_run(&mut process);
        fs::read_to_string(&process.spec().log).ok()?.contains("healthy: clients are served").then_some(())
    });
    assert_eq!(http_get(&url, "/health").unwrap().0, 200);
    let page = http_get(&url, "/metrics").unwrap().1;
    let mut counts: Vec<&str> = page.lines().filter(|line| line.starts_with("etcd_server_health")).collect();
    counts.sort_unstable();
    assert_eq!(counts, ["etcd_server_health_failures 0", "etcd_server_health_success 1"]);
}

#[test]
fn a_new_folder_is_no_cluster_that_could_go_on_alone() {
    let dir = tempdir().unwrap();
    let data = dir.path().join("data").display().to_string();
    let (peers, clients) = (free_url(), free_url());
    let args = ["server", "--force-new-cluster", "--data-dir", &data, "--listen-peer-urls", &peers];
    let output = output(braid().args(args).args(["--listen-client-urls", &clients]), b"");
    let line = rejection(&output, 1);
    assert!(line.contains("has never been part of a cluster, so there is nothing to recover from"), "{line}");
}

#[test]
fn contradictory_flags_are_named() {
    let dir = tempdir().unwrap();
    let data = dir.path().join("data").display().to_string();
    let cases: [(&[&str], &str); 5] = [
        (&["server", "--name", "n9", "--initial-cluster", "n1=http://127.0.0.1:1"], "is not in --initial-cluster"),
        (&["server", "--replicas", "3"], "starts with 1 store;"),
        (&["server", "--initial-cluster-state", "existing"], "names no other member to join"),
        (&["store"], "--placement-endpoints"),
        (&["dev", "--regions", "2", "--split-keys", "m"], "specify only one"),
    ];
    for (args, expect) in cases {
        let output = output(braid().args(args).args(["--data-dir", &data]), b"");
        let line = rejection(&output, 1);
        assert!(line.contains(expect), "{args:?}: {line}");
        assert!(!dir.path().join("data").exists(), "{args:?} made a folder");
    }
}

#[test]
fn settings_come_from_flag_environment_file_in_this_order() {
    let dir = tempdir().unwrap();
    let file = dir.path().join("braid.toml");
    fs::write(&file, "log-level = \"from-file\"\n").unwrap();
    let start = |flag: &[&str], variable: Option<&str>| {
        let mut command = braid();
        command.args(["dev", "--data-dir", "/nonexistent/x", "--config-file"]).arg(&file).args(flag);
        variable.map(|level| command.env("BRAID_LOG_LEVEL", level));
        rejection(&output(&mut command, b""), 1)
    };
    assert!(start(&[], None).contains("--log-level \"from-file\""));
    assert!(start(&[], Some("from-environment")).contains("--log-level \"from-environment\""));
    assert!(start(&["--log-level", "from-flag"], Some("from-environment")).contains("--log-level \"from-flag\""));
}

#[test]
fn a_port_in_use_is_named_and_nothing_is_made() {
    let dir = tempdir().unwrap();
    let data = dir.path().join("data");
    let url = free_url();
    let _held = TcpListener::bind(url.strip_prefix("http://").unwrap()).unwrap();
    let output = run(&["dev", "--listen-client-urls", &url, "--data-dir", &data.display().to_string()]);
    let line = rejection(&output, 1);
    assert!(line.contains(&format!("--listen-client-urls: {url} is in use by another process")), "{line}");
    assert!(!data.exists());
}

#[test]
fn a_folder_that_is_not_braids_is_left_alone() {
    let dir = tempdir().unwrap();
    fs::create_dir_all(dir.path().join("member/wal")).unwrap();
    let output = run(&["dev", "--listen-client-urls", &free_url(), "--data-dir", &dir.path().display().to_string()]);
    let line = rejection(&output, 1);
    assert!(line.contains("was created by etcd") && line.contains("`braid restore`"), "{line}");
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
}

#[test]
fn a_folder_of_another_role_cluster_or_process_is_refused() {
    let mut cluster = TestCluster::dev(&[]);
    let data = cluster.path("dev");
    let identity = format!("{data}/identity.toml");
    let before = fs::read_to_string(&identity).unwrap();

    let in_use = rejection(&run(&["dev", "--listen-client-urls", &free_url(), "--data-dir", &data]), 1);
    assert!(in_use.contains("another process is using the data directory"), "{in_use}");

    assert!(stop(cluster.process("dev")).success());
    let (peer, client) = (free_url(), free_url());
    let ports = ["--listen-peer-urls", &peer, "--listen-client-urls", &client, "--data-dir", &data];
    let role = rejection(&run(&[&["server"], &ports[..]].concat()), 1);
    assert!(role.contains("belongs to `braid dev`, not to `braid server`"), "{role}");
    let stores = rejection(&run(&["dev", "--listen-client-urls", &client, "--data-dir", &data, "--stores", "3"]), 1);
    assert!(stores.contains("was created with --stores 1"), "{stores}");

    assert_eq!(fs::read_to_string(&identity).unwrap(), before, "nothing is overwritten");
    cluster.process("dev").restart().unwrap();
    cluster.wait_healthy();
}

#[test]
fn the_folder_of_a_single_server_is_refused_as_one_of_several() {
    let dir = tempdir().unwrap();
    let _turn = crate::harness::acquire_permit();
    let (peer, client) = (free_url(), free_url());
    let data = dir.path().join("data").display().to_string();
    let mut args =
        texts(&["server", "--listen-peer-urls", &peer, "--listen-client-urls", &client, "--data-dir", &data]);
    let mut server = ChildProcess::start(spec(dir.path(), "server", args.clone())).unwrap();
    wait_for("the folder to be made", || {
        must_run(&mut server);
        fs::metadata(format!("{data}/identity.toml")).ok()
    });
    assert!(stop(&mut server).success());

    args.extend(texts(&["--initial-cluster", &format!("default={peer},n2={}", free_url())]));
    let output = output(braid().args(&args), b"");
    let line = rejection(&output, 1);
    assert!(line.contains("belongs to cluster") && line.contains("--initial-cluster has default, n2"), "{line}");
}

#[test]
fn a_damaged_identity_stops_the_start() {
    let dir = tempdir().unwrap();
    fs::write(dir.path().join("identity.toml"), "format = 1\nrole = \"d").unwrap();
    let output = run(&["dev", "--listen-client-urls", &free_url(), "--data-dir", &dir.path().display().to_string()]);
    let line = rejection(&output, 1);
    assert!(line.contains("identity.toml is damaged"), "{line}");
    assert_eq!(fs::read_to_string(dir.path().join("identity.toml")).unwrap(), "format = 1\nrole = \"d");
}

/// The GNU resolver first reads the file that `RESOLV_HOST_CONF` names. Here that is a pipe, so every look-up hangs.
#[test]
#[cfg(all(target_os = "linux", target_env = "gnu"))]
fn sigterm_ends_a_process_whose_look_ups_hang() {
    use rustix::fs::{CWD, Mode, OFlags, mkfifoat, open};
    use rustix::process::{Pid, Signal, kill_process};

    let dir = tempdir().unwrap();
    let pipe = dir.path().join("host.conf");
    mkfifoat(CWD, &pipe, Mode::RWXU).unwrap();
    let placement = free_url().replace("127.0.0.1", "localhost");
    let args = ["proxy", "--placement-endpoints", &placement, "--listen-client-urls", &free_url()];
    let mut proxy = braid().args(args).env("RESOLV_HOST_CONF", &pipe).spawn().unwrap();
    let _unwritten =
        wait_for("a look-up", || open(&pipe, OFlags::WRONLY | OFlags::NONBLOCK | OFlags::CLOEXEC, Mode::empty()).ok());
    kill_process(Pid::from_child(&proxy), Signal::TERM).unwrap();
    assert!(wait_for("the end of the process", || proxy.try_wait().unwrap()).success());
}
