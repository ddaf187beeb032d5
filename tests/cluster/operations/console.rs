//! The console: every screen in a real browser, and what it lets nobody do.

use std::process::Command;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::json;

use crate::api::gateway::GatewayClient;
use crate::faults::kill::wait_fully_replicated;
use crate::harness::clients::output;
use crate::harness::{NO_FAILOVER, TestCluster, http_get, wait_for};
use browser::Browser;

pub(crate) mod browser;
mod drill_down;
mod map;
mod planted_problems;

/// Runs etcdctl at the first server.
fn etcdctl(cluster: &TestCluster, args: &[&str]) {
    let done = output(Command::new("etcdctl").args(["--endpoints", &cluster.endpoints[0]]).args(args), b"");
    assert!(done.status.success(), "etcdctl {args:?}: {}", String::from_utf8_lossy(&done.stderr));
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
    let screen = |name: &str| browser.click(&format!("//nav/a[text()='{name}']"));
    let button = |text: &str| browser.click(&format!("//button[text()='{text}']"));

    assert_eq!(http_get(&cluster.endpoints[0], "/").expect("an answer").0, 404, "programs are not redirected");
    browser.open(&cluster.endpoints[0]);
    browser.reads("All stores, regions and members are healthy.");
    browser.shows(&drill_down::chart("Latency"));
    // Several clusters look the same.
    let host = cluster.endpoints[0].trim_start_matches("http://");
    browser.click(&format!("//span[@id='where'][text()='{host}']"));
    browser.save_pictures("health");

    screen("Stores");
    browser.click("//td/a[starts-with(text(), 'n3 (s')]");
    browser.shows(&drill_down::chart("Memory"));
    browser.reads("CPU by thread");
    button("Drain");
    browser.reads("there are 2 stores for 3 replicas of each region. Add a store first.");
    button("Cancel");

    screen("Regions");
    browser.reads("Schedulers");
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
    browser.reads("That key is in another region");
    button("Cancel");
    browser.click("(//option[text()='Split'])[2]");
    browser.types("//dialog//input[@name='key']", "config/");
    browser.click("//dialog//button[text()='Split']");
    browser.reads("config/");

    // An event's mark below the charts leads to its text.
    screen("Health");
    browser.click("//div[@class='lane'][span='Regions']/a");
    browser.shows("//td/span[text()='split']");

    screen("Heat");
    browser.reads("Hottest now");
    browser.shows("//div[@class='heat']//bdi[text()='(first)']");
    browser.shows("//div[contains(@class, 'scale')]//span[text()='0/s']");
    cluster.admin(&["quota", "set", "/shop/", "--bytes", "0"]);
    screen("Prefixes");
    browser.reads("/registry/");
    browser.shows("//tr[td/span='/shop/']/td/span[text()='blocked']");
    cluster.admin(&["quota", "remove", "/shop/"]);
    screen("Lag");
    browser.reads("All replicas are up to date.");

    screen("Keys");
    browser.click("//a[text()='config/colour']");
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
    browser.types("//dialog//input[@name='name']", "ann");
    browser.types("//dialog//input[@name='password']", "wrong");
    browser.click("//dialog//button[text()='Log in']");
    browser.reads("authentication failed");
    browser.types("//dialog//input[@name='password']", "a");
    browser.click("//dialog//button[text()='Log in']");
    browser.reads("Cluster is serving requests");
    screen("Regions");
    browser.reads("for administrators");
    screen("Keys");
    browser.click("//a[starts-with(text(), 'config/')]");
    browser.click("//a[text()='config/colour']");
    browser.reads("<b>red</b>");

    button("Log out");
    browser.types("//dialog//input[@name='name']", "root");
    browser.types("//dialog//input[@name='password']", "r");
    browser.click("//dialog//button[text()='Log in']");
    cluster.processes[2].kill().expect("it can be killed");
    screen("Health");
    browser.reads("n3");
    browser.shows("//tr[td='n3']//span[.='unreachable']");
}

#[test]
fn what_users_store_and_type_stays_what_it_is() {
    let cluster = TestCluster::dev(&[]);
    let value = |key: &str| {
        let get = ["--endpoints", &cluster.endpoints[0], "get", key, "--print-value-only"];
        String::from_utf8(output(Command::new("etcdctl").args(get), b"").stdout).expect("a text")
    };
    for (key, value) in [
        ("=odd", "the right one"),
        ("odd", "another one"),
        ("number", r#"{"id":1234567890123456789}"#),
        ("number", r#"{"id":1234567890123456780}"#),
        ("windows", "\u{feff}a\r\nb"),
        ("mixed", "a\r\nb\nc"),
    ] {
        etcdctl(&cluster, &["put", key, value]);
    }
    let dir = tempfile::tempdir().expect("a temporary folder");
    let browser = Browser::start(dir.path());
    let button = |text: &str| browser.click(&format!("//button[text()='{text}']"));
    let key = |key: &str| browser.click(&format!("//td/a[text()='{key}']"));
    let screen = |name: &str| browser.click(&format!("//nav/a[text()='{name}']"));
    let prefix = |text: &str| {
        browser.types("//input[@name='prefix']", text);
        button("Show");
    };
    browser.open(&format!("{}/console/#/keys/50%", cluster.endpoints[0]));
    browser.reads("No keys have this prefix.");

    prefix("=");
    browser.reads("1 key");
    key("=odd");
    browser.reads("the right one");
    screen("Keys");
    prefix(r"C:\keys");
    browser.reads(r"C:\keys has an invalid escape sequence");

    screen("Keys");
    key("number");
    browser.reads(r#""id": 1234567890123456780"#);
    button("Earlier versions");
    button("Diff");
    browser.reads(r#"-   "id": 1234567890123456789"#);

    let put = ["--endpoints", &cluster.endpoints[0], "put", "long"];
    let done = output(Command::new("etcdctl").args(put), "a line\n".repeat(20_000).as_bytes());
    assert!(done.status.success(), "{}", String::from_utf8_lossy(&done.stderr));
    screen("Keys");
    key("long");
    button("Show all 140,000 characters");

    screen("Keys");
    key("mixed");
    browser.reads("change it with etcdctl");
    screen("Keys");
    key("windows");
    button("Edit");
    browser.adds("//dialog//textarea", "\nc");
    button("Write");
    browser.reads("Written");
    assert_eq!(value("windows"), "\u{feff}a\r\nb\r\nc\n");

    // A role may have everything without being root, and a login may end while somebody types.
    for args in [
        &["user", "add", "root:r"][..],
        &["user", "grant-role", "root", "root"],
        &["user", "add", "ann:a"],
        &["role", "add", "all"],
        &["role", "grant-permission", "--prefix", "all", "readwrite", ""],
        &["user", "grant-role", "ann", "all"],
        &["auth", "enable"],
    ] {
        etcdctl(&cluster, args);
    }
    let log_in = |password: &str| {
        browser.types("//dialog//input[@name='name']", "ann");
        browser.types("//dialog//input[@name='password']", password);
        browser.click("//dialog//button[text()='Log in']");
    };
    screen("Keys");
    log_in("a");
    key(r"\x00 to \x00");
    key("odd");
    button("Edit");
    browser.types("//dialog//textarea", "typed for long");
    let done = output(
        Command::new("etcdctl").args(["--endpoints", &cluster.endpoints[0], "--user", "root:r"]).args([
            "user",
            "passwd",
            "ann",
            "--interactive=false",
        ]),
        b"b",
    );
    assert!(done.status.success(), "{}", String::from_utf8_lossy(&done.stderr));
    button("Write");
    log_in("b");
    browser.reads("typed for long");
    browser.reads("Written");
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
    browser.reads("Not available: ");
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
    let puts: Vec<_> = keys.map(|key| json!({"request_put": {"key": STANDARD.encode(key)}})).collect();
    let body = json!({"success": puts}).to_string();
    let client = GatewayClient::new(&cluster.endpoints[0]);
    wait_for("the keys", || (client.ask("POST /v3/kv/txn", "", &body, None).0 == "200").then_some(()));
    let dir = tempfile::tempdir().expect("a temporary folder");
    let browser = Browser::start(dir.path());
    browser.open(&format!("{}/console/#/keys", cluster.endpoints[0]));
    browser.reads("At least 110 keys");
    browser.click("//button[text()='Count']");
    browser.reads("111 keys");
    browser.click("//a[text()='Next keys']");
    browser.reads("k/99");
    browser.click("//nav/a[text()='Prefixes']");
    browser.shows("//tr[td='k/'][td='111']");
}
