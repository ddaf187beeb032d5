//! Lets tests mount disks without root, and keeps those that cannot from passing unnoticed.

use std::fs::File;
use std::io::Write;
use std::process::Command;
use std::{env, io, thread};

use super::{Medium, MountedDisk};

/// Set for a test that runs in its namespace.
const INSIDE: &str = "BRAID_TEST_IN_NAMESPACE";

/// Runs `test`, which mounts disks in memory, and must be all that the calling test does. That test is started again in a mount namespace
/// of its own, so its mounts end with it.
///
/// # Panics
/// The test fails, or see [`can_mount`].
pub fn in_namespace(test: impl FnOnce()) {
    let has_namespaces = || unshare().arg("true").output().is_ok_and(|output| output.status.success());
    if env::var_os(INSIDE).is_some() || !has_namespaces() {
        if can_mount(Medium::Memory) {
            test();
        }
        return;
    }
    let mut again = unshare();
    again.arg(env::current_exe().expect("this program has a path")).args([&test_name(), "--exact", "--nocapture"]);
    let output = again.env(INSIDE, "1").output().expect("unshare starts");
    let printed = String::from_utf8_lossy(&output.stdout);
    eprint!("{}", String::from_utf8_lossy(&output.stderr));
    assert!(output.status.success() && printed.contains(" 1 passed"), "in its namespace: {printed}");
}

/// Whether a test can have such disks. If not, this calls [`report_skip`].
pub fn can_mount(medium: Medium) -> bool {
    MountedDisk::unsupported_reason(&env::temp_dir(), medium).inspect(|why| report_skip(why)).is_none()
}

/// Says that the calling test is skipped: on the terminal, because test runners hide the output of tests that pass.
///
/// # Panics
/// `CI` is set.
pub fn report_skip(why: &str) {
    assert!(env::var_os("CI").is_none_or(|value| value.is_empty()), "CI is set, so no test may be skipped: {why}");
    let line = format!("SKIPPED in {}: {why}\n", test_name());
    let on_terminal = File::options().write(true).open("/dev/tty").and_then(|mut tty| tty.write_all(line.as_bytes()));
    on_terminal.or_else(|_| io::stderr().write_all(line.as_bytes())).expect("the skip can be reported");
}

fn unshare() -> Command {
    let mut command = Command::new("unshare");
    command.args(["--map-root-user", "--mount"]);
    command
}

fn test_name() -> String {
    thread::current().name().expect("the thread has the name of its test").to_owned()
}
