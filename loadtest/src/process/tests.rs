use std::fs;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;

use super::*;

const LONG: Duration = Duration::from_secs(30);

fn shell(dir: &Path, script: &str) -> ProcessSpec {
    ProcessSpec {
        name: "child".into(),
        program: "/bin/sh".into(),
        args: vec!["-c".into(), script.into()],
        env: Vec::new(),
        env_hidden_prefixes: Vec::new(),
        log: dir.join("log"),
    }
}

/// State letter of a process in /proc; none if it does not exist.
fn state(pid: u32) -> Option<char> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    stat.rsplit_once(") ")?.1.chars().next()
}

#[test]
fn output_is_kept_and_the_end_is_awaited() {
    let dir = tempfile::tempdir().unwrap();
    let mut process = ChildProcess::start(shell(dir.path(), "echo one; echo two >&2; echo three; exit 3")).unwrap();
    assert_eq!(process.wait(LONG).unwrap().code(), Some(3));
    assert!(process.log_tail(2).ends_with("two\nthree"), "{}", process.log_tail(2));
    assert!(process.terminate().unwrap_err().to_string().contains("already exited"));
}

#[test]
fn a_wait_that_is_too_short_says_so() {
    let dir = tempfile::tempdir().unwrap();
    let mut process = ChildProcess::start(shell(dir.path(), "exec sleep 1000")).unwrap();
    let error = process.wait(Duration::from_millis(20)).unwrap_err().to_string();
    assert!(error.contains("did not exit"), "{error}");
    process.terminate().unwrap();
    assert_eq!(process.wait(LONG).unwrap().signal(), Some(15));
}

#[test]
fn a_paused_process_stands_still_and_goes_on() {
    let dir = tempfile::tempdir().unwrap();
    let mut process = ChildProcess::start(shell(dir.path(), "exec sleep 1000")).unwrap();
    process.pause().unwrap();
    assert_eq!(state(process.pid()), Some('T'));
    process.resume().unwrap();
    assert_ne!(state(process.pid()), Some('T'));
    assert!(process.exit_status().unwrap().is_none());
}

#[test]
fn even_a_paused_process_can_be_killed_and_started_again() {
    let dir = tempfile::tempdir().unwrap();
    let mut process = ChildProcess::start(shell(dir.path(), "exec sleep 1000")).unwrap();
    assert!(process.restart().unwrap_err().to_string().contains("still runs"));
    let (first, present) = (process.pid(), process.present_pid());
    process.pause().unwrap();
    process.kill().unwrap();
    process.kill().unwrap();
    assert_eq!(process.exit_status().unwrap().unwrap().signal(), Some(9));
    process.restart().unwrap();
    assert_ne!(process.pid(), first);
    assert_eq!(present.load(Ordering::Relaxed), process.pid());
    assert!(process.exit_status().unwrap().is_none());
}

#[test]
fn a_dropped_process_is_gone() {
    let dir = tempfile::tempdir().unwrap();
    let process = ChildProcess::start(shell(dir.path(), "exec sleep 1000")).unwrap();
    let pid = process.pid();
    assert!(state(pid).is_some());
    drop(process);
    assert_eq!(state(pid), None);
}

#[test]
fn the_environment_is_what_was_asked_for() {
    let dir = tempfile::tempdir().unwrap();
    // CARGO_PKG_NAME is set by the test runner.
    let mut spec = shell(dir.path(), "echo \"<$GIVEN> <$CARGO_PKG_NAME>\"");
    spec.env.push(("GIVEN".into(), "yes".into()));
    spec.env_hidden_prefixes.push("CARGO_".into());
    let mut process = ChildProcess::start(spec).unwrap();
    process.wait(LONG).unwrap();
    assert!(process.log_tail(1).ends_with("<yes> <>"), "{}", process.log_tail(1));
}

#[test]
fn a_program_that_is_not_there_is_named() {
    let dir = tempfile::tempdir().unwrap();
    let error =
        ChildProcess::start(ProcessSpec { program: "/no/such/program".into(), ..shell(dir.path(), "") }).unwrap_err();
    assert!(error.to_string().contains("/no/such/program"), "{error}");
}
