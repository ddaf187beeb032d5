//! Finding a lease among many, and any version of a key.

use std::path::Path;

use serde_json::json;

use super::browser::Browser;
use super::{etcdctl, put_all, visit};
use crate::api::gateway::GatewayClient;
use crate::harness::{TestCluster, cases};

#[test]
fn leases_and_versions_are_found_among_many() {
    let cluster = TestCluster::dev(&[]);
    let browser = Browser::start(Path::new(&cluster.path("")));
    cases!(
        the_lease_that_ends_first_comes_first_with_all_its_keys(&browser, &cluster),
        any_two_versions_are_compared(&browser, &cluster),
    );
}

fn the_lease_that_ends_first_comes_first_with_all_its_keys(browser: &Browser, cluster: &TestCluster) {
    let (client, soonest) = (GatewayClient::new(&cluster.endpoints[0]), format!("{:016x}", 180));
    for id in 1..=200 {
        let grant = json!({"ID": id, "TTL": if id == 180 { 600 } else { 7_200 }});
        assert_eq!(client.ask("POST /v3/lease/grant", "", &grant.to_string(), None).0, "200");
    }
    for number in 1..=8 {
        etcdctl(cluster, &["put", &format!("/held/{number}"), "", "--lease", &soonest]);
    }
    visit(browser, cluster, "leases");
    browser.shows(&format!("//tbody/tr[1][td='{soonest}']//a[.='5 more']"));
    browser.check_layout("leases-many");
    browser.click("//a[.='5 more']");
    browser.shows("//section[h2='Keys']//tbody[count(tr)=8]");
    browser.check_layout("lease");
    browser.click("//td/a[.='/held/8']");
    browser.click(&format!("//p/a[.='{soonest}']"));
    browser.shows(&format!("//h1[.='Lease {soonest}']"));

    browser.tab("Leases");
    browser.click("//a[.='By id']");
    browser.types("//input[@name='search']", "0B");
    browser.button("Show");
    browser.shows("//tbody[count(tr)=17][tr[1]/td='000000000000000b'][tr[17]/td='00000000000000bf']");
    visit(browser, cluster, "leases?lease=777");
    browser.reads("This lease has ended, or has never existed.");
}

fn any_two_versions_are_compared(browser: &Browser, cluster: &TestCluster) {
    (1..=45).for_each(|version| put_all(cluster, [("busy", format!("value {version}"))]));
    let press = |version: usize, text: &str| {
        browser.click(&format!("//tr[td[2]='{version}']//button[starts-with(., '{text}')]"));
    };
    visit(browser, cluster, "keys/=busy");
    browser.button("Earlier versions");
    press(45, "Select");
    press(30, "Show");
    browser.shows("//div[@id='compared']//pre[.='value 30']");
    for first in [25, 5] {
        browser.click("//a[.='Older versions']");
        browser.shows(&format!("//tbody/tr[1][td[2]='{first}']"));
    }
    press(1, "Diff with");
    browser.shows("//pre[div[@class='removed']='- value 1'][div[@class='added']='+ value 45']");
    browser.check_layout("versions");

    let revision = browser.run("return document.querySelector('tbody').rows[1].cells[0].innerText");
    let revision = revision.as_str().expect("a revision");
    etcdctl(cluster, &["compact", revision]);
    browser.types("//input[@name='revision']", revision);
    browser.click("//form/button[.='Show']");
    browser.shows("//tbody[count(tr)=1]/tr[td[2]='4']");
    browser.reads("Older versions have been compacted.");
    browser.click("//a[.='Newest versions']");
    browser.shows("//tbody/tr[1][td[2]='45']");
}
