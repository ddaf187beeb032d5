//! The commands with which `docs/operations/sharing.md` adds a tenant can be repeated, also after a failure.

use std::fs;
use std::process::Command;

use crate::api::etcdctl::{Etcdctl, program};
use crate::harness::TestCluster;
use crate::harness::clients::output;

const PAGE: &str = include_str!("../../../docs/operations/sharing.md");

#[test]
fn adding_a_tenant_can_be_repeated_after_a_failure_at_any_step() {
    let cluster = TestCluster::secure().with_servers(1, &[]).with_users();
    let (url, clients) = (&cluster.endpoints[0], cluster.security.clients());
    clients.write("ca", clients.authority.pair());
    clients.sign("root", 365);
    let ctl = PAGE.lines().find(|line| line.starts_with("ctl() ")).expect("the page defines ctl");
    let block = PAGE.split("\n## Add a tenant\n").nth(1).and_then(|rest| rest.split("```").nth(1)).expect("commands");
    let block = block.trim_start_matches("sh");
    // Commands fail from the call number `$FAIL` on, as if the cluster had become unreachable.
    let programs = r#"calls=0; step() { ((++calls < FAIL)) && command "$@"; }
        braid() { step "$PROGRAM" "$@"; }; etcdctl() { step "$CLIENT" "$@"; }"#;
    let succeeds = |commands: &str, fail: u32| {
        let mut shell = Command::new("bash");
        shell.arg("-ec").arg([programs, ctl, commands].join("\n")).env("FAIL", fail.to_string());
        shell.env("PROGRAM", env!("CARGO_BIN_EXE_braid")).env("CLIENT", program()).env("C", clients.dir.path());
        shell.env("URLS", url).env("BRAID_ENDPOINTS", url);
        shell.envs(cluster.security.client("root").env().into_iter().filter(|(name, _)| name.starts_with("BRAID")));
        output(&mut shell, b"").status.success()
    };

    let function = block.split_inclusive("\n}\n").next().expect("the block defines add_tenant");
    let steps = (1..20).find(|fail| succeeds(&format!("{function}add_tenant shop"), *fail));
    assert!(steps.is_some_and(|steps| steps > 5), "{steps:?}");
    let key = || fs::read(clients.path("shop-key")).expect("the tenant has a key");
    let first_key = key();
    for round in 1..=2 {
        assert!(succeeds(block, 1_000), "round {round}");
    }
    assert_eq!(key(), first_key);
    assert_eq!(cluster.admin(&["quota", "list"])["quotas"].as_array().map(Vec::len), Some(2));
    let as_tenant = |name| Etcdctl::with(url, &cluster.security.client(name));
    assert_eq!(as_tenant("shop").get("/shop/orders/1"), ["/shop/orders/1", "paid"]);
    assert!(as_tenant("mail").error(&["get", "/shop/orders/1"], b"").contains("permission denied"));
}
