//! The table of `docs/deploy/monitoring`, what is made from it, its tests and its runbook belong together.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;

use crate::harness::clients::output;
use crate::operations::alerts::recording::{RULES, judge};

/// What promtool is to find true of the rules.
const TESTS: &str = "tests/alerts/braid-rules.yaml";

/// The files of a directory by name.
fn files(dir: &Path) -> BTreeMap<String, String> {
    let entries = std::fs::read_dir(dir).expect("the folder is there").map(|entry| entry.expect("it can be read"));
    let read = |path| std::fs::read_to_string(path).expect("it is text");
    entries.map(|entry| (entry.file_name().display().to_string(), read(entry.path()))).collect()
}

#[test]
fn rules_and_dashboards_are_what_their_table_says() {
    let made = tempfile::tempdir().expect("a temporary folder");
    let ended = output(Command::new("docs/deploy/monitoring/make.sh").arg(made.path()), b"");
    assert!(ended.status.success(), "{}", String::from_utf8_lossy(&ended.stderr));
    let kept = Path::new(RULES).parent().expect("the rules lie in a folder");
    assert!(
        files(made.path()) == files(kept),
        "run docs/deploy/monitoring/make.sh: it writes other files than there are"
    );
}

#[test]
fn every_rule_has_a_runbook_and_fires_when_it_should() {
    let read = |file: &str| std::fs::read_to_string(file).expect("the file is there");
    let (rules, tested, runbook) = (read(RULES), read(TESTS), read("docs/operations/alerts.md"));
    let alerts: Vec<&str> = rules.lines().filter_map(|line| line.trim().strip_prefix("- alert: ")).collect();
    assert!(!alerts.is_empty(), "{RULES} has no rules");
    for alert in alerts {
        let anchor = format!("<a id=\"{}\"></a>{alert}", alert.to_lowercase());
        assert!(runbook.contains(&anchor), "docs/operations/alerts.md lacks {anchor}");
        assert!(tested.contains(&format!("alertname=\"{alert}\"")), "{TESTS} has nothing about {alert}");
    }
    judge(Path::new(TESTS), "what each rule fires at");
}
