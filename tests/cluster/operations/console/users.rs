//! Several users on one cluster: each has its own figures, leases and rights.

use std::path::Path;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

use super::browser::Browser;
use super::{DRAFT, etcdctl, grant_lease, visit};
use crate::api::gateway::GatewayClient;
use crate::harness::{TestCluster, cases};

const USERS: [&str; 3] = ["ann", "bob", "eve"];

fn as_root(cluster: &TestCluster, args: &[&str]) -> String {
    etcdctl(cluster, &[&["--user", "root:secret"], args].concat())
}

fn log_in(browser: &Browser, cluster: &TestCluster, name: &str, address: &str) {
    browser.run("sessionStorage.clear()");
    visit(browser, cluster, address);
    browser.log_in(name, "secret");
}

#[test]
fn each_user_has_its_own_figures_leases_and_rights() {
    let cluster = TestCluster::dev(&["--bcrypt-cost", "4"]);
    let lease = grant_lease(&cluster, 3_600);
    for key in ["/svc/web", "/private/key"] {
        etcdctl(&cluster, &["put", key, "old", "--lease", &lease]);
    }
    for role in ["svc", "braid-admin", "braid-monitor"] {
        etcdctl(&cluster, &["role", "add", role]);
    }
    etcdctl(&cluster, &["role", "grant-permission", "--prefix", "svc", "readwrite", "/svc/"]);
    for (user, role) in [("root", "root"), ("ops", "braid-admin"), ("mon", "braid-monitor")]
        .into_iter()
        .chain(USERS.map(|user| (user, "svc")))
    {
        etcdctl(&cluster, &["user", "add", &format!("{user}:secret")]);
        etcdctl(&cluster, &["user", "grant-role", user, role]);
    }
    etcdctl(&cluster, &["auth", "enable"]);
    let browser = Browser::start(Path::new(&cluster.path("")));
    visit(&browser, &cluster, "");
    cases!(
        a_clients_page_has_only_its_own_figures(&browser, &cluster),
        an_administrator_sees_no_keys_and_is_told_why(&browser, &cluster),
        a_monitor_sees_health_and_load_with_names(&browser, &cluster),
        an_edit_keeps_a_lease_that_others_share(&browser, &cluster, &lease),
        a_change_of_rights_shows_at_once(&browser, &cluster),
    );
}

fn a_clients_page_has_only_its_own_figures(browser: &Browser, cluster: &TestCluster) {
    let client = GatewayClient::new(&cluster.endpoints[0]);
    let post = |path: &str, headers: &str, body: Value| {
        let (status, text) = client.ask(&format!("POST /v3/{path}"), headers, &body.to_string(), None);
        assert_eq!(status, "200", "{text}");
        serde_json::from_str::<Value>(&text).expect("JSON")
    };
    let [prefix, end, key] = ["/svc/", "/svc0", "/svc/web"].map(|key| STANDARD.encode(key));
    for user in USERS {
        let login = post("auth/authenticate", "", json!({"name": user, "password": "secret"}));
        let token = format!("Authorization: {}\r\n", login["token"].as_str().expect("a token"));
        for _ in 0..10 {
            post("kv/range", &token, json!({"key": prefix, "range_end": end}));
            if user == "bob" {
                let compare = json!({"key": key, "target": "VERSION", "version": 77});
                post("kv/txn", &token, json!({"compare": [compare], "success": [{"request_put": {"key": key}}]}));
            }
        }
    }
    log_in(browser, cluster, "root", "load?seconds=300&prefix=%2Fsvc%2F");
    for user in USERS {
        let conflicts = if user == "bob" { "td[4]!=''" } else { "td[4]=''" };
        browser.click(&format!("//section[h2='Clients']//tr[{conflicts}]//a[starts-with(., '{user} at ')]"));
        browser.shows(&format!("//h1[contains(., '{user} at ')]"));
        browser.check_layout(&format!("load-{user}"));
        // All its requests are for this prefix.
        let own_rate = "td[3]=//div[span='requests per second']/b";
        browser.click(&format!("//section[h2='Prefixes']//tr[{conflicts}][{own_rate}]//a[.='/svc/']"));
    }
    browser.check_layout("load-prefix");
}

fn an_administrator_sees_no_keys_and_is_told_why(browser: &Browser, cluster: &TestCluster) {
    log_in(browser, cluster, "ops", "load?seconds=300");
    browser.click("//section[h2='Clients']//td/a");
    browser.shows("//main[.//h1[starts-with(., 'Client')]]//section[h2='Prefixes']//td[.='(hidden)']");
    browser.must_lack("/svc/");
    browser.tab("Leases");
    browser.reads("Only a user who may read the keys of all leases can list them.");
    browser.must_lack("for administrators");
}

fn a_monitor_sees_health_and_load_with_names(browser: &Browser, cluster: &TestCluster) {
    log_in(browser, cluster, "mon", "load?seconds=300");
    browser.click("//section[h2='Clients']//a[starts-with(., 'bob at ')]");
    browser.shows("//main[.//h1[starts-with(., 'Client')]]//section[h2='Prefixes']//a[.='/svc/']");
    browser.must_lack("for administrators");
    browser.tab("Health");
    browser.shows("//section[h2='Placement members']");
    browser.must_lack("for administrators");
}

fn an_edit_keeps_a_lease_that_others_share(browser: &Browser, cluster: &TestCluster, lease: &str) {
    log_in(browser, cluster, "ann", "keys/=%2Fsvc%2Fweb");
    browser.button("Edit");
    browser.types(DRAFT, "new");
    browser.button("Write");
    browser.shows("//body[not(dialog)]//main//pre[.='new']");
    assert!(as_root(cluster, &["lease", "timetolive", lease, "--keys"]).contains("/svc/web"));
}

fn a_change_of_rights_shows_at_once(browser: &Browser, cluster: &TestCluster) {
    as_root(cluster, &["user", "revoke-role", "ann", "svc"]);
    browser.reads("You may not read all of these keys.");
    let granted = std::time::Instant::now();
    as_root(cluster, &["user", "grant-role", "ann", "svc"]);
    browser.shows("//main//pre[.='new']");
    assert!(granted.elapsed().as_secs() < 30, "the console has waited out its pause after a rejection");

    browser.button("Edit");
    browser.types(DRAFT, "still here");
    as_root(cluster, &["auth", "disable"]);
    browser.shows("//span[@id='who'][not(button)]");
    browser.button("Write");
    browser.shows("//body[not(dialog)]//main//pre[.='still here']");
    browser.tab("Keys");
    browser.shows("//td/a[.='/private/']");
}
