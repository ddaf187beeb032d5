//! What the console says about processes that are down, or about to go.

use std::path::Path;

use serde_json::json;

use super::browser::Browser;
use super::{admin_api, visit};
use crate::faults::kill::wait_fully_replicated;
use crate::harness::{TestCluster, free_url, texts, wait_for};

#[test]
fn health_stores_and_members_show_a_server_and_a_proxy_that_are_down() {
    let mut cluster = TestCluster::servers(&[]);
    wait_fully_replicated(&cluster, 1);
    let mut args = texts(&["proxy", "--name", "edge", "--listen-client-urls", &free_url()]);
    args.extend(texts(&["--placement-endpoints", &cluster.metrics_of("n1")]));
    cluster.spawn("edge", args);
    let browser = Browser::start(Path::new(&cluster.path("")));
    let is_listed = |name: &str, state: &str| {
        for title in ["Releases", "Client endpoints"] {
            browser.shows(&format!("//section[h2='{title}']//tr[td='{name}'][td/span='{state}']"));
        }
    };
    visit(&browser, &cluster, "members");
    ["n3", "edge"].into_iter().for_each(|name| is_listed(name, "up"));
    browser.tab("Stores");
    browser.shows("//tr[starts-with(td, 'n3')][contains(td[7], 'iB')]");

    for name in ["n3", "edge"] {
        cluster.process(name).kill().expect("it can be killed");
    }
    browser.shows("//tr[starts-with(td, 'n3')][td/span[@class='tag error']]");
    assert!(browser.find("//tr[starts-with(td, 'n3')][td[6]='–'][td[7]='–']").is_some(), "old figures look live");
    browser.click("//td/a[starts-with(., 'n3')]");
    browser.shows("//section[h2='Events']");
    browser.must_lack("CPU by thread");

    browser.tab("Health");
    browser.shows("//section[starts-with(@class, 'verdict')][not(h1='Cluster is healthy')][contains(p, 'n3')]");
    browser.shows("//div[@class='facts']/div[span='stores up'][b='2 of 3']");
    browser.shows("//section[h2='Placement members']//tr[td='n3'][td/span='unreachable']");
    browser.shows("//section[h2='Placement members']//tr[td='cannot reach 1 other member']");
    browser.check_layout("health-member-down");
    wait_for("the id of the member that is down", || {
        let health = admin_api(&cluster, "Health", &json!({}));
        let members = health["members"].as_array()?;
        let down = json!([members.iter().find(|member| member["name"] == "n3")?["member_id"]]);
        members.iter().any(|member| member["unreachable_members"] == down).then_some(())
    });

    browser.tab("Members");
    ["n3", "edge"].into_iter().for_each(|name| is_listed(name, "down"));
    is_listed("n1", "up");
    browser.check_layout("members-down");
}

#[test]
fn removing_the_store_of_a_server_names_member_remove() {
    let cluster = TestCluster::servers_of(4, &[]);
    wait_fully_replicated(&cluster, 1);
    let browser = Browser::start(Path::new(&cluster.path("")));
    visit(&browser, &cluster, &format!("stores?id={}", cluster.store_id("n4")));
    browser.button("Drain");
    browser.shows("//dialog//button[.='Drain'][not(@disabled)]");
    browser.run("document.querySelector('dialog input')?.click()");
    browser.button("Drain");
    browser.reads("The drain has finished.");
    browser.button("Remove");
    browser.shows("//dialog[contains(., 'member remove')]");
}
