//! Logs that cannot be written, few open files, and other limits of the machine.

use std::fs;
use std::net::TcpStream;
use std::path::Path;
use std::process::Stdio;

use braid_loadtest::process::{ChildProcess, ProcessSpec};
use etcd_client::Client;
use tempfile::tempdir;

use crate::harness::clients::output;
use crate::harness::{acquire_permit, braid, free_url, http_get, must_run, spec, stop, texts, wait_for};

/// `braid ARGS` as a shell starts it that has run `before`, with its log going to `stderr`.
fn from_shell(dir: &Path, before: &str, stderr: &str, args: &[&str]) -> ProcessSpec {
    let braid = spec(dir, "braid", texts(args));
    let script = format!("{before}; exec \"$0\" \"$@\" 2>{stderr}");
    let shell = ["-c".to_owned(), script, braid.program.display().to_string()];
    ProcessSpec { program: "/bin/sh".into(), args: shell.into_iter().chain(braid.args).collect(), ..braid }
}

/// The value of a counter on the pages of `url`; 0 before it has counted anything.
fn counted(url: &str, name: &str) -> Option<f64> {
    let (_, page) = http_get(url, "/metrics").ok()?;
    page.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok()).or(Some(0.0))
}

#[test]
fn more_clients_than_files_and_a_log_on_a_full_disk_end_nothing() {
    let (_turn, dir) = (acquire_permit(), tempdir().unwrap());
    let (client, pages) = (free_url(), free_url());
    let data = dir.path().join("data").display().to_string();
    let urls = ["--listen-client-urls", &client, "--listen-metrics-urls", &pages];
    let args = ["dev", "--log-level", "info", "--data-dir", &data, "--memtable-bytes", "1MiB"];
    let started = from_shell(dir.path(), "ulimit -n 256", "/dev/full", &[&args[..], &urls[..]].concat());
    let mut dev = ChildProcess::start(started).unwrap();
    let healthy = || http_get(&client, "/health").ok().filter(|(status, _)| *status == 200);
    wait_for("it to serve", || {
        must_run(&mut dev);
        healthy()
    });

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let mut writer = runtime.block_on(Client::connect([&client], None)).unwrap();
    runtime.block_on(writer.put("small", "1", None)).unwrap();
    let address = client.strip_prefix("http://").unwrap();
    let idle: Vec<TcpStream> = (0..400).map(|_| TcpStream::connect(address).unwrap()).collect();
    wait_for("the last of them to be refused", || {
        must_run(&mut dev);
        counted(&pages, "braid_connections_refused_total").filter(|rejected| *rejected > 200.0)
    });

    // Each of these fills a memtable, which becomes a file.
    let files = || {
        let kv = fs::read_dir(format!("{data}/store-1/store/kv")).ok()?;
        let tables = kv.filter_map(Result::ok).filter(|file| file.path().extension().is_some_and(|end| end == "sst"));
        Some(tables.count())
    };
    let before = files().unwrap();
    for number in 0..8 {
        runtime.block_on(writer.put("large", vec![number; 1 << 20], None)).unwrap();
    }
    wait_for("what was written to go to files", || {
        must_run(&mut dev);
        files().filter(|files| *files > before)
    });

    drop(idle);
    wait_for("others to be served again", healthy);
    assert!(stop(&mut dev).success());
}

#[test]
fn a_result_that_a_full_disk_does_not_take_is_no_success() {
    let dir = tempdir().unwrap();
    let folder = dir.path().display().to_string();
    for args in [&["backup", "list", &folder][..], &["completion", "bash"], &["version"]] {
        assert!(output(braid().args(args), b"").status.success(), "{args:?}");
        let full = fs::File::options().write(true).open("/dev/full").unwrap();
        let status = braid().args(args).stdout(full).stderr(Stdio::null()).status().unwrap();
        assert_eq!(status.code(), Some(1), "{args:?}");
    }
}

#[test]
fn empty_variables_say_nothing() {
    let mut command = braid();
    command.args(["dev", "--listen-client-urls", &free_url(), "--data-dir", "/dev/null/x"]);
    for name in ["LOG_LEVEL", "CONFIG_FILE", "QUOTA_BACKEND_BYTES", "ADVERTISE_CLIENT_URLS", "STORES", "LOG_FORMAT"] {
        command.env(format!("BRAID_{name}"), "");
    }
    let output = output(&mut command, b"");
    let said = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{said}");
    assert!(said.contains("the data directory /dev/null/x"), "{said}");
}
