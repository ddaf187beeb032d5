//! The console: every screen in a real browser, and what it lets nobody do.

use std::process::Command;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

use crate::api::gateway::GatewayClient;
use crate::faults::kill::wait_fully_replicated;
use crate::harness::clients::output;
use crate::harness::{NO_FAILOVER, TestCluster, http_get, run, wait_for};
use browser::Browser;

mod backups;
pub(crate) mod browser;
mod drafts;
mod drill_down;
mod finding;
mod freshness;
mod keys;
mod logins;
mod map;
mod members;
mod orders;
mod planted_problems;
mod prefixes;
mod transfers;
mod users;

const MOCK: &str = include_str!("console/mock.js");
/// The field for a value.
const DRAFT: &str = "//dialog//textarea";

/// Runs etcdctl at the first server, and returns its output.
fn etcdctl(cluster: &TestCluster, args: &[&str]) -> String {
    let done = output(Command::new("etcdctl").args(["--endpoints", &cluster.endpoints[0]]).args(args), b"");
    assert!(done.status.success(), "etcdctl {args:?}: {}", String::from_utf8_lossy(&done.stderr));
    String::from_utf8_lossy(&done.stdout).into_owned()
}

/// Calls the admin API until it succeeds.
fn admin_api(cluster: &TestCluster, method: &str, request: &Value) -> Value {
    let client = GatewayClient::new(&cluster.endpoints[0]);
    wait_for(method, || {
        let (status, text) = client.ask(&format!("POST /console/api/{method}"), "", &request.to_string(), None);
        serde_json::from_str::<Value>(&text).ok().filter(|response| status == "200" && response["failed"].is_null())
    })
}

/// Returns the id of a new lease, as etcdctl prints it.
fn grant_lease(cluster: &TestCluster, seconds: u64) -> String {
    etcdctl(cluster, &["lease", "grant", &seconds.to_string()]).split(' ').nth(1).expect("its id").to_owned()
}

/// Writes keys of any bytes, with few requests.
fn put_all<K: AsRef<[u8]>, V: AsRef<[u8]>>(cluster: &TestCluster, pairs: impl IntoIterator<Item = (K, V)>) {
    let client = GatewayClient::new(&cluster.endpoints[0]);
    let mut pairs = pairs.into_iter().peekable();
    while pairs.peek().is_some() {
        let (mut puts, mut bytes) = (Vec::new(), 0);
        while let Some((key, value)) = pairs.next_if(|_| puts.len() < 100 && bytes < 900_000) {
            bytes += value.as_ref().len();
            puts.push(json!({"request_put": {"key": STANDARD.encode(key), "value": STANDARD.encode(value)}}));
        }
        let body = json!({"success": puts}).to_string();
        wait_for("the keys", || (client.ask("POST /v3/kv/txn", "", &body, None).0 == "200").then_some(()));
    }
}

/// Bytes that cannot be compressed.
fn noise(seed: u64, length: usize) -> Vec<u8> {
    let next = |state: &u64| Some(state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1));
    std::iter::successors(Some(seed), next).skip(1).take(length).map(|state| (state >> 56) as u8).collect()
}

/// Opens an address of the console, such as `keys/=a`, at the first server. The page is loaded again, so no mock or dialog stays.
fn visit(browser: &Browser, cluster: &TestCluster, address: &str) {
    browser.open("about:blank");
    browser.open(&format!("{}/console/#/{address}", cluster.endpoints[0]));
}

#[test]
fn every_screen_answers_its_question() {
    let mut cluster = TestCluster::servers(&["--initial-regions", "2"]);
    wait_fully_replicated(&cluster, 2);
    for (key, value) in [
        ("/registry/pods/web", r#"{"kind":"Pod","name":"web"}"#),
        ("config/colour", "green"),
        ("config/colour", "blue"),
    ] {
        etcdctl(&cluster, &["put", key, value]);
    }
    let (status, page) = http_get(&cluster.endpoints[0], "/console/").expect("it is served");
    assert!(status == 200 && page.contains("main.js"), "{page}");
    assert_eq!(http_get(&cluster.endpoints[0], "/console/none.js").expect("an answer").0, 404);
    let page = GatewayClient::new(&cluster.endpoints[0]);
    let own = "Origin: http://localhost\r\nSec-Fetch-Site: same-origin\r\n";
    let (status, stores) = page.ask("POST /console/api/StoreList", own, "{}", None);
    assert!(status == "200" && stores.contains(r#""name":"n3""#), "{status} {stores}");
    let (status, refusal) = page.ask("POST /console/api/StoreList", "Origin: http://evil.example\r\n", "{}", None);
    assert!(status == "403" && refusal.contains("a cross-origin request"), "{status} {refusal}");

    let dir = tempfile::tempdir().expect("a temporary folder");
    let browser = Browser::start(dir.path());
    let (screen, button) = (|name: &str| browser.tab(name), |text: &str| browser.button(text));

    assert_eq!(http_get(&cluster.endpoints[0], "/").expect("an answer").0, 404, "programs are not redirected");
    browser.open(&cluster.endpoints[0]);
    browser.reads("All stores, regions and members are healthy.");
    browser.shows(&drill_down::chart("Latency"));
    // Several clusters look the same.
    let host = cluster.endpoints[0].trim_start_matches("http://");
    browser.click(&format!("//span[@id='where'][text()='{host}']"));
    browser.check_layout("health");

    screen("Stores");
    browser.check_layout("stores");
    browser.click("//td/a[starts-with(text(), 'n3 (s')]");
    browser.shows(&drill_down::chart("Memory"));
    browser.reads("CPU by thread");
    browser.check_layout("store");
    button("Drain");
    browser.reads("there are 2 stores for 3 replicas of each region: add a store first");
    browser.shows("//dialog//button[.='Drain'][@disabled]");
    button("Cancel");
    button("Can it be stopped?");
    browser.reads("Yes. Checked at");
    button("Close");
    cluster.admin(&["store", "evict-leaders", "n3"]);
    browser.shows("//h1/span[.='leaders evicted']");

    screen("Regions");
    browser.reads("Schedulers");
    browser.shows("//figure//div[@class='store'][contains(., 'n3')]//span[.='leaders evicted']");
    browser.check_layout("regions");
    cluster.admin(&["store", "evict-leaders", "n3", "--stop"]);
    // Stores have their names in the table of regions, too.
    browser.click("//td/span[contains(@class, 'tag')][starts-with(text(), 'n3 (s')]");
    browser.shows("//option[text()='Split']");
    browser.run(
        "const menu = document.querySelector('select[aria-label^=Actions]');
         let opened = false;
         menu.showPicker = () => { opened = true; };
         const chooses = menu.dispatchEvent(new KeyboardEvent('keydown', { key: 'ArrowDown', cancelable: true }));
         if (chooses || !opened) throw new Error('an arrow key must only open the list');",
    );
    browser.click("//option[text()='Split']");
    browser.types("//dialog//input[@name='key']", "config/");
    browser.click("//dialog//button[text()='Split']");
    browser.reads("that key is not in r");
    button("Cancel");
    browser.click("(//option[text()='Split'])[2]");
    browser.types("//dialog//input[@name='key']", "config/");
    browser.click("//dialog//button[text()='Split']");
    browser.shows("//td/span[.='config/']");

    // An event's mark below the charts leads to its text.
    screen("Health");
    browser.click("//div[@class='lane'][span='Regions']/a");
    browser.shows("//td/span[text()='split']");
    for name in ["Events", "Slow", "Load"] {
        screen(name);
        browser.check_layout(&name.to_lowercase());
    }

    screen("Heat");
    browser.reads("Hottest now");
    browser.shows("//div[@class='heat']//bdi[text()='(first)']");
    browser.shows("//div[contains(@class, 'scale')]//span[text()='0/s']");
    browser.check_layout("heat");
    // The text for the place under the mouse outlasts a refresh.
    browser.point("//canvas");
    browser.reads("written per second");
    freshness::wait_for_refresh(&browser);
    assert!(browser.text().contains("written per second"));

    screen("Lag");
    browser.reads("All replicas are up to date.");
    browser.check_layout("lag");
    let lease = grant_lease(&cluster, 3_600);
    etcdctl(&cluster, &["put", "/locks/a", "", "--lease", &lease]);
    screen("Leases");
    browser.shows(&format!("//tr[td='{lease}'][contains(., ' of 60 min')]//a[.='/locks/a']"));
    browser.check_layout("leases");
    screen("Members");
    let version = &cluster.admin(&["upgrade", "status"])["cluster_version"];
    browser.shows(&format!("//div[@class='facts']/div[span='cluster version'][b={version}]"));
    browser.shows("//section[h2='Releases']//tr[td='n2'][td='store']");
    browser.shows(&format!("//section[h2='Client endpoints']//tr[td='n1'][td='{}']", cluster.endpoints[0]));
    browser.reads("There are no alarms.");
    browser.check_layout("members");
    screen("Backups");
    browser.reads("The cluster expects no backups.");
    let destination = cluster.path("backups");
    let backup = run(&["backup", "create", &destination, "--next-within", "1h", "--endpoints", &cluster.endpoints[0]]);
    assert!(backup.status.success(), "{}", String::from_utf8_lossy(&backup.stderr));
    browser.shows("//tr[contains(td, 'backups')][td='create, due within 60 min'][td/span='on time']");
    browser.check_layout("backups");

    screen("Stores");
    browser.shows("//p[starts-with(., 'Room for new data: ')][contains(., '% full), limited by ')]");
    screen("Backups");

    // Leaders gather only under a load that a test cannot afford.
    browser.run(&format!("{MOCK} mock('StoreList', () => ({{ gathering: 'leaders are gathered on <b>n1</b>' }}));"));
    screen("Stores");
    browser.shows("//p[.='leaders are gathered on <b>n1</b>.']");

    visit(&browser, &cluster, "regions?id=abc");
    browser.reads("Ignored, because it is not valid in this address: id=abc");
    browser.reads("Schedulers");

    screen("Keys");
    browser.click("//td/a[.='config/']");
    browser.click("//td/a[.='colour']");
    browser.reads("blue");
    button("Earlier versions");
    button("Diff");
    browser.reads("- green");
    button("Edit");
    browser.types("//dialog//textarea", "<b>red</b>");
    button("Write");
    browser.reads("<b>red</b>");

    // Who has rights on one prefix sees that, and no more.
    for args in [
        &["user", "add", "root:r"][..],
        &["user", "grant-role", "root", "root"],
        &["user", "add", "ann:a"],
        &["role", "add", "colours"],
        &["role", "grant-permission", "--prefix", "colours", "read", "config/"],
        &["user", "grant-role", "ann", "colours"],
        &["auth", "enable"],
    ] {
        etcdctl(&cluster, args);
    }
    screen("Health");
    browser.log_in("ann", "wrong");
    browser.reads("authentication failed");
    browser.log_in("ann", "a");
    browser.reads("Cluster is serving requests");
    screen("Regions");
    browser.reads("for administrators");
    screen("Keys");
    browser.click("//td/a[.='config/*']");
    browser.click("//td/a[.='colour']");
    browser.reads("<b>red</b>");

    button("Log out");
    browser.log_in("root", "r");
    browser.reads("<b>red</b>");
    cluster.processes[2].kill().expect("it can be killed");
    screen("Health");
    browser.reads("n3");
    browser.shows("//tr[td='n3']//span[.='unreachable']");
}

#[test]
fn without_a_majority_it_says_what_is_wrong() {
    let mut cluster = TestCluster::servers(&[]);
    wait_fully_replicated(&cluster, 1);
    let dir = tempfile::tempdir().expect("a temporary folder");
    let browser = Browser::start(dir.path());
    for process in &mut cluster.processes[1..] {
        process.kill().expect("it can be killed");
    }
    browser.open(&format!("{}/console/", cluster.endpoints[0]));
    browser.reads("Cluster is unhealthy");
    browser.reads("n2");
    for screen in ["Health", "Stores", "Regions", "Heat"] {
        browser.tab(screen);
        browser.reads("Not available: placement has no leader");
    }
}

#[test]
fn a_store_is_found_by_its_label_and_refused_calls_come_first() {
    let cluster = TestCluster::servers(&["--labels", "rack=r7", NO_FAILOVER]);
    let dir = tempfile::tempdir().expect("a temporary folder");
    let (browser, url) = (Browser::start(dir.path()), &cluster.endpoints[0]);
    browser.open(&format!("{url}/console/#/stores?search=rack%3Dr7"));
    browser.click("//td/a[contains(., 'n1')]");
    browser.shows("//span[contains(@class, 'tag')][.='rack=r7']");

    browser.open(&format!("{url}/console/#/"));
    let (client, put) = (GatewayClient::new(url), r#"{"key": "L2FwcC9h", "lease": "77"}"#);
    wait_for("the verdict", || {
        assert_eq!(client.ask("POST /v3/kv/put", "", put, None).0, "404");
        browser.find("//section[h1='Requests are being rejected']/p[contains(., 'lease not found')]/a[.='/app/']")
    });
}

#[test]
fn slow_requests_and_load_show_keys_as_text() {
    let cluster = TestCluster::dev(&["--slow-request-threshold", "1ms"]);
    let dir = tempfile::tempdir().expect("a temporary folder");
    let browser = Browser::start(dir.path());
    let (key, value) = ("<img src=x>/<b>key", "v".repeat(100_000));
    browser.open(&format!("{}/console/#/keys/browsed", cluster.endpoints[0]));
    browser.reads("No keys have this prefix.");
    for screen in ["slow", "load?seconds=3600"] {
        browser.open(&format!("{}/console/#/{screen}", cluster.endpoints[0]));
        // Load is sampled, and a put may be quick.
        wait_for("the key on the screen", || {
            etcdctl(&cluster, &["put", key, &value]);
            browser.find(&format!("//td/*[text()='{key}']"))
        });
    }
    // The console's own read came before the puts, and is not listed.
    browser.shows("//section[h2='Prefixes'][not(contains(., 'browsed'))]");
    browser.click(&format!("//td/a[text()='{key}']"));
    browser.shows(&format!("//h1/span[text()='{key}']"));
}

#[test]
fn keys_of_many_regions_are_listed_before_they_are_counted() {
    let splits: Vec<String> = (10..90).map(|number| format!("k/{number}")).collect();
    let cluster = TestCluster::dev(&["--initial-split-keys", &splits.join(",")]);
    // The first regions are empty, the next one fills a page, and the last one has one more key.
    let keys = (100..210).map(|number| format!("k/12/{number}")).chain(["k/99".to_owned()]);
    put_all(&cluster, keys.map(|key| (key, "")));
    let dir = tempfile::tempdir().expect("a temporary folder");
    let browser = Browser::start(dir.path());
    browser.open(&format!("{}/console/#/keys?view=flat", cluster.endpoints[0]));
    browser.reads("At least 110 keys");
    browser.click("//button[text()='Count']");
    browser.reads("111 keys");
    browser.click("//a[text()='Next keys']");
    browser.reads("k/99");
    browser.click("//nav/a[text()='Prefixes']");
    browser.shows("//tr[td='k/'][td='111']");
}
