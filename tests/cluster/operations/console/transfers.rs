//! A leader transfer from the console does what its dialog says, or is refused.

use std::path::Path;

use serde_json::{Value, json};

use super::browser::Browser;
use super::freshness::wait_for_refresh;
use super::orders::choose;
use super::{admin_api, visit};
use crate::faults::kill::wait_fully_replicated;
use crate::harness::{NO_FAILOVER, TestCluster, wait_for};

/// The store that leads the first region.
fn leader(cluster: &TestCluster) -> Value {
    wait_for("a leader", || admin_api(cluster, "RegionList", &json!({}))["regions"][0].get("leader_store").cloned())
}

fn has_operators(cluster: &TestCluster) -> bool {
    admin_api(cluster, "OperatorList", &json!({})).get("operators").is_some()
}

#[test]
fn a_transferred_leader_stays_or_the_transfer_is_refused() {
    let cluster = TestCluster::dev(&["--stores", "5", "--split-keys", "b,c,d,e", NO_FAILOVER]);
    wait_fully_replicated(&cluster, 5);
    let browser = Browser::start(Path::new(&cluster.path("")));
    wait_for("a leader on each store", || {
        let list = admin_api(&cluster, "StoreList", &json!({}));
        (list["stores"].as_array()?.iter().all(|store| store["leaders"] == 1) && !has_operators(&cluster)).then_some(())
    });
    let before = leader(&cluster);
    choose(&browser, &cluster, "a", "Transfer leader");
    browser.shows("//dialog//select");
    let target = browser.run("return document.querySelector('dialog select').value");
    browser.button("Transfer");
    let expected = wait_for("the outcome", || match browser.find("//dialog//p[@class='problem']") {
        Some(_) => Some(&before),
        None => browser.text().contains("is now the leader").then_some(&target),
    });
    // The schedulers run many times between two refreshes.
    for _ in 0..3 {
        wait_for_refresh(&browser);
        assert_eq!(leader(&cluster), *expected);
    }
}

#[test]
fn a_transfer_in_a_region_without_quorum_is_refused() {
    let mut cluster = TestCluster::split(1, 3, 1, &[], &[]);
    wait_fully_replicated(&cluster, 1);
    cluster.admin(&["scheduler", "pause", "all"]);
    wait_for("all operators to end", || (!has_operators(&cluster)).then_some(()));
    let browser = Browser::start(Path::new(&cluster.path("")));
    let (mut names, leader) = (["store-1", "store-2", "store-3"], leader(&cluster));
    names.sort_by_key(|name| leader != json!(cluster.store_id(name).to_string()));
    for name in &names[..2] {
        cluster.process(name).kill().expect("it can be killed");
    }
    visit(&browser, &cluster, "stores");
    browser.shows("//tbody[count(tr[td/span[@class='tag error']])=2]");
    choose(&browser, &cluster, "a", "Transfer leader");
    browser.button("Transfer");
    browser.shows("//dialog//p[@class='problem']");
    browser.shows("//dialog//p[@class='problem'][contains(., 'quorum')][not(contains(., 'may or may not'))]");
    assert!(!has_operators(&cluster), "the refused transfer still runs");
}
