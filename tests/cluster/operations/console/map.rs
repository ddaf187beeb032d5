//! The map and the table of the Regions screen.

use serde_json::{Value, json};

use super::browser::Browser;
use super::{MOCK, admin_api};
use crate::faults::kill::wait_fully_replicated;
use crate::harness::{NO_FAILOVER, TestCluster, cases, wait_for};

/// The ids of the stores, in the order of the map's rows.
fn store_ids(cluster: &TestCluster, count: usize) -> Vec<Value> {
    wait_for("all stores", || {
        let list = admin_api(cluster, "StoreList", &json!({}));
        let mut stores: Vec<&Value> = list["stores"].as_array()?.iter().collect();
        stores.sort_by_key(|store| store["name"].to_string());
        let ids: Vec<Value> = stores.iter().map(|store| store["store"]["id"].clone()).collect();
        (ids.len() == count).then_some(ids)
    })
}

#[test]
fn the_map_shows_replicas_leaders_and_moves_of_eight_regions() {
    let cluster = TestCluster::dev(&["--stores", "4", "--split-keys", "<img src=x>,b,c,d,e,f,g", NO_FAILOVER]);
    cluster.admin(&["scheduler", "pause", "all"]);
    wait_fully_replicated(&cluster, 8);
    let stores = store_ids(&cluster, 4);
    let dir = tempfile::tempdir().expect("a temporary directory");
    let browser = Browser::start(dir.path());
    browser.open(&format!("{}/console/#/regions", cluster.endpoints[0]));
    browser.reads("8 regions, ");
    browser.shows("//div[@class='columns'][count(a[count(span[.='★'])=1][count(span[@class='cell replica'])=2])=8]");
    browser.shows("//figure//bdi[.='<img src=x>']");
    browser.shows("//tr[td='<img src=x>']//b[.='★']");
    browser.shows("//main[not(.//img)]");

    // The first element of a column shows its load.
    let cell = |store: &Value| {
        let row = stores.iter().position(|id| id == store).expect("a known store");
        format!("//a[@class='column'][2]/span[{}]", row + 2)
    };
    let region = wait_for("a star in the leader's row", || {
        let list = admin_api(&cluster, "RegionList", &json!({}));
        let state = &list["regions"][1];
        browser.find(&format!("{}[.='★']", cell(state.get("leader_store")?)))?;
        Some(state["report"]["region"].clone())
    });
    let peers = region["peers"].as_array().expect("peers");
    let from = &peers[0]["store_id"];
    let to = stores.iter().find(|id| peers.iter().all(|peer| peer["store_id"] != **id)).expect("a fourth store");
    let request = json!({"move_peer": {"region_id": region["id"], "from_store": from, "to_store": to}});
    let started = admin_api(&cluster, "RegionPlan", &request);
    // The move may end before the next refresh, so its operator is kept in the list.
    browser.run(&format!("{MOCK} mock('OperatorList', () => ({{ operators: [{}] }}));", started["operator"]));
    browser.click("//th/a[.='Data']");
    browser.shows(&format!("{}[starts-with(., '+')]", cell(to)));
    browser.shows(&format!("{}[starts-with(., '−')]", cell(from)));
    browser.reads("Running operators: 1");

    browser.click("//a[@class='column'][3]");
    browser.reads("1 region, ");
    browser.shows("//tr[td='b']//option[.='Merge']");
    // The stores have other regions too.
    browser
        .shows("//figure[count(.//div[@class='store']/div[starts-with(., '1 of ')][contains(., ' replicas')]) >= 2]");
}

#[test]
fn the_map_shows_mocked_regions() {
    let cluster = TestCluster::dev(&[]);
    let dir = tempfile::tempdir().expect("a temporary directory");
    let browser = Browser::start(dir.path());
    let on_new_page = |case: fn(&Browser)| {
        // A URL that differs only in its fragment would keep the page, and the mocks in it.
        browser.open("about:blank");
        browser.open(&format!("{}/console/#/stores", cluster.endpoints[0]));
        case(&browser);
    };
    cases!(
        on_new_page(region_without_quorum_is_marked_and_counted),
        on_new_page(ten_thousand_regions_are_grouped_totalled_and_sorted)
    );
}

fn region_without_quorum_is_marked_and_counted(browser: &Browser) {
    browser.run(&format!("{MOCK} mockRegions(42);"));
    browser.click("//nav/a[.='Regions']");
    browser.reads("1 region without quorum");
    browser.shows("//div[@class='columns'][count(.//b[.='×'])=1]/a[1][span='×']");
}

fn ten_thousand_regions_are_grouped_totalled_and_sorted(browser: &Browser) {
    browser.run(&format!("{MOCK} mockRegions();"));
    browser.click("//nav/a[.='Regions']");
    browser.reads("10,000 regions, ~9.8 GiB, 30,000 keys, 120,000 operations/s");
    browser.reads("10,000 replicas, 5,000 leaders");
    browser.reads("1 to 50 of 10,000");
    browser.shows("//div[@class='columns'][count(a) <= 64][count(.//b[.='!'])=1]");
    browser.shows("//figure//bdi[starts-with(., '<img src=x>/')]");
    browser.shows("//figure//bdi[starts-with(., '…/')]");

    browser.click("//th/a[.='Operations/s']");
    browser.shows("//tbody/tr[1][td='r7778'][td='<img src=x>/7777']");

    // The next page is shown from its top.
    browser.click("//a[.='Next']");
    browser.reads("51 to 100 of 10,000");
    browser.has_in_view(".pages tbody tr");

    // Two clicks lead to the one unreachable replica.
    browser.click("//a[@class='column'][span='!']");
    browser.shows("//a[@class='filter'][starts-with(., '<img src=x>/')]");
    browser.click("//a[@class='column'][span='!']");
    browser.shows("//a[starts-with(@aria-label, 'r7778: ')][span[3]='★'][span[4]='!']");
    browser.shows("//main[not(.//img)]");

    browser.types("//input[@name='key']", "<img src=x>/9990a");
    browser.click("//button[.='Show']");
    browser.reads("<img src=x>/9990a is in r9991.");
    browser.reads("3 regions, ");
    browser.click("//a[@class='filter']");
    browser.reads("10,000 regions, ");
}
