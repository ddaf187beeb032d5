//! Keys in the console: names, folders, edits and diffs.

use std::path::Path;

use super::browser::Browser;
use super::{DRAFT, MOCK, etcdctl, grant_lease, noise, put_all, visit};
use crate::api::gateway::GatewayClient;
use crate::harness::{TestCluster, cases, wait_for};

fn value(cluster: &TestCluster, key: &str) -> String {
    etcdctl(cluster, &["get", key, "--print-value-only"]).strip_suffix('\n').unwrap_or_default().to_owned()
}

/// The names in the list of keys.
fn names(browser: &Browser) -> Vec<String> {
    let names = browser.run("return [...document.querySelectorAll('td a.key')].map((link) => link.innerText)");
    serde_json::from_value(names).expect("texts")
}

#[test]
fn keys_are_browsed_created_and_edited_without_losing_a_draft() {
    let cluster = TestCluster::dev(&[]);
    let browser = Browser::start(Path::new(&cluster.path("")));
    cases!(
        folders_are_browsed_page_by_page(&browser, &cluster),
        names_are_readable_and_distinct(&browser, &cluster),
        keys_are_created(&browser, &cluster),
        a_conflict_keeps_the_draft(&browser, &cluster),
        a_deleted_key_an_ended_lease_and_a_lost_response_are_told_apart(&browser, &cluster),
        broken_json_and_a_full_quota_keep_the_draft(&browser, &cluster),
    );
}

#[test]
fn what_users_store_and_type_stays_what_it_is() {
    let cluster = TestCluster::dev(&[]);
    let browser = Browser::start(Path::new(&cluster.path("")));
    cases!(
        odd_prefixes_are_found_or_explained(&browser, &cluster),
        values_are_exact(&browser, &cluster),
        every_change_is_marked_in_its_diff(&browser, &cluster),
        a_diff_is_scrolled_into_view_and_a_failure_is_shown(&browser, &cluster),
    );
}

fn folders_are_browsed_page_by_page(browser: &Browser, cluster: &TestCluster) {
    put_all(cluster, (100..350).map(|number| (format!("/app/jobs/{number}"), "")));
    put_all(cluster, ["/app/a", "/app/jobs0", "/app/users/ann/mail"].map(|key| (key, "v")));
    visit(browser, cluster, "keys");
    browser.click("//td/a[.='/app/']");
    browser.reads("users/");
    assert_eq!(names(browser), ["a", "jobs/", "jobs0", "users/"]);
    browser.reads("253 keys");
    browser.check_layout("keys");
    browser.click("//td/a[.='jobs/']");
    browser.click("//a[.='Next keys']");
    browser.shows("//tbody/tr[1][td='200']");
    browser.has_in_view("tbody tr");
    browser.click("//td/a[.='200']");
    browser.shows("//h1[.='/app/jobs/200']");
    browser.click("//span[@class='breadcrumbs']/a[.='/app/']");
    browser.reads("253 keys");
}

fn names_are_readable_and_distinct(browser: &Browser, cluster: &TestCluster) {
    // In key order, each with its text.
    let keys: [(&[u8], &str); 21] = [
        (br"\x20", r"\\x20"),
        (b"a  b", r"a\x20\x20b"),
        (b"a b", "a b"),
        (b"a b ", r"a b\x20"),
        ("a\u{a0}b".as_bytes(), r"a\xc2\xa0b"),
        ("cafe\u{301}".as_bytes(), r"cafe\xcc\x81"),
        ("café".as_bytes(), "café"),
        (b"path", "path"),
        ("path\u{200b}".as_bytes(), r"path\xe2\x80\x8b"),
        ("p\u{430}th".as_bytes(), r"p\xd0\xb0th"),
        ("p\u{585}th".as_bytes(), r"p\xd6\x85th"),
        ("και".as_bytes(), "και"),
        ("к\u{3b1}т".as_bytes(), r"\xd0\xba\xce\xb1\xd1\x82"),
        ("ключ".as_bytes(), "ключ"),
        ("м\u{2bc}ята".as_bytes(), "м\u{2bc}ята"),
        ("ресурс".as_bytes(), "ресурс"),
        ("שלום".as_bytes(), "שלום"),
        ("ต่างๆ".as_bytes(), "ต่างๆ"),
        ("サーバー".as_bytes(), "サーバー"),
        ("配置".as_bytes(), "配置"),
        (b"\xff", r"\xff"),
    ];
    put_all(cluster, keys.iter().enumerate().map(|(at, (key, _))| ([b"/t/", *key].concat(), format!("value {at}."))));
    visit(browser, cluster, "keys/%2Ft%2F");
    browser.reads("21 keys");
    assert_eq!(names(browser), keys.map(|(_, text)| text));
    browser.check_layout("names");
    for (at, (_, text)) in keys.iter().enumerate() {
        browser.click(&format!("//td/a[.='{text}']"));
        browser.reads(&format!("value {at}."));
        browser.run("history.back()");
    }
    visit(browser, cluster, "load?key=%2Ft%2F%5Cxe9%5Cx85%5Cx8d%5Cxe7%5Cxbd%5Cxae");
    browser.shows("//h1/span[.='/t/配置']");
}

fn keys_are_created(browser: &Browser, cluster: &TestCluster) {
    visit(browser, cluster, "keys/=missing");
    browser.button("Create it");
    browser.types(DRAFT, "new");
    browser.button("Create");
    browser.shows("//main//pre[.='new']");
    assert_eq!(value(cluster, "missing"), "new");

    browser.tab("Keys");
    browser.button("New key");
    browser.types("//dialog//input", "missing");
    browser.types(DRAFT, "new");
    browser.button("Create");
    browser.reads("This key already exists");
    browser.types(DRAFT, "other");
    browser.types("//dialog//input", "/new/名");
    browser.button("Create");
    browser.shows("//h1[.='/new/名']");
    assert_eq!([value(cluster, "missing"), value(cluster, "/new/名")], ["new", "other"]);
}

fn a_conflict_keeps_the_draft(browser: &Browser, cluster: &TestCluster) {
    put_all(cluster, [("shared", "base")]);
    visit(browser, cluster, "keys/=shared");
    browser.button("Edit");
    browser.types(DRAFT, "mine");
    for (theirs, click) in [("theirs", "//button[.='Write']"), ("again", "//button[starts-with(., 'Overwrite')]")] {
        put_all(cluster, [("shared", theirs)]);
        browser.click(click);
        browser.shows(&format!("//dialog//div[@class='added'][.='+ {theirs}']"));
        assert_eq!(value(cluster, "shared"), theirs);
    }
    browser.check_layout("conflict");
    browser.click("//button[starts-with(., 'Overwrite revision')]");
    browser.shows("//main//pre[.='mine']");
    assert_eq!(value(cluster, "shared"), "mine");
}

fn a_deleted_key_an_ended_lease_and_a_lost_response_are_told_apart(browser: &Browser, cluster: &TestCluster) {
    browser.button("Edit");
    etcdctl(cluster, &["del", "shared"]);
    browser.button("Write");
    browser.reads("The key has been deleted.");
    browser.button("Create it again");
    browser.shows("//body[not(dialog)]");
    assert_eq!(value(cluster, "shared"), "mine");

    let lease = grant_lease(cluster, 3_600);
    etcdctl(cluster, &["put", "shared", "leased", "--lease", &lease]);
    browser.reads("left of 60 min");
    browser.button("Edit");
    etcdctl(cluster, &["lease", "revoke", &lease]);
    browser.button("Write");
    browser.reads("The key's lease has ended");
    browser.button("Create it without a lease");
    browser.shows("//body[not(dialog)]//main[.//pre][not(contains(., 'Lease '))]");

    browser.button("Edit");
    browser.types(DRAFT, "once");
    browser.run(&format!("{MOCK} loseResponse('/v3/kv/txn');"));
    browser.button("Write");
    browser.reads("may or may not have been made");
    browser.button("Write");
    browser.shows("//body[not(dialog)]//main[.//pre='once']//div[span='version'][b='2']");
}

fn broken_json_and_a_full_quota_keep_the_draft(browser: &Browser, cluster: &TestCluster) {
    put_all(cluster, [("/shop/settings", r#"{"open":true,"currencies":["EUR","USD"]}"#)]);
    visit(browser, cluster, "keys/=%2Fshop%2Fsettings");
    browser.check_layout("value");
    browser.button("Edit");
    browser.types(DRAFT, "{broken");
    browser.button("Write");
    browser.reads("The old value is JSON, but the new one is not.");
    cluster.admin(&["quota", "set", "/shop/", "--bytes", "0"]);
    let client = GatewayClient::new(&cluster.endpoints[0]);
    let put = r#"{"key": "L3Nob3AvYQ=="}"#;
    wait_for("the quota", || client.ask("POST /v3/kv/put", "", put, None).1.contains("space exceeded").then_some(()));
    browser.button("Write anyway");
    browser.reads("The prefix /shop/ has reached its quota.");
    assert_eq!(browser.run("return document.querySelector('textarea').value"), "{broken");
}

fn odd_prefixes_are_found_or_explained(browser: &Browser, cluster: &TestCluster) {
    put_all(cluster, [("=odd", "the right one"), ("odd", "another one")]);
    let search = |text: &str| {
        browser.types("//input[@name='prefix']", text);
        browser.button("Show");
    };
    visit(browser, cluster, "keys/50%");
    browser.reads("No keys have this prefix.");
    search("=");
    browser.reads("1 key");
    browser.click("//td/a[.='=odd']");
    browser.reads("the right one");
    browser.tab("Keys");
    search(r"C:\keys");
    browser.reads(r"C:\keys has an invalid escape sequence");
    browser.shows("//main[.//input]//td/a[.='odd']");
}

fn values_are_exact(browser: &Browser, cluster: &TestCluster) {
    put_all(cluster, [("number", r#"{"id":1234567890123456789}"#)]);
    let long = "a line\n".repeat(20_000);
    let number = r#"{"id":1234567890123456780}"#;
    put_all(cluster, [("number", number), ("windows", "\u{feff}a\r\nb"), ("mixed", "a\r\nb\nc"), ("long", &long)]);
    visit(browser, cluster, "keys/=number");
    browser.reads(r#""id": 1234567890123456780"#);
    browser.button("Earlier versions");
    browser.button("Diff");
    browser.reads(r#"-   "id": 1234567890123456789"#);

    visit(browser, cluster, "keys/=long");
    browser.button("Show all 140,000 characters");
    wait_for("all of it", || (browser.run("return document.querySelector('pre').textContent") == *long).then_some(()));
    visit(browser, cluster, "keys/=mixed");
    browser.button("Edit");
    browser.adds(DRAFT, "d");
    browser.button("Write");
    browser.reads("Written");
    assert_eq!(value(cluster, "mixed"), "a\r\nb\ncd");
    visit(browser, cluster, "keys/=windows");
    browser.button("Edit");
    browser.adds(DRAFT, "\nc");
    browser.button("Write");
    browser.reads("Written");
    assert_eq!(value(cluster, "windows"), "\u{feff}a\r\nb\r\nc");
}

/// A Secret as Kubernetes stores it.
fn secret(data: &[u8]) -> Vec<u8> {
    let field = |number: u8, bytes: &[u8]| [&[(number << 3) | 2, bytes.len() as u8], bytes].concat();
    let object = [field(1, &field(1, b"db")), field(2, &[field(1, b"key"), field(2, data)].concat())].concat();
    [b"k8s\0".to_vec(), field(1, &[field(1, b"v1"), field(2, b"Secret")].concat()), field(2, &object)].concat()
}

fn every_change_is_marked_in_its_diff(browser: &Browser, cluster: &TestCluster) {
    let list = |changed: usize| {
        let numbers: Vec<usize> = (0..3_000).map(|at| if at == changed { 77_777 } else { at }).collect();
        format!("{numbers:?}").into_bytes()
    };
    let binary = |last: u8| [noise(1, 8_192), vec![last]].concat();
    let lines = |word: &str| (0..3_000).map(|at| format!("{word} {at}\n")).collect::<Vec<_>>().concat().into_bytes();
    // The key, its two values, and how an added line ends.
    let changes = [
        ("json", list(10), list(2_500), "77777,"),
        ("bytes", binary(b'a'), binary(b'z'), " z"),
        ("secret", secret(&[0xff, 1, 2]), secret(&[0xff, 1, 3]), ")"),
        ("indented", br#"{"a":1}"#.to_vec(), br#"{"a": 1}"#.to_vec(), r#"{"a":·1}"#),
        ("trailing", b"a\nb".to_vec(), b"a \nb".to_vec(), "a·"),
        ("rewritten", lines("old"), lines("new"), "new 0"),
    ];
    for (key, old, new, ending) in changes {
        put_all(cluster, [(key, old)]);
        put_all(cluster, [(key, new)]);
        visit(browser, cluster, &format!("keys/={key}"));
        browser.button("Earlier versions");
        browser.button("Diff");
        browser.shows("//pre[@class='diff'][div[@class='removed']]");
        let added = browser.run("return [...document.querySelectorAll('.added')].map((line) => line.textContent)");
        let added: Vec<String> = serde_json::from_value(added).expect("texts");
        assert!(added.iter().any(|line| line.ends_with(ending)), "{key}: {added:?}");
    }
    visit(browser, cluster, "keys/=secret");
    browser.reads("data:");
    browser.must_lack("spec");
}

fn a_diff_is_scrolled_into_view_and_a_failure_is_shown(browser: &Browser, cluster: &TestCluster) {
    for version in 0..22 {
        put_all(cluster, [("busy", format!("name: busy\nversion: {version}"))]);
    }
    visit(browser, cluster, "keys/=busy");
    browser.reads("version: 21");
    // Only reads of earlier revisions fail.
    browser.run(
        "const original = fetch;
         window.fetch = async (path, options) => (options.body?.includes('revision')
             ? Response.json({ code: 13, message: 'a planted failure' }, { status: 500 }) : original(path, options));
         window.repair = () => { window.fetch = original; };",
    );
    browser.button("Earlier versions");
    browser.reads("Not available: a planted failure");
    browser.run("repair()");
    browser.button("Diff");
    browser.has_in_view(".added");
    let revision =
        |row: usize| browser.run(&format!("return document.querySelector('tbody').rows[{row}].cells[0].innerText"));
    let [old, new] = [1, 0].map(|row| revision(row).as_str().expect("a revision").to_owned());
    browser.reads(&format!("Revision {old} to revision {new}"));
    browser.check_layout("diff");
}
