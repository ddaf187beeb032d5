//! An unchanged etcdctl on eight regions over three store processes.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::process::{Command, Output};

use serde_json::Value;

use crate::harness::clients;
use crate::harness::security::Credentials;
use crate::harness::{NO_FAILOVER, TestCluster, WAIT_TIMEOUT, cases, wait_for};

/// etcd's command line client: `$ETCDCTL`, else the package's, else the first one on the PATH.
pub fn program() -> PathBuf {
    let named = std::env::var_os("ETCDCTL").map(PathBuf::from);
    let packaged = PathBuf::from("/usr/bin/etcdctl");
    let path = std::env::var_os("PATH").unwrap_or_default();
    let found = named
        .or_else(|| packaged.is_file().then_some(packaged))
        .or_else(|| std::env::split_paths(&path).map(|dir| dir.join("etcdctl")).find(|file| file.is_file()));
    found.expect("etcdctl is missing: run `make setup`, which installs the package etcd-client")
}

/// Whether a request failed because nobody answered it in time, and for no other reason.
pub fn is_late(error: &str) -> bool {
    ["request timed out", "deadline exceeded", "no leader"].iter().any(|text| error.contains(text))
}

/// etcdctl, pointed at a cluster.
pub struct Etcdctl {
    endpoints: String,
    credentials: Credentials,
}

impl Etcdctl {
    /// Talks to all proxies of `cluster`, as its administrator.
    pub fn of(cluster: &TestCluster) -> Self {
        Self::with(&cluster.endpoints.join(","), &cluster.security.admin())
    }

    /// Talks to one endpoint.
    pub fn at(endpoint: &str) -> Self {
        Self::with(endpoint, &Credentials::default())
    }

    /// Talks to these endpoints, and presents `credentials`.
    pub fn with(endpoints: &str, credentials: &Credentials) -> Self {
        Self { endpoints: endpoints.to_owned(), credentials: credentials.clone() }
    }

    /// Pointed at the cluster, without a command yet.
    pub fn command(&self) -> Command {
        let mut command = Command::new(program());
        command.env("ETCDCTL_API", "3").env_remove("ETCDCTL_ENDPOINTS");
        command.arg(format!("--endpoints={}", self.endpoints)).args(self.credentials.flags());
        command
    }

    /// Runs it with `input` on stdin.
    pub fn output(&self, args: &[&str], input: &[u8]) -> Output {
        let mut command = self.command();
        // A physical compaction waits for background work, which can outlast etcdctl's default of five seconds on busy cores.
        if args.iter().any(|arg| arg.starts_with("--physical")) {
            command.arg(format!("--command-timeout={WAIT_TIMEOUT:?}"));
        }
        clients::output(command.args(args), input)
    }

    /// Lines of its answer; it must succeed.
    pub fn lines(&self, args: &[&str]) -> Vec<String> {
        self.lines_with(args, "")
    }

    /// Lines of its answer to `input`; it must succeed.
    pub fn lines_with(&self, args: &[&str], input: &str) -> Vec<String> {
        let output = self.output(args, input.as_bytes());
        assert!(output.status.success(), "etcdctl {args:?}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).expect("the answer is text").lines().map(str::to_owned).collect()
    }

    /// What it complains about; it must fail.
    pub fn error(&self, args: &[&str], input: &[u8]) -> String {
        let output = self.output(args, input);
        assert!(!output.status.success(), "etcdctl {args:?} succeeded: {}", String::from_utf8_lossy(&output.stdout));
        String::from_utf8_lossy(&output.stderr).into_owned()
    }

    /// Its answer as JSON.
    pub fn json(&self, args: &[&str]) -> Value {
        let text = self.lines(&[args, &["--write-out=json"]].concat()).join("\n");
        serde_json::from_str(&text).expect("the answer is JSON")
    }

    /// Whether a keep-alive with these `flags` renews `lease`. Otherwise it must report that the lease has ended.
    pub fn renews(&self, flags: &[&str], lease: &str) -> bool {
        let output = self.output(&[flags, &["lease", "keep-alive", "--once", lease]].concat(), b"");
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success() || error.contains("requested lease not found"), "{error}");
        output.status.success()
    }

    /// Puts one key.
    pub fn put(&self, key: &str, value: &str) {
        assert_eq!(self.lines(&["put", key, value]), ["OK"]);
    }

    /// Key and value, or nothing.
    pub fn get(&self, key: &str) -> Vec<String> {
        self.lines(&["get", key])
    }

    /// `mod_revision` of a key that exists.
    pub fn revision_of(&self, key: &str) -> i64 {
        self.json(&["get", key])["kvs"][0]["mod_revision"].as_i64().expect("the key exists")
    }
}

/// The cases share one cluster, and each starts without keys.
#[test]
fn puts_gets_deletes_transactions_and_errors_over_eight_regions() {
    let cluster = TestCluster::split(1, 3, 1, &["--initial-regions", "8", NO_FAILOVER], &[]);
    let regions = cluster.admin(&["region", "list"])["regions"].as_array().unwrap().clone();
    assert!(regions.len() == 8 && regions.iter().all(|region| region["peers"].as_array().unwrap().len() == 3));
    let etcdctl = Etcdctl::of(&cluster);
    let then_empty = |case: fn(&Etcdctl)| {
        case(&etcdctl);
        etcdctl.lines(&["del", "", "--from-key"]);
    };
    cases!(
        then_empty(put_and_get_with_every_flag_over_eight_regions),
        then_empty(deletes_and_transactions_inside_a_region),
        then_empty(one_delete_takes_the_keys_of_every_region),
        then_empty(wrong_requests_get_etcds_own_errors),
    );
}

/// One key for each of the eight regions, in key order.
const SPREAD: [&str; 8] = ["!one", "/two", ":three", "Ffour", "Qfive", "^six", "iseven", "~eight"];

fn put_and_get_with_every_flag_over_eight_regions(etcdctl: &Etcdctl) {
    // A proxy without a store speaks for all of them, and stands for the leader, which serves no clients.
    let status = &statuses(etcdctl)[0];
    assert!(status["dbSize"].as_u64() >= Some(20 << 10), "{status}");
    assert_eq!(status["leader"], status["header"]["member_id"], "{status}");

    // Written in another order than the keys' own, so that sort orders differ from each other.
    for (i, at) in [3, 0, 7, 5, 1, 6, 2, 4].into_iter().enumerate() {
        etcdctl.put(SPREAD[at], &format!("v{}", 7 - i));
    }
    let first = etcdctl.revision_of(SPREAD[3]);
    assert_eq!(first, 2, "the first write of an empty cluster gets revision 2");
    assert_eq!(etcdctl.revision_of(SPREAD[4]), first + 7, "eight writes in eight regions, eight revisions in a row");

    // put
    assert_eq!(etcdctl.lines(&["put", "/two", "new", "--prev-kv"]), ["OK", "/two", "v3"]);
    assert_eq!(etcdctl.lines(&["put", "/two", "--ignore-value"]), ["OK"]);
    assert_eq!(etcdctl.lines(&["put", "/two", "newer", "--ignore-lease"]), ["OK"]);
    assert_eq!(etcdctl.lines_with(&["put", "/stdin"], "from stdin"), ["OK"]);
    assert_eq!(etcdctl.get("/stdin"), ["/stdin", "from stdin"]);
    let two = &etcdctl.json(&["get", "/two"])["kvs"][0];
    assert_eq!((two["version"].as_i64(), two["create_revision"].as_i64()), (Some(4), Some(first + 4)));
    assert_eq!(etcdctl.lines(&["del", "/stdin"]), ["1"]);

    // get: one key, a range, a prefix, from a key on, everything
    assert_eq!(etcdctl.get("/two"), ["/two", "newer"]);
    assert_eq!(etcdctl.get("absent"), Vec::<String>::new());
    let keys = |args: &[&str]| -> Vec<String> {
        let lines = etcdctl.lines(&[args, &["--keys-only"]].concat());
        lines.into_iter().filter(|line| !line.is_empty()).collect()
    };
    assert_eq!(keys(&["get", ":three", "Qfive"]), [":three", "Ffour"]);
    assert_eq!(keys(&["get", "Q", "--prefix"]), ["Qfive"]);
    assert_eq!(keys(&["get", "", "--prefix"]), SPREAD);
    assert_eq!(keys(&["get", "^six", "--from-key"]), SPREAD[5..]);
    assert_eq!(keys(&["get", "", "--from-key", "--limit=3"]), SPREAD[..3]);
    assert_eq!(keys(&["get", "", "--from-key", "--consistency=s"]), SPREAD);
    let page = etcdctl.json(&["get", "", "--from-key", "--limit=3"]);
    assert_eq!((page["count"].as_i64(), page["more"].as_bool()), (Some(8), Some(true)));
    assert_eq!(etcdctl.lines(&["get", "~eight", "--print-value-only"]), ["v5"]);

    // get: sorted over all regions
    let sorted = |by: &str, order: &str| keys(&["get", "", "--from-key", "--sort-by", by, "--order", order]);
    let by_creation = [3, 0, 7, 5, 1, 6, 2, 4].map(|at| SPREAD[at]);
    assert_eq!(sorted("CREATE", "ASCEND"), by_creation);
    assert_eq!(sorted("KEY", "DESCEND"), SPREAD.into_iter().rev().collect::<Vec<_>>());
    assert_eq!(sorted("MODIFY", "DESCEND")[0], "/two");
    assert_eq!(sorted("VERSION", "DESCEND")[0], "/two");
    assert_eq!(sorted("VALUE", "ASCEND"), ["/two", "Qfive", ":three", "iseven", "^six", "~eight", "!one", "Ffour"]);

    // get: the past, and not the future
    let past = first.to_string();
    assert_eq!(keys(&["get", "", "--from-key", "--rev", &past]), ["Ffour"]);
    let then = (first + 4).to_string();
    assert_eq!(etcdctl.lines(&["get", "/two", "--rev", &then]), ["/two", "v3"]);
    let error = etcdctl.error(&["get", "a", "--rev", "1000000"], b"");
    assert!(error.contains("etcdserver: mvcc: required revision is a future revision"), "{error}");
}

fn deletes_and_transactions_inside_a_region(etcdctl: &Etcdctl) {
    let revision = || etcdctl.json(&["get", "/"])["header"]["revision"].as_i64().unwrap();
    let first = revision() + 1;
    for key in ["/a", "/b", "/c", "/d"] {
        etcdctl.put(key, &format!("value of {key}"));
    }

    let txn = |input: &str| etcdctl.lines_with(&["txn"], input);
    let taken = txn(&format!(
        "mod(\"/a\") = \"{first}\"\nversion(\"/a\") = \"1\"\ncreate(\"/x\") = \"0\"\nvalue(\"/b\") = \"value of /b\"\n\n\
                     put /x new\nget /x\ndel /c\n\nget /a\n\n",
    ));
    assert_eq!(taken, ["SUCCESS", "", "OK", "", "/x", "new", "", "1"]);
    let rejected = txn("value(\"/x\") > \"newer\"\n\nput /x never\n\nget /a /c\n\n");
    assert_eq!(rejected, ["FAILURE", "", "/a", "value of /a", "/b", "value of /b"]);
    let x = &etcdctl.json(&["get", "/x"])["kvs"][0];
    assert_eq!((x["version"].as_i64(), x["mod_revision"].as_i64()), (Some(1), Some(first + 4)));

    assert_eq!(etcdctl.lines(&["del", "/b", "--prev-kv"]), ["1", "/b", "value of /b"]);
    assert_eq!(etcdctl.lines(&["del", "/b"]), ["0"]);
    assert_eq!(etcdctl.lines(&["del", "/", "--prefix"]), ["3"]);
    assert_eq!(etcdctl.lines(&["get", "/", "--prefix"]), Vec::<String>::new());
    assert_eq!(revision(), first + 6, "an empty delete takes no number");

    // "This instead of everything from here on", over all regions.
    ["/a", "/b", "~z"].iter().for_each(|key| etcdctl.put(key, "old"));
    let replaced = txn("\ndel /b --from-key\nput /b new\n\n\n");
    assert_eq!(replaced, ["SUCCESS", "", "2", "", "OK"]);
    assert_eq!(etcdctl.lines(&["get", "", "--from-key"]), ["/a", "old", "/b", "new"]);
}

fn one_delete_takes_the_keys_of_every_region(etcdctl: &Etcdctl) {
    SPREAD.iter().for_each(|key| etcdctl.put(key, "v"));
    assert_eq!(etcdctl.lines(&["del", "", "--from-key"]), ["8"]);
    assert_eq!(etcdctl.lines(&["get", "", "--from-key"]), [""; 0]);
}

fn wrong_requests_get_etcds_own_errors(etcdctl: &Etcdctl) {
    let cases: [(&[&str], Vec<u8>, &str); 5] = [
        (&["put", "", "v"], vec![], "etcdserver: key is not provided"),
        (&["put", "absent", "--ignore-value"], vec![], "etcdserver: key not found"),
        (&["put", "k", "v", "--lease=1234"], vec![], "etcdserver: requested lease not found"),
        (&["put", "big"], vec![b'x'; 1_600_000], "etcdserver: request is too large"),
        (&["txn"], b"\nput k 1\nput k 2\n\n\n".to_vec(), "etcdserver: duplicate key given in txn request"),
    ];
    for (args, input, expect) in cases {
        let error = etcdctl.error(args, &input);
        assert!(error.contains(expect), "{args:?}: {error}");
    }
    let many: String = (0..129).map(|i| format!("put k{i} v\n")).collect();
    let error = etcdctl.error(&["txn"], format!("\n{many}\n\n").as_bytes());
    assert!(error.contains("etcdserver: too many operations in txn request"), "{error}");
}

/// Ids and client URLs of the member list.
fn members(etcdctl: &Etcdctl) -> BTreeMap<u64, String> {
    let list = etcdctl.json(&["member", "list"]);
    let member = |member: &Value| Some((member["ID"].as_u64()?, member["clientURLs"][0].as_str()?.to_owned()));
    list["members"].as_array().expect("a list").iter().filter_map(member).collect()
}

/// What each endpoint says of itself.
fn statuses(etcdctl: &Etcdctl) -> Vec<Value> {
    let status = etcdctl.json(&["endpoint", "status"]);
    status.as_array().expect("a list").iter().map(|endpoint| endpoint["Status"].clone()).collect()
}

#[test]
fn three_servers_look_like_three_members() {
    let mut cluster = TestCluster::servers(&["--initial-regions", "4"]);
    let etcdctl = Etcdctl::of(&cluster);
    let all = wait_for("all three in the member list", || Some(members(&etcdctl)).filter(|members| members.len() == 3));
    let urls: BTreeSet<&String> = all.values().collect();
    assert_eq!(urls, cluster.endpoints.iter().collect());

    let status = statuses(&etcdctl);
    let ids: BTreeSet<u64> = status.iter().map(|status| status["header"]["member_id"].as_u64().unwrap()).collect();
    assert!(ids.iter().eq(all.keys()), "every member speaks for itself");
    for status in &status {
        // etcdctl 3.7 divides by the size.
        assert!(status["dbSize"].as_u64() >= Some(20 << 10) && status["dbSizeInUse"] == status["dbSize"], "{status}");
        assert!(all.contains_key(&status["leader"].as_u64().unwrap()), "{status}");
    }

    // What one writes, the others read at once.
    for (i, endpoint) in cluster.endpoints.iter().enumerate() {
        let one = Etcdctl::at(endpoint);
        one.put("shared", &i.to_string());
        for other in &cluster.endpoints {
            assert_eq!(Etcdctl::at(other).get("shared"), ["shared", &i.to_string()]);
        }
    }

    // Another one leads when it is told to, and everybody says so at once.
    let before = status[0]["leader"].as_u64().unwrap();
    let leader = *all.keys().find(|member| **member != before).unwrap();
    let moved = etcdctl.lines(&["move-leader", &format!("{leader:x}")]);
    assert_eq!(moved, [format!("Leadership transferred from {before:x} to {leader:x}")]);
    assert!(statuses(&etcdctl).iter().all(|status| status["leader"] == leader));

    // The leader dies: nobody forgets it, at no moment.
    let at = cluster.endpoints.iter().position(|endpoint| *endpoint == all[&leader]).unwrap();
    cluster.process(&format!("n{}", at + 1)).kill().expect("it can be killed");
    let survivor = Etcdctl::at(&cluster.endpoints[(at + 1) % 3]);
    wait_for("another leader", || {
        assert_eq!(members(&survivor), all);
        let named = statuses(&survivor)[0]["leader"].as_u64().filter(|named| *named != leader)?;
        all.contains_key(&named).then_some(())
    });
    assert_eq!(members(&survivor), all);
    let health = survivor.output(&["endpoint", "health", "--cluster"], b"");
    let said = String::from_utf8_lossy(&health.stderr) + String::from_utf8_lossy(&health.stdout);
    assert!(!health.status.success() && said.contains(&format!("{} is unhealthy", all[&leader])), "{said}");
}

#[test]
fn two_servers_hold_two_copies() {
    let cluster = TestCluster::servers_of(2, &["--initial-regions", "2", NO_FAILOVER]);
    let etcdctl = Etcdctl::of(&cluster);
    for key in SPREAD {
        etcdctl.put(key, "v");
    }
    assert_eq!(etcdctl.lines(&["get", "", "--from-key", "--keys-only"]).len(), 2 * SPREAD.len());
    let regions = cluster.admin(&["region", "list"])["regions"].as_array().unwrap().clone();
    assert!(regions.len() == 2 && regions.iter().all(|region| region["peers"].as_array().unwrap().len() == 2));
    // Nobody is told that two are wrong where they were there from the start.
    for change in ["replicas=2", "split-keys=500000", "replicas="] {
        cluster.admin(&["scheduler", "set", change]);
    }
    assert!(cluster.admin_rejects(&["scheduler", "set", "replicas=4"]).contains("choose 3 or 5"));
}
