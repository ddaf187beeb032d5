//! What is typed or pasted is stored byte for byte, and no draft is lost without a question.

use std::path::Path;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;

use super::browser::{Browser, ESCAPE};
use super::{DRAFT, etcdctl, grant_lease, put_all, visit};
use crate::harness::{TestCluster, cases};

const LEASE: &str = "//dialog//input[@name='lease']";

/// The value and the lease of a key.
fn stored(cluster: &TestCluster, key: &str) -> (Vec<u8>, Option<String>) {
    let found: Value = serde_json::from_str(&etcdctl(cluster, &["get", key, "-w", "json"])).expect("JSON");
    let kv = &found["kvs"][0];
    let value = STANDARD.decode(kv["value"].as_str().expect("a value")).expect("base64");
    (value, kv["lease"].as_i64().map(|id| format!("{id:016x}")))
}

fn submit(browser: &Browser, verb: &str) {
    browser.button(verb);
    browser.shows("//body[not(dialog)]");
}

fn edit(browser: &Browser, cluster: &TestCluster, key: &str) {
    visit(browser, cluster, &format!("keys/={key}"));
    browser.button("Edit");
}

#[test]
fn drafts_keep_their_bytes_and_their_lease() {
    let cluster = TestCluster::dev(&[]);
    let browser = Browser::start(Path::new(&cluster.path("")));
    cases!(
        pasted_line_ends_are_stored(&browser, &cluster),
        any_bytes_can_be_typed_and_edited(&browser, &cluster),
        a_conflict_names_the_lease_and_does_not_adopt_it(&browser, &cluster),
        a_draft_is_discarded_only_after_a_question(&browser, &cluster),
    );
}

fn pasted_line_ends_are_stored(browser: &Browser, cluster: &TestCluster) {
    for (at, text) in ["a\r\nb\r\n", "a\nb\n", "C:\\x41\r\né\nc\r", r"\x41"].into_iter().enumerate() {
        visit(browser, cluster, "keys");
        browser.button("New key");
        browser.pastes("//dialog//input[@name='key']", &format!("pasted\r\n{at}"));
        browser.pastes(DRAFT, text);
        submit(browser, "Create");
        assert_eq!(stored(cluster, &format!("pasted\r\n{at}")).0, text.as_bytes());

        put_all(cluster, [("over", "one line")]);
        edit(browser, cluster, "over");
        browser.pastes(DRAFT, text);
        submit(browser, "Write");
        assert_eq!(stored(cluster, "over").0, text.as_bytes());
    }
    // The first paste changes the format, which must not change the meaning of the second.
    edit(browser, cluster, "over");
    browser.pastes(DRAFT, "a\r\nb\n");
    browser.pastes(DRAFT, r"C:\\dir\x41");
    submit(browser, "Write");
    assert_eq!(stored(cluster, "over").0, br"C:\\dir\x41");
    // Into a text with other line ends.
    put_all(cluster, [("over", "a\r\nb")]);
    edit(browser, cluster, "over");
    browser.run("document.querySelector('textarea').select = function () { this.setSelectionRange(2, 2); }");
    browser.pastes(DRAFT, "x\ny");
    browser.check_layout("draft");
    submit(browser, "Write");
    assert_eq!(stored(cluster, "over").0, b"a\r\nx\nyb");
    browser.shows("//main//pre[contains(., 'yb')]");
    browser.button("Edit");
    browser.click("//option[@value='lf']");
    submit(browser, "Write");
    assert_eq!(stored(cluster, "over").0, b"a\nx\nyb");
}

fn any_bytes_can_be_typed_and_edited(browser: &Browser, cluster: &TestCluster) {
    let lease = grant_lease(cluster, 3_600);
    visit(browser, cluster, "keys/=typed");
    browser.button("Create it");
    browser.click("//option[@value='escaped']");
    browser.types(DRAFT, r"\x00\xff\\ \q");
    browser.button("Create");
    browser.reads("has an invalid escape sequence");
    browser.types(DRAFT, r"\x00\xff\\");
    browser.types(LEASE, "soon");
    browser.button("Create");
    browser.reads("is not the id of a lease");
    browser.types(LEASE, &lease);
    submit(browser, "Create");
    assert_eq!(stored(cluster, "typed"), (b"\x00\xff\\".to_vec(), Some(lease)));

    let all: Vec<u8> = (0..=u8::MAX).collect();
    put_all(cluster, [("binary", &all)]);
    edit(browser, cluster, "binary");
    browser.click("//option[@value='lf']");
    browser.reads("These bytes are not text");
    browser.adds(DRAFT, r"\x80");
    submit(browser, "Write");
    assert_eq!(stored(cluster, "binary").0, [&all[..], &[0x80]].concat());
}

fn a_conflict_names_the_lease_and_does_not_adopt_it(browser: &Browser, cluster: &TestCluster) {
    let lease = grant_lease(cluster, 3_600);
    put_all(cluster, [("shared", "same")]);
    edit(browser, cluster, "shared");
    browser.types(DRAFT, "mine");
    etcdctl(cluster, &["del", "shared"]);
    etcdctl(cluster, &["put", "shared", "same", "--lease", &lease]);
    browser.button("Write");
    browser.reads(&format!("The lease has changed from none to {lease}."));
    browser.reads("The key was deleted, and created again");
    browser.reads("Overwriting leaves the key without a lease");
    browser.check_layout("conflict-lease");
    browser.click("//button[starts-with(., 'Overwrite revision')]");
    browser.shows("//body[not(dialog)]");
    assert_eq!(stored(cluster, "shared"), (b"mine".to_vec(), None));
}

fn a_draft_is_discarded_only_after_a_question(browser: &Browser, cluster: &TestCluster) {
    // The driver answers the browser's own question, so the page is asked whether it wants one.
    let asks_before_reload = || browser.run("return !dispatchEvent(new Event('beforeunload', { cancelable: true }))");
    edit(browser, cluster, "shared");
    assert_eq!(asks_before_reload(), false);
    browser.presses(ESCAPE);
    browser.shows("//body[not(dialog)]");

    browser.button("Edit");
    browser.types(DRAFT, "typed for long");
    assert_eq!(asks_before_reload(), true);
    for _ in 0..3 {
        browser.presses(ESCAPE);
        browser.shows("//dialog[@open][contains(., 'Discard your draft?')]");
    }
    browser.check_layout("discard");
    browser.button("Keep editing");
    assert_eq!(browser.run("return document.querySelector('textarea').value"), "typed for long");
    browser.button("Cancel");
    submit(browser, "Discard");
    assert_eq!(asks_before_reload(), false);
    assert_eq!(stored(cluster, "shared").0, b"mine");
}
