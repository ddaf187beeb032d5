//! Two administrators at once: pairs of commands that change something begin together. Each does what it says, or refuses and does it
//! once the other one has ended; and what it said is true afterwards.
//!
//! A recovery needs a cluster that has lost its quorum, so it has its own: [`recovery`]. `braid migrate` needs an empty cluster, and is not
//! paired here.

use std::path::Path;
use std::process::{Command, Output};

use braid_loadtest::judges::seeds;
use braid_loadtest::process::ChildProcess;
use serde_json::Value;

use crate::api::etcdctl::Etcdctl;
use crate::harness::clients::output;
use crate::harness::{TestCluster, WAIT_TIMEOUT, braid, free_url, must_run, spec, texts, wait_for};

mod recovery;

/// Pairs of a run.
const PAIRS: u64 = 4;
/// Names an [`AdminAction`]: all pairs with it are tried, instead of those of the seed.
const ONLY: &str = "BRAID_TEST_DEED";
/// How placement rejects a store that is removed already.
const REMOVED: &str = "has been removed";

/// What is done.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum AdminAction {
    Create,
    CreateFull,
    Prune,
    RestorePrefix,
    Split,
    Merge,
    Drain,
    AddMember,
    Compact,
    RemoveStore,
    RemoveMember,
    Transfer,
    Scatter,
}

const DEEDS: [AdminAction; 13] = [
    AdminAction::Create,
    AdminAction::CreateFull,
    AdminAction::Prune,
    AdminAction::RestorePrefix,
    AdminAction::Split,
    AdminAction::Merge,
    AdminAction::Drain,
    AdminAction::AddMember,
    AdminAction::Compact,
    AdminAction::RemoveStore,
    AdminAction::RemoveMember,
    AdminAction::Transfer,
    AdminAction::Scatter,
];

/// A command, and what is true once it has succeeded.
struct CheckedCommand<'c> {
    deed: AdminAction,
    command: Box<dyn Fn() -> Command + 'c>,
    is_true: Box<dyn Fn() -> bool + 'c>,
}

/// A cluster with backups of it.
struct AdminFixture {
    cluster: TestCluster,
    etcdctl: Etcdctl,
    dest: String,
    /// The peer URLs of the servers, at which a new store joins.
    placement: String,
    /// The revision of the first backup.
    first: i64,
}

impl AdminFixture {
    fn open() -> Self {
        let mut cluster = TestCluster::servers_of(4, &["--initial-regions", "4"]);
        let placement = ["n1", "n2", "n3", "n4"].map(|name| cluster.metrics_of(name)).join(",");
        // Only what is asked for moves.
        cluster.admin(&["scheduler", "pause", "all"]);
        cluster.admin(&["scheduler", "resume", "drain"]);
        cluster.admin(&["scheduler", "resume", "scatter"]);
        let (etcdctl, dest) = (Etcdctl::of(&cluster), cluster.path("backups"));
        ["app/one", "app/two", "zoo"].iter().for_each(|key| etcdctl.put(key, "good"));
        let first = etcdctl.revision_of("zoo");
        let fixture = Self { cluster, etcdctl, dest, placement, first };
        must_succeed(&output(&mut fixture.backup(&["create"]), b""));
        fixture
    }

    fn endpoints(&self) -> String {
        self.cluster.endpoints.join(",")
    }

    fn backup(&self, args: &[&str]) -> Command {
        let mut command = braid();
        command.arg("backup").args(args).arg(&self.dest);
        if args[0] == "create" {
            command.args(["--endpoints", &self.endpoints()]);
        }
        command
    }

    fn admin(&self, args: &[&str]) -> Command {
        let mut command = braid();
        command.args(["admin", "--endpoints", &self.endpoints()]).args(args);
        command
    }

    fn member(&self, args: &[&str]) -> Command {
        let mut command = self.etcdctl.command();
        command.arg("member").args(args);
        command
    }

    /// The members that were added and have not started: their ids, and their lines of the list.
    fn unstarted(&self) -> Vec<(String, String)> {
        let lines = self.etcdctl.lines(&["member", "list"]).into_iter().filter(|line| line.contains("unstarted"));
        lines.map(|line| (line.split(',').next().expect("an id").to_owned(), line)).collect()
    }

    fn region_at(&self, key: &str) -> Value {
        self.cluster.admin(&["region", "at-key", key])["region"].clone()
    }

    /// Makes `count` regions that no other order names, far from those that are merged. Returns their borders.
    fn own_regions(&self, number: u64, count: u64) -> Vec<String> {
        let borders: Vec<String> = (0..=count).map(|border| format!("0wn/{number:03}/{border}")).collect();
        for key in &borders {
            wait_for(&format!("a split at {key}"), || {
                self.cluster.admin_output(&["region", "split", key]);
                (self.region_at(key)["start"]["key"] == key.as_str()).then_some(())
            });
        }
        borders
    }

    /// The newest revision.
    fn now(&self) -> i64 {
        self.etcdctl.json(&["get", "nothing"])["header"]["revision"].as_i64().expect("a revision")
    }

    fn regions(&self) -> Vec<Value> {
        self.cluster.admin(&["region", "list"])["regions"].as_array().expect("a list").clone()
    }

    /// All stores, including removed ones.
    fn stores(&self) -> Vec<Value> {
        self.cluster.admin(&["store", "list"])["stores"].as_array().expect("a list").clone()
    }

    /// Whether everything up to `revision` comes back: the newest backup that is whole has it, and none lacks anything.
    fn has_backup_of(&self, revision: i64) -> bool {
        let listed = output(&mut self.backup(&["list", "--simple"]), b"");
        let listed = String::from_utf8(listed.stdout).expect("text");
        let whole = listed.lines().filter(|line| line.ends_with("whole"));
        let newest = whole.filter_map(|line| line.split('\t').nth(3)?.parse::<i64>().ok()).max();
        newest >= Some(revision) && output(&mut self.backup(&["verify", "--level", "hash"]), b"").status.success()
    }

    fn order(&self, action: AdminAction, number: u64) -> CheckedCommand<'_> {
        match action {
            AdminAction::Create | AdminAction::CreateFull => self.create(action),
            AdminAction::Prune => {
                let command = Box::new(|| self.backup(&["prune"]));
                CheckedCommand { deed: action, command, is_true: Box::new(|| self.has_backup_of(self.first)) }
            }
            AdminAction::RestorePrefix => self.restore_prefix(),
            AdminAction::Split => {
                let key = format!("app/{number:03}");
                let command = {
                    let key = key.clone();
                    move || self.admin(&["region", "split", &key])
                };
                let is_true = move || self.regions().iter().any(|region| region["start"]["key"] == key.as_str());
                CheckedCommand { deed: action, command: Box::new(command), is_true: Box::new(is_true) }
            }
            AdminAction::Merge => self.merge(number),
            AdminAction::Drain => self.drain(),
            AdminAction::RemoveStore => self.remove_store(number),
            AdminAction::AddMember => {
                let (name, url) = (format!("new-{number}"), free_url());
                let flag = format!("--peer-urls={url}");
                let command = move || self.member(&["add", &name, &flag]);
                let is_true = move || self.unstarted().iter().any(|(_, line)| line.contains(&url));
                CheckedCommand { deed: action, command: Box::new(command), is_true: Box::new(is_true) }
            }
            AdminAction::RemoveMember => self.remove_member(number),
            AdminAction::Transfer => self.transfer(number),
            AdminAction::Scatter => self.scatter(number),
            AdminAction::Compact => {
                self.etcdctl.put("zoo", "next");
                let revision = self.now();
                let command = move || {
                    let mut command = self.etcdctl.command();
                    command.args(["compaction", &revision.to_string()]);
                    command
                };
                let is_true = move || {
                    let older = format!("--rev={}", revision - 1);
                    self.etcdctl.error(&["get", "zoo", &older], b"").contains("has been compacted")
                };
                CheckedCommand { deed: action, command: Box::new(command), is_true: Box::new(is_true) }
            }
        }
    }

    fn create(&self, action: AdminAction) -> CheckedCommand<'_> {
        self.etcdctl.put("zoo", "more");
        let revision = self.now();
        let args = if action == AdminAction::CreateFull { &["create", "--full"][..] } else { &["create"] };
        let is_true = move || self.has_backup_of(revision);
        CheckedCommand { deed: action, command: Box::new(move || self.backup(args)), is_true: Box::new(is_true) }
    }

    /// Somebody has spoilt the keys of an application, and they are put back.
    fn restore_prefix(&self) -> CheckedCommand<'_> {
        // Earlier pairs may have compacted, and pruned the backups from before that.
        self.etcdctl.put("app/one", "good");
        self.etcdctl.lines(&["del", "app/new"]);
        let good = self.now();
        must_succeed(&output(&mut self.backup(&["create"]), b""));
        self.etcdctl.put("app/one", "bad");
        self.etcdctl.put("app/new", "bad");
        let command = move || {
            let mut command = braid();
            let revision = good.to_string();
            command.args(["restore", &self.dest, "--prefix", "app/", "--delete", "--revision", &revision]);
            command.args(["--endpoints", &self.endpoints()]);
            command
        };
        let is_true = || self.etcdctl.lines(&["get", "app/", "--prefix"]) == ["app/one", "good", "app/two", "good"];
        CheckedCommand { deed: AdminAction::RestorePrefix, command: Box::new(command), is_true: Box::new(is_true) }
    }

    /// A region of its own becomes part of the one before it.
    fn merge(&self, number: u64) -> CheckedCommand<'_> {
        let key = format!("zoo/{number:03}");
        must_succeed(&output(&mut self.admin(&["region", "split", &key]), b""));
        let id_at = |key: &str| self.region_at(key)["id"].as_u64().expect("an id").to_string();
        let (left, right) = (id_at("zoo"), id_at(&key));
        let command = move || self.admin(&["region", "merge", &right, "--into", &left, "--wait"]);
        let is_true = move || self.regions().iter().all(|region| region["start"]["key"] != key.as_str());
        CheckedCommand { deed: AdminAction::Merge, command: Box::new(command), is_true: Box::new(is_true) }
    }

    fn drain(&self) -> CheckedCommand<'_> {
        let of_servers =
            self.stores().into_iter().filter(|store| store["name"].as_str().is_some_and(|name| name.starts_with('n')));
        let store = of_servers.filter_map(|store| store["id"].as_u64()).max().expect("a store");
        let command =
            move || self.admin(&["store", "drain", &format!("s{store}"), "--wait", "--timeout", "60", "--yes"]);
        let is_true = move || {
            let peers = |region: &Value| region["peers"].as_array().expect("peers").clone();
            self.regions().iter().flat_map(peers).all(|peer| peer["store"].as_u64() != Some(store))
        };
        CheckedCommand { deed: AdminAction::Drain, command: Box::new(command), is_true: Box::new(is_true) }
    }

    /// A new store is drained and stopped, as the manual says, and then removed. Without its drain it could receive replicas from the
    /// other command, although its process has ended.
    fn remove_store(&self, number: u64) -> CheckedCommand<'_> {
        let name = format!("spare-{number}");
        let mut args = texts(&["store", "--name", &name, "--placement-endpoints", &self.placement]);
        args.extend(texts(&["--listen-peer-urls", &free_url(), "--data-dir", &self.cluster.path(&name)]));
        // Like the servers: how full this machine's disk is decides nothing.
        args.extend(texts(&["--quota-backend-bytes", "1073741824"]));
        let mut process =
            ChildProcess::start(spec(Path::new(&self.cluster.path("")), &name, args)).expect("the program starts");
        let id = wait_for(&format!("{name} to report"), || {
            must_run(&mut process);
            let has_reported =
                |store: &Value| store["name"] == name.as_str() && store["capacity_bytes"].as_u64() > Some(0);
            self.stores().into_iter().find(has_reported)?["id"].as_u64()
        });
        let store = format!("s{id}");
        wait_for(&format!("the drain of {name} to begin"), || {
            self.cluster.admin_output(&["store", "drain", &store, "--yes"]).status.success().then_some(())
        });
        process.kill().expect("it can be killed");
        let command = move || self.admin(&["store", "remove", &store, "--yes"]);
        let is_true = move || {
            let is_removed = self.stores().iter().any(|store| store["id"] == id && store["state"] == "removed");
            is_removed && self.etcdctl.get("app/two") == ["app/two", "good"]
        };
        CheckedCommand { deed: AdminAction::RemoveStore, command: Box::new(command), is_true: Box::new(is_true) }
    }

    /// Two such orders remove the same member.
    fn remove_member(&self, number: u64) -> CheckedCommand<'_> {
        let (id, _) = wait_for("a member that has not started", || {
            self.unstarted().pop().or_else(|| {
                output(
                    &mut self.member(&["add", &format!("new-{number}"), &format!("--peer-urls={}", free_url())]),
                    b"",
                );
                None
            })
        });
        let command = {
            let id = id.clone();
            move || self.member(&["remove", &id])
        };
        let is_true = move || self.unstarted().iter().all(|(other, _)| *other != id);
        CheckedCommand { deed: AdminAction::RemoveMember, command: Box::new(command), is_true: Box::new(is_true) }
    }

    /// The new leader is not on the store that [`Self::drain`] empties, which has the highest id. On a busy machine it may be replaced.
    fn transfer(&self, number: u64) -> CheckedCommand<'_> {
        let key = self.own_regions(number, 1).remove(0);
        let region = wait_for("a leader", || Some(self.region_at(&key)).filter(|new| new["leader_store"].is_u64()));
        let stores = region["peers"].as_array().expect("peers").iter().filter_map(|peer| peer["store"].as_u64());
        let to = stores.filter(|store| region["leader_store"] != *store).min().expect("a follower");
        let (id, next_term) = (region["id"].to_string(), region["term"].as_u64().expect("a term") + 1);
        let command = move || self.admin(&["region", "transfer-leader", &id, "--to", &to.to_string()]);
        let is_true = move || {
            let region = self.region_at(&key);
            region["leader_store"] == to || region["term"].as_u64() > Some(next_term)
        };
        CheckedCommand { deed: AdminAction::Transfer, command: Box::new(command), is_true: Box::new(is_true) }
    }

    /// Regions that have one leader get several, unless a drain makes the plan impossible. Their moves end with three voters each, and with
    /// their keys.
    fn scatter(&self, number: u64) -> CheckedCommand<'_> {
        let mut keys = self.own_regions(number, 4);
        let (start, end) = (keys[0].clone(), keys.pop().expect("a border"));
        keys.iter().for_each(|key| self.etcdctl.put(key, "good"));
        let is_true = move || {
            let regions: Vec<Value> = keys.iter().map(|key| self.region_at(key)).collect();
            let is_settled = |region: &Value| {
                let learners = region["peers"].as_array().expect("peers").iter().map(|peer| peer["learner"].as_bool());
                region["operator"].is_null() && learners.eq([Some(false); 3])
            };
            let is_spread = regions.iter().any(|region| region["leader_store"] != regions[0]["leader_store"]);
            regions.iter().all(is_settled)
                && (is_spread || self.stores().iter().any(|store| !store["drain"].is_null()))
                && keys.iter().all(|key| self.etcdctl.get(key) == [key, "good"])
        };
        let command = move || self.admin(&["region", "scatter", "--start", &start, "--end", &end]);
        CheckedCommand { deed: AdminAction::Scatter, command: Box::new(command), is_true: Box::new(is_true) }
    }

    /// Takes back what would be in the way of the next pair.
    fn reset(&self) {
        for (id, _) in self.unstarted() {
            self.etcdctl.lines(&["member", "remove", &id, "--command-timeout=60s"]);
        }
        for store in self.stores() {
            if !store["drain"].is_null() {
                self.cluster.admin(&["store", "drain", &format!("s{}", store["id"]), "--stop"]);
            }
        }
    }
}

fn output_text(output: &Output) -> String {
    [&output.stdout[..], &output.stderr].map(String::from_utf8_lossy).concat()
}

fn must_succeed(output: &Output) {
    assert!(output.status.success(), "{}", output_text(output));
}

/// Starts both together, and waits for their ends.
fn run_concurrently(commands: [Command; 2]) -> [Output; 2] {
    std::thread::scope(|scope| {
        let runs = commands.map(|mut command| scope.spawn(move || output(&mut command, b"")));
        runs.map(|run| run.join().expect("it ends"))
    })
}

/// Runs both at once, and what was rejected once more by itself.
fn carry_out(orders: &[CheckedCommand<'_>; 2]) {
    let done = run_concurrently(orders.each_ref().map(|order| (order.command)()));
    for (order, done) in orders.iter().zip(done) {
        println!("  {:?}: {}: {}", order.deed, done.status, output_text(&done).trim_end());
        if !done.status.success() {
            assert_eq!(done.status.code(), Some(1), "{:?} refuses: {}", order.deed, output_text(&done));
            wait_for(&format!("{:?} to be possible by itself", order.deed), || {
                let again = output(&mut (order.command)(), b"");
                // A removal that has happened cannot be repeated, nor a compaction that a later one has overtaken.
                let was_done = match order.deed {
                    AdminAction::RemoveStore => output_text(&again).contains(REMOVED),
                    AdminAction::RemoveMember => output_text(&again).contains("member not found"),
                    AdminAction::Compact => output_text(&again).contains("has been compacted"),
                    _ => false,
                };
                (again.status.success() || was_done).then_some(())
            });
        }
    }
    for order in orders {
        wait_for(&format!("what {:?} has said to be true, for {WAIT_TIMEOUT:?}", order.deed), || {
            (order.is_true)().then_some(())
        });
    }
}

/// The pairs of a seed: each is another one.
fn pairs(seed: u64) -> impl Iterator<Item = [AdminAction; 2]> {
    let count = DEEDS.len() as u64;
    // Prime to the number of pairs, so that no pair comes twice before all were there.
    (0..PAIRS)
        .map(move |at| (seed + at * 23) % (count * count))
        .map(move |pair| [DEEDS[(pair / count) as usize], DEEDS[(pair % count) as usize]])
}

/// All pairs with the deed of this name.
fn pairs_with(name: &str) -> Vec<[AdminAction; 2]> {
    let action = DEEDS.into_iter().find(|action| format!("{action:?}") == name);
    let action = action.unwrap_or_else(|| panic!("{ONLY}={name} is none of {DEEDS:?}"));
    let all = DEEDS.into_iter().flat_map(|one| DEEDS.map(|other| [one, other]));
    all.filter(|pair| pair.contains(&action)).collect()
}

#[test]
fn what_two_administrators_do_at_once_is_done() {
    let chosen = match std::env::var(ONLY) {
        Ok(name) => pairs_with(&name),
        Err(_) => pairs(seeds::first()).collect(),
    };
    let fixture = AdminFixture::open();
    for (number, deeds) in (0..).zip(chosen) {
        println!("{deeds:?}");
        let [one, other] = deeds;
        carry_out(&[fixture.order(one, 2 * number), fixture.order(other, 2 * number + 1)]);
        fixture.reset();
    }
}
