//! Two of three stores are lost. One administrator recovers the regions, while another one removes one of these stores: with `--force`
//! if the seed is odd. In either order the regions continue with all their keys, and the removal counts only if it was forced.

use braid_loadtest::judges::seeds;
use serde_json::Value;

use super::{REMOVED, output_text, run_concurrently};
use crate::api::etcdctl::Etcdctl;
use crate::faults::kill::{prefixes, wait_fully_replicated};
use crate::harness::{TestCluster, braid, wait_for};

/// The stores that are lost.
const LOST: [&str; 2] = ["store-2", "store-3"];

/// A cluster with one of `keys` in each region, all of which can be recovered now.
fn without_quorum(keys: &[String]) -> TestCluster {
    let mut cluster = TestCluster::split(1, 3, 1, &["--initial-regions", &keys.len().to_string()], &[]);
    wait_fully_replicated(&cluster, keys.len());
    let etcdctl = Etcdctl::of(&cluster);
    keys.iter().for_each(|key| etcdctl.put(key, "good"));
    // A recovery may lose what the remaining replica does not have yet.
    wait_for("every replica to have the keys", || {
        cluster.admin_output(&["region", "check", "--command-timeout", "60"]).status.success().then_some(())
    });
    for name in LOST {
        cluster.process(name).kill().expect("it can be killed");
    }
    wait_for("a copy of every region to be reported", || {
        let plan = cluster.admin_output(&["recover", "--lost", &LOST.join(","), "--dry-run", "--output", "json"]);
        let plan: Value = serde_json::from_slice(&plan.stdout).ok()?;
        let with_copy = plan["regions"].as_array()?.iter().filter(|region| region["copies"][0].is_object());
        (with_copy.count() == keys.len()).then_some(())
    });
    cluster
}

#[test]
fn regions_are_recovered_while_a_lost_store_is_removed() {
    let is_forced = !seeds::first().is_multiple_of(2);
    let keys = prefixes();
    let cluster = without_quorum(&keys);
    let lost = LOST.join(",");
    let recover = ["recover", "--lost", lost.as_str(), "--yes"];
    let mut remove = vec!["store", "remove", LOST[0], "--yes"];
    remove.extend(is_forced.then_some("--force"));
    let [recovery, removal] = run_concurrently([recover.as_slice(), remove.as_slice()].map(|args| {
        let mut command = braid();
        command.args(["admin", "--endpoints", &cluster.endpoints[0]]).args(args);
        command
    }));
    for (args, done) in [(recover.as_slice(), &recovery), (remove.as_slice(), &removal)] {
        println!("  {args:?}: {}: {}", done.status, output_text(done).trim_end());
        assert!(matches!(done.status.code(), Some(0 | 1)), "{args:?}: {}", output_text(done));
    }
    assert!(is_forced || !removal.status.success(), "regions needed the store: {}", output_text(&removal));
    if !recovery.status.success() {
        wait_for("the recovery to be possible by itself", || {
            let again = cluster.admin_output(&recover);
            // A recovery whose answer was lost goes on, and cannot be repeated once it has ended.
            (again.status.success() || output_text(&again).contains("every region has its quorum without"))
                .then_some(())
        });
    }

    let etcdctl = Etcdctl::of(&cluster);
    for key in &keys {
        let got = wait_for(&format!("the region of {key} to serve"), || {
            let got = etcdctl.output(&["get", key, "--print-value-only"], b"");
            got.status.success().then_some(got.stdout)
        });
        assert_eq!(String::from_utf8_lossy(&got).trim_end(), "good", "{key}");
    }
    // Placement keeps the reason of the first removal, and names it when it rejects a change.
    let reasons = LOST.map(|name| {
        wait_for(&format!("{name} to be removed"), || {
            let refusal = output_text(&cluster.admin_output(&["store", "weight", name, "1"]));
            refusal.contains(REMOVED).then_some(refusal)
        })
    });
    // After any other failure, a forced removal may have been carried out.
    if removal.status.success() || !is_forced || output_text(&removal).contains(REMOVED) {
        assert_eq!(reasons[0].contains("an administrator removed it"), removal.status.success(), "{}", reasons[0]);
    }
}
