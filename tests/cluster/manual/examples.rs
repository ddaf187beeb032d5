//! The programs of `docs/examples`, run as they are against a cluster of eight regions.

use std::collections::BTreeSet;
use std::path::{self, PathBuf};
use std::process::Command;

use crate::api::etcdctl::{Etcdctl, program};
use crate::faults::kill::wait_fully_replicated;
use crate::harness::TestCluster;
use crate::harness::clients::RunningProgram;

/// Where cargo puts the examples of this package: beside the program.
fn example(name: &str) -> PathBuf {
    let path = PathBuf::from(env!("CARGO_BIN_EXE_braid")).with_file_name("examples").join(name);
    assert!(
        path.is_file(),
        "{} is missing: cargo builds it with all tests, or `cargo build --examples`",
        path.display()
    );
    path
}

fn run(cluster: &TestCluster, name: &str, args: &[&str]) -> RunningProgram {
    RunningProgram::start(pointed_at(cluster, Command::new(example(name)).args(args)))
}

fn pointed_at<'a>(cluster: &TestCluster, command: &'a mut Command) -> &'a mut Command {
    command.env("ENDPOINTS", cluster.endpoints.join(","))
}

#[test]
fn the_examples_do_what_they_say() {
    let cluster = TestCluster::dev(&["--stores", "3", "--regions", "8"]);
    wait_fully_replicated(&cluster, 8);
    discovery(&cluster);
    lock(&cluster);
    election(&cluster);
    queue(&cluster);
    recipes(&cluster);
    let left = Etcdctl::of(&cluster).lines(&["get", "", "--from-key"]);
    assert_eq!(left, ["counter", "15"], "the leases took everything else");
}

#[test]
fn the_recipes_for_clients_do_what_they_say() {
    let cluster = TestCluster::dev(&["--stores", "3", "--regions", "8"]);
    wait_fully_replicated(&cluster, 8);
    feed(&cluster);
    catalog(&cluster);
}

fn feed(cluster: &TestCluster) {
    cluster.admin(&["scheduler", "set", "history-cursors=cursors/"]);
    let etcdctl = Etcdctl::of(cluster);
    let write = |args: &[&str]| etcdctl.json(args)["header"]["revision"].to_string();
    let start = || run(cluster, "feed", &["search", "files/"]);
    let kill_at = |feed: RunningProgram, revision: &str| {
        crate::harness::wait_for(&format!("the cursor at {revision}"), || {
            (etcdctl.lines(&["get", "cursors/search"]) == ["cursors/search", revision]).then_some(())
        });
        feed.kill();
    };

    write(&["put", "files/a", "1"]);
    let feed = start();
    feed.says("reset");
    feed.says("put files/a");
    let revision = write(&["put", "files/b", "1"]);
    feed.says("put files/b");
    kill_at(feed, &revision);
    assert!(etcdctl.json(&["get", "cursors/search"])["kvs"][0]["lease"].is_number(), "only a leased key holds history");

    let revision = write(&["del", "files/a"]);
    let feed = start();
    feed.says("delete files/a");
    kill_at(feed, &revision);

    // An explicit compaction ignores cursors.
    let revision = write(&["put", "files/c", "1"]);
    etcdctl.lines(&["compaction", &revision]);
    let feed = start();
    ["reset", "put files/b", "put files/c"].into_iter().for_each(|line| feed.says(line));
}

fn catalog(cluster: &TestCluster) {
    let output = |args: &[&str]| run(cluster, "catalog", args).remaining_output();
    // More than a page of the counter's keys, and of one directory. All writers create the same objects, and each is counted once.
    let logs: Vec<String> = (0..110).map(|number| format!("objects/logs/{number}")).collect();
    let mut create = vec!["create", "10", "objects/a", "objects/logs.txt", "objects/logs0", "objects/z/1", "objects0"];
    create.extend(logs.iter().map(String::as_str));
    let programs = [&create[..], &create[..], &["fold"][..]].map(|args| run(cluster, "catalog", args));
    assert!(programs.into_iter().all(|program| program.remaining_output().is_empty()));
    assert_eq!(output(&["bytes"]), ["1150"]);
    assert_eq!(output(&["fold"]), [""; 0]);
    assert_eq!([output(&["bytes"]), output(&["count", "counters/bytes/"])], [["1150"], ["1"]]);
    assert_eq!(output(&["count", "objects/"]), ["114"]);
    assert_eq!(output(&["list", "objects/"]), ["a", "logs.txt", "logs/", "logs0", "z/"]);
    assert_eq!(output(&["list", "objects/logs/"]).len(), 110);
}

fn discovery(cluster: &TestCluster) {
    let run = |args: &[&str]| run(cluster, "discovery", args);
    let first = run(&["serve", "web", "10.0.0.1:80"]);
    first.says("web: 10.0.0.1:80 is registered");
    let watch = run(&["watch", "web"]);
    watch.says("+ 10.0.0.1:80");
    watch.says("1 known");
    let second = run(&["serve", "web", "10.0.0.2:80"]);
    second.says("web: 10.0.0.2:80 is registered");
    watch.says("+ 10.0.0.2:80");
    watch.is_silent();
    assert_eq!(first.interrupt().remaining_output(), ["web: 10.0.0.1:80 is gone"]);
    watch.says("- 10.0.0.1:80");
    second.kill();
    watch.says("- 10.0.0.2:80");
}

fn lock(cluster: &TestCluster) {
    let all: Vec<RunningProgram> = (0..3).map(|_| run(cluster, "lock", &["counter", "5"])).collect();
    let said: BTreeSet<String> = all.into_iter().flat_map(RunningProgram::remaining_output).collect();
    assert_eq!(said, (1..=15).map(|count| format!("counter is {count}")).collect());
}

fn election(cluster: &TestCluster) {
    let run = |args: &[&str]| run(cluster, "election", args);
    let observer = run(&["observe", "shop"]);
    observer.says("observing shop");
    let candidates: Vec<RunningProgram> = ["alice", "bob", "carol"]
        .into_iter()
        .enumerate()
        .map(|(place, name)| {
            let candidate = run(&["run", "shop", name]);
            candidate.says(&format!("{name} is a candidate"));
            match place {
                0 => candidate.says("alice leads"),
                // The next one comes when this one is in the queue.
                _ => wait_for_keys(cluster, "shop/", place + 1),
            }
            candidate
        })
        .collect();
    observer.says("leader: alice");
    let [alice, bob, carol]: [RunningProgram; 3] = candidates.try_into().ok().expect("three");
    bob.is_silent();
    assert_eq!(alice.interrupt().remaining_output(), ["alice has resigned"]);
    bob.says("bob leads");
    observer.says("leader: bob");
    carol.is_silent();
    bob.kill();
    carol.says("carol leads");
    observer.says("leader: carol");
    assert_eq!(carol.interrupt().remaining_output(), ["carol has resigned"]);
}

fn wait_for_keys(cluster: &TestCluster, prefix: &str, count: usize) {
    let etcdctl = Etcdctl::of(cluster);
    crate::harness::wait_for(&format!("{count} keys under {prefix}"), || {
        let found = etcdctl.json(&["get", "--prefix", prefix, "--keys-only"])["count"].as_u64()?;
        (found == count as u64).then_some(())
    });
}

fn queue(cluster: &TestCluster) {
    let run = |args: &[&str]| run(cluster, "queue", args);
    let jobs: Vec<String> = (0..12).map(|number| format!("job-{number}")).collect();
    let mut add = vec!["add"];
    add.extend(jobs.iter().map(String::as_str));
    assert_eq!(run(&add).remaining_output(), [""; 0]);
    // One worker dies over the first job; two do the others, in order, and then its one.
    let dead = run(&["take", "mallory"]);
    dead.says("mallory has taken job-0");
    let workers: Vec<RunningProgram> = ["alice", "bob"].map(|name| run(&["work", name])).into();
    wait_for_keys(cluster, "queue/jobs/", 1);
    dead.kill();
    let mut done: Vec<u32> = Vec::new();
    for (worker, name) in workers.into_iter().zip(["alice", "bob"]) {
        let said = worker.remaining_output();
        let start = format!("{name} has done job-");
        let numbers = said.iter().map(|line| line.strip_prefix(&start).and_then(|number| number.parse::<u32>().ok()));
        let mut numbers: Vec<u32> = numbers.collect::<Option<_>>().unwrap_or_else(|| panic!("{said:?}"));
        done.extend(&numbers);
        numbers.retain(|number| *number != 0);
        assert!(numbers.is_sorted(), "{said:?}");
    }
    done.sort_unstable();
    assert_eq!(done, (0..12).collect::<Vec<_>>(), "every job once");
}

fn recipes(cluster: &TestCluster) {
    let mut script = Command::new(path::absolute("docs/examples/recipes.sh").expect("a path"));
    script.env("ETCDCTL", program());
    let mut said = RunningProgram::start(pointed_at(cluster, &mut script)).remaining_output();
    said[6..].sort();
    assert_eq!(
        said,
        [
            "# service discovery: an instance stays registered while it keeps its lease alive",
            "known: services/api/10.0.0.1:80",
            "keep-alives stopped",
            "gone: services/api/10.0.0.1:80",
            "known: ",
            "# a lock: three concurrent clients acquire it in turn",
            "one was alone",
            "three was alone",
            "two was alone",
        ]
    );
}
