//! Users, roles and permissions: an unchanged etcdctl over three servers, and random requests that etcd and braid have to
//! answer alike.

use std::time::Duration;

use braid_loadtest::cluster::{ClusterSetup, ProcessCluster as Peer};
use braid_loadtest::differential::users;
use etcd_client::{Client, ConnectOptions, Error, GetOptions};

use crate::api::etcdctl::Etcdctl;
use crate::harness::clients;
use crate::harness::{TestCluster, must_run, run, wait_for};

const CHEAP: [&str; 2] = ["--bcrypt-cost", "4"];

/// The arguments of a command, with who gives it.
fn by<'a>(user: &'a str, args: &[&'a str]) -> Vec<&'a str> {
    [&["--user", user], args].concat()
}

/// A program in Rust that gives its name and password once, with the client library that such programs use.
async fn a_program_of_ann(endpoints: &[String]) -> Result<(), Error> {
    let mut client = Client::connect(endpoints, Some(ConnectOptions::new().with_user("ann", "pass"))).await?;
    let mut events = client.watch("app/rust", None).await?;
    assert!(events.message().await?.is_some_and(|first| first.created()));
    client.put("app/rust", "1", None).await?;
    let event = events.message().await?.expect("the watch goes on");
    assert_eq!(event.events()[0].kv().map(|kv| kv.value()), Some(&b"1"[..]));
    assert_eq!(client.get("app/", Some(GetOptions::new().with_prefix())).await?.kvs().len(), 2);
    let rejected = client.put("open", "2", None).await.expect_err("it is not hers");
    assert!(rejected.to_string().contains("permission denied"), "{rejected}");
    client.delete("app/rust", None).await.map(drop)
}

#[test]
fn permissions_apply_on_all_servers_and_survive_kill() {
    let mut cluster = TestCluster::servers(&CHEAP);
    let servers: Vec<Etcdctl> = cluster.endpoints.iter().map(|url| Etcdctl::at(url)).collect();
    let [one, two, three] = &servers[..] else { panic!("three servers") };
    one.put("open", "to all");
    assert!(one.error(&["auth", "enable"], b"").contains("root user does not exist"));
    assert_eq!(one.lines(&["user", "add", "root:secret"]), ["User root created"]);
    assert_eq!(two.lines(&["user", "list"]), ["root"], "what is added here is there");
    two.lines(&["user", "grant-role", "root", "root"]);
    three.lines(&["role", "add", "app"]);
    one.lines(&["role", "grant-permission", "app", "readwrite", "app/", "--prefix"]);
    two.lines(&["user", "add", "ann:pass"]);
    three.lines(&["user", "add", "cert", "--no-password"]);
    one.lines(&["user", "grant-role", "ann", "app"]);
    one.lines(&["auth", "enable"]);

    // At once, everywhere.
    for server in &servers {
        assert!(server.error(&["get", "open"], b"").contains("user name is empty"));
        assert!(server.error(&["put", "open", "2"], b"").contains("user name is empty"));
        server.lines(&by("ann:pass", &["put", "app/a", "1"]));
        assert_eq!(server.lines(&by("ann:pass", &["get", "app/a"])), ["app/a", "1"]);
        assert!(server.error(&by("ann:pass", &["get", "open"]), b"").contains("permission denied"));
        assert!(server.error(&by("ann:pass", &["get", "app/", "b"]), b"").contains("permission denied"));
        assert!(server.error(&by("ann:wrong", &["get", "app/a"]), b"").contains("authentication failed"));
        assert_eq!(server.lines(&by("root:secret", &["get", "open"])), ["open", "to all"]);
    }
    assert!(one.error(&by("cert:x", &["get", "open"]), b"").contains("no password user"));
    let txn = "value(\"open\") = \"to all\"\n\nget app/a\n\n\n";
    assert!(one.error(&by("ann:pass", &["txn"]), txn.as_bytes()).contains("permission denied"), "by a compare");

    // Whoever may do everything may not be locked out.
    assert!(one.error(&by("root:secret", &["user", "delete", "root"]), b"").contains("invalid auth management"));
    assert!(one.error(&by("ann:pass", &["compaction", "1"]), b"").contains("permission denied"));
    let shown = two.lines(&by("ann:pass", &["user", "get", "ann"]));
    assert_eq!(shown, ["User: ann", "Roles: app"]);
    assert!(two.error(&by("ann:pass", &["user", "get", "root"]), b"").contains("permission denied"));
    assert!(three.lines(&by("ann:pass", &["role", "get", "app"])).join("\n").contains("app/"));
    assert_eq!(three.lines(&by("root:secret", &["role", "list"])), ["app"]);

    // braid's own services are for administrators.
    assert!(cluster.admin_rejects(&["status"]).contains("specify --user and --password"));
    assert!(
        cluster.admin_rejects(&["--user", "ann:pass", "status"]).contains("requires a user with the role braid-admin")
    );
    assert!(cluster.admin_rejects(&["--user", "root", "--password", "x", "status"]).contains("wrong name or password"));
    let both = cluster.admin_rejects(&["--user", "root:secret", "--password", "x", "status"]);
    assert!(both.contains("the entire value is used as the name"), "{both}");
    let stores = |user: &str| cluster.admin(&["--user", user, "store", "list"])["stores"].as_array().map(Vec::len);
    assert_eq!(stores("root:secret"), Some(3));
    one.lines(&by("root:secret", &["role", "add", "braid-admin"]));
    two.lines(&by("root:secret", &["user", "grant-role", "ann", "braid-admin"]));
    assert_eq!(stores("ann:pass"), Some(3));
    assert!(
        one.error(&by("ann:pass", &["get", "open"]), b"").contains("permission denied"),
        "no rights to keys by that"
    );

    let runtime = tokio::runtime::Runtime::new().expect("threads");
    runtime.block_on(a_program_of_ann(&cluster.endpoints)).expect("it is served");

    // One server dies; the next change waits for it no longer than it may decide.
    cluster.process("n3").kill().expect("it is killed");
    let revoke = by("root:secret", &["role", "revoke-permission", "app", "app/", "--prefix"]);
    wait_for("a leader that takes the change", || {
        let output = one.output(&revoke, b"");
        let said = String::from_utf8_lossy(&output.stderr).into_owned();
        (output.status.success() || said.contains("permission is not granted")).then_some(())
    });
    for server in [one, two] {
        assert!(server.error(&by("ann:pass", &["get", "app/a"]), b"").contains("permission denied"));
    }
    two.lines(&by("root:secret", &["user", "revoke-role", "ann", "app"]));
    one.lines(&by("root:secret", &["role", "delete", "app"]));
    two.lines_with(&by("root:secret", &["user", "passwd", "ann", "--interactive=false"]), "new\n");
    assert!(one.error(&by("ann:pass", &["user", "get", "ann"]), b"").contains("authentication failed"));
    assert_eq!(one.lines(&by("ann:new", &["user", "get", "ann"]))[0], "User: ann");
    two.lines(&by("root:secret", &["user", "delete", "cert"]));
    two.lines(&by("root:secret", &["auth", "disable"]));
    assert_eq!(one.lines(&["get", "open"]), ["open", "to all"]);
    cluster.processes.iter_mut().filter(|process| process.spec().name != "n3").for_each(must_run);
}

#[test]
fn every_cluster_port_answers_and_root_learns_who_is_missing_without_a_leader() {
    let mut cluster = TestCluster::servers(&CHEAP);
    let one = Etcdctl::at(&cluster.endpoints[0]);
    for command in ["user add root:secret", "user grant-role root root", "user add ann:pass", "auth enable"] {
        one.lines(&command.split(' ').collect::<Vec<_>>());
    }
    for name in ["n1", "n2", "n3"] {
        let (port, saved) = (cluster.metrics_of(name), cluster.path(&format!("{name}/peer-credential")));
        // During an election, a member may have asked one that no longer leads.
        wait_for("the members at a cluster port, and why they have no versions", || {
            let output = run(&["admin", "--endpoints", &port, "--peer-credential-file", &saved, "member", "list"]);
            let (table, said) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
            (table.contains("n3") && (table.contains("VERSION") || said.contains("versions are not shown")))
                .then_some(())
        });
    }

    for name in ["n2", "n3"] {
        cluster.process(name).kill().expect("it is killed");
    }
    let members_for = |user| cluster.admin_output(&by(user, &["member", "list"]));
    wait_for("the rights to be too old", || {
        String::from_utf8_lossy(&members_for("ann:pass").stderr).contains("no leader").then_some(())
    });
    assert!(cluster.admin_rejects(&by("root:wrong", &["member", "list"])).contains("wrong name or password"));
    let must_be_told = |cluster: &TestCluster| {
        wait_for("health to name the missing servers", || {
            let output = cluster.admin_output(&by("root:secret", &["health"]));
            String::from_utf8_lossy(&output.stdout).contains("n2 and n3 are down").then_some(())
        });
    };
    must_be_told(&cluster);

    // After a restart it has the users from its disk.
    cluster.process("n1").kill().expect("it is killed");
    cluster.process("n1").restart().expect("it starts");
    must_be_told(&cluster);
    let refusal = cluster.admin_rejects(&["member", "list"]);
    assert!(refusal.contains("specify --user and --password"), "{refusal}");
    assert!(cluster.admin_rejects(&by("root:wrong", &["member", "list"])).contains("wrong name or password"));
    assert!(one.error(&["endpoint", "status"], b"").contains("user name is empty"));
}

#[tokio::test(flavor = "multi_thread")]
async fn etcd_and_braid_answer_random_requests_of_users_alike() {
    let binary = clients::reference_etcd();
    let ours = TestCluster::dev(&CHEAP);
    let dir = tempfile::tempdir().expect("a temporary folder");
    let flags = [&["--unsafe-no-fsync"][..], &CHEAP].concat().into_iter().map(str::to_owned).collect();
    let setup = ClusterSetup { members: 1, flags, ..ClusterSetup::default() };
    let mut theirs = Peer::start(&binary, &setup, dir.path()).expect("etcd starts");
    theirs.ready(Duration::from_secs(60)).await.expect("it answers");
    let ours = ours.endpoints[0].parse().expect("a URL of ours");
    let rejected = users::compare([&theirs.endpoints()[0], &ours], 7, 600, |_| ()).await.expect("no difference");
    assert!(rejected > 20, "rights were asked for {rejected} times only");
}
