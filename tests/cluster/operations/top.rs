//! `braid top`: what it says of a cluster, and that a terminal is afterwards as it was before.

use std::io::{Read as _, Write as _};
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::thread;

use rustix::process::{Pid, Signal, kill_process};

use crate::harness::{TestCluster, WAIT_TIMEOUT, braid, run, wait_for};

/// Leaves the screen that is only for programs.
const LEFT: &str = "\x1b[?1049l";

/// How `top --once` ends, and what it prints.
fn once(cluster: &TestCluster) -> (Option<i32>, String) {
    let output = run(&["top", "--once", "--endpoints", &cluster.endpoints.join(",")]);
    (output.status.code(), String::from_utf8_lossy(&output.stdout).into_owned())
}

/// A terminal in which `braid top` runs, between two checks of the terminal's settings.
struct Terminal {
    /// util-linux' `script`, which makes the terminal. What runs there ends with it.
    script: Child,
    keys: ChildStdin,
    says: Receiver<Vec<u8>>,
    said: String,
}

impl Terminal {
    fn start(cluster: &TestCluster) -> Self {
        let program = braid().get_program().display().to_string();
        let line = format!(
            "stty rows 24 cols 80; stty -g; \
             sh -c 'echo pid $$; exec {program} top --endpoints {}'; echo code $?; stty -g",
            cluster.endpoints.join(",")
        );
        let mut command = Command::new("script");
        command
            .args(["--quiet", "--flush", "--command", &line, "/dev/null"])
            .env("TERM", "xterm")
            .env("SHELL", "/bin/sh");
        let mut script = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("script is there");
        let (keys, mut output) =
            (script.stdin.take().expect("it is piped"), script.stdout.take().expect("it is piped"));
        let (telling, says) = channel();
        thread::spawn(move || {
            let mut bytes = [0; 4096];
            while let Ok(count @ 1..) = output.read(&mut bytes) {
                if telling.send(bytes[..count].to_vec()).is_err() {
                    return;
                }
            }
        });
        Self { script, keys, says, said: String::new() }
    }

    /// Waits until `text` is on the screen, and gives what was there before it.
    fn until(&mut self, text: &str) -> String {
        loop {
            if let Some((before, after)) = self.said.split_once(text) {
                let (before, after) = (before.to_owned(), after.to_owned());
                self.said = after;
                return before;
            }
            let more = self.says.recv_timeout(WAIT_TIMEOUT);
            let more = more.unwrap_or_else(|why| panic!("{text:?} does not come: {why}; {:?}", self.said));
            self.said.push_str(&String::from_utf8_lossy(&more));
        }
    }

    fn press(&mut self, keys: &str) {
        self.keys.write_all(keys.as_bytes()).and_then(|()| self.keys.flush()).expect("the terminal takes keys");
    }

    /// Ends `top` by `end` once it shows both screens; gives its exit code. The terminal must be as it was.
    fn ended(mut self, end: impl FnOnce(&mut Self, Pid)) -> String {
        let before = self.until("pid ");
        let pid = self.until("\r\n").parse().ok().and_then(Pid::from_raw).expect("a process id");
        self.until("Healthy");
        self.press("2");
        self.until("Moving");
        end(&mut self, pid);
        self.until(LEFT);
        self.until("code ");
        let code = self.until("\r\n");
        assert_eq!(self.until("\r\n"), before.trim_end(), "the terminal's settings");
        code
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        _ = self.script.kill();
        _ = self.script.wait();
    }
}

#[test]
fn a_healthy_cluster_and_then_a_killed_server_are_named() {
    let mut cluster = TestCluster::servers(&[]);
    let text = wait_for("all to be well", || {
        let (code, text) = once(&cluster);
        (code == Some(0)).then_some(text)
    });
    assert!(text.starts_with("Healthy\n") && text.contains("3 of 3"), "{text}");
    assert!(!text.contains('\x1b'), "{text:?}");

    assert_eq!(Terminal::start(&cluster).ended(|terminal, _| terminal.press("q")), "0");
    let killed = |_: &mut Terminal, pid| kill_process(pid, Signal::TERM).expect("it can be signalled");
    assert_eq!(Terminal::start(&cluster).ended(killed), "143");
    let quit = |_: &mut Terminal, pid| kill_process(pid, Signal::QUIT).expect("it can be signalled");
    assert_eq!(Terminal::start(&cluster).ended(quit), "131");
    let suspended = |terminal: &mut Terminal, pid: Pid| {
        kill_process(pid, Signal::TSTP).expect("it can be signalled");
        terminal.until(LEFT);
        let is_stopped = |status: String| status.contains("T (stopped)").then_some(());
        let status = format!("/proc/{}/status", pid.as_raw_nonzero());
        wait_for("top to stop", || std::fs::read_to_string(&status).ok().and_then(is_stopped));
        kill_process(pid, Signal::CONT).expect("it can be signalled");
        terminal.until("Moving");
        terminal.press("q");
    };
    assert_eq!(Terminal::start(&cluster).ended(suspended), "0");

    cluster.process("n3").kill().expect("it can be killed");
    // Until others lead its regions, that is the reason.
    wait_for("the killed server to be named as the reason", || {
        let (code, text) = once(&cluster);
        let reason = text.lines().take_while(|line| !line.is_empty()).collect::<Vec<_>>().join(" ");
        let is_named = reason.starts_with("Something ") && reason.contains("n3") && text.contains("2 of 3");
        (code != Some(0) && is_named).then_some(())
    });

    // Without a quorum the figures fail only after a timeout. The verdict does not wait for them.
    cluster.process("n2").kill().expect("it can be killed");
    let before = Terminal::start(&cluster).until("Something ");
    assert!(!before.contains("no figures"), "{before:?}");
}
