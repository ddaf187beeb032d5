//! The table of claims in `docs/testing.md` names the tests that `make test` runs, and every test that it or `.config/nextest.toml` names
//! exists.
//!
//! The table's second column has the process tests, which must be exactly those that the default filter allows. `PREFIX*` there stands
//! for `test(/^PREFIX/)`. Its third column has tests of the simulation, which the filter must not exclude.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

const PAGE: &str = include_str!("../../../docs/testing.md");
const CONFIG: &str = include_str!("../../../.config/nextest.toml");

#[test]
fn the_filter_allows_exactly_the_process_tests_of_the_table() {
    let (claimed, allowed) = (column(2), filter_list("not binary(=cluster) | ("));
    let differences: Vec<_> = claimed.symmetric_difference(&allowed).collect();
    assert!(differences.is_empty(), "only one of docs/testing.md and .config/nextest.toml has {differences:#?}");
    for test in claimed {
        assert!(exists("tests/cluster", &test), "tests/cluster has no {test}");
    }
}

#[test]
fn the_simulation_has_the_tests_of_the_table_and_the_filter_excludes_none() {
    let excluded = filter_list("& not (");
    for test in column(3) {
        assert!(exists("tests/simulation/tests", &test), "tests/simulation/tests has no {test}");
        assert!(!excluded.contains(&test), "docs/testing.md says that `make test` runs {test}");
    }
}

#[test]
fn every_test_that_the_configuration_names_exists() {
    let sources: String = sources_below(&root()).concat();
    for test in CONFIG.split("test(=").skip(1).filter_map(|rest| Some(rest.split_once(')')?.0)) {
        let function = test.rsplit("::").next().unwrap_or_default();
        assert!(defines(&sources, function), ".config/nextest.toml names {test}, which does not exist");
    }
}

#[test]
fn a_missing_function_or_module_is_noticed() {
    assert!(exists("tests/scripts/tests", "claims::a_missing_function_or_module_is_noticed"));
    assert!(exists("tests/scripts/tests", "claims::a_missing_*"));
    for test in
        ["claims::a_missing_function", "manual::a_missing_function_or_module_is_noticed", "gone::*", "claims::gone_*"]
    {
        assert!(!exists("tests/scripts/tests", test), "{test}");
    }
}

fn root() -> PathBuf {
    Path::new("../..").canonicalize().expect("the repository")
}

/// The tests in a column of the table, counted from 1.
fn column(number: usize) -> BTreeSet<String> {
    let (_, section) = PAGE.split_once("\n## Claims and their tests\n").expect("the page has the section");
    let rows = section.split("\n## ").next().unwrap_or_default().lines().filter(|line| line.starts_with('|'));
    let quoted = rows.filter_map(|row| row.split('|').nth(number)).flat_map(|cell| cell.split('`').skip(1).step_by(2));
    let tests: BTreeSet<String> = quoted.map(str::to_owned).collect();
    assert!(!tests.is_empty(), "column {number} was not recognised");
    tests
}

/// The terms of the default filter's list that begins with the line `opening`, spelled as in the table.
fn filter_list(opening: &str) -> BTreeSet<String> {
    let (_, list) = CONFIG.split_once(&format!("{opening}\n")).expect("the filter has the list");
    let terms = list.lines().take_while(|line| line.starts_with(' ')).map(|line| line.trim_start_matches([' ', '|']));
    let name = |term: &str| {
        let prefix = term.strip_prefix("test(/^").and_then(|rest| rest.strip_suffix("/)"));
        let test = term.strip_prefix("test(=").and_then(|rest| rest.strip_suffix(')'));
        prefix.map_or_else(|| test.unwrap_or(term).to_owned(), |prefix| format!("{prefix}*"))
    };
    terms.map(name).collect()
}

/// Whether the test program in `dir` has `module::function`. A `*` at the end stands for any rest of the name.
fn exists(dir: &str, test: &str) -> bool {
    let Some((module, function)) = test.rsplit_once("::") else { return false };
    let file = root().join(dir).join(module.replace("::", "/")).with_extension("rs");
    fs::read_to_string(file).is_ok_and(|text| defines(&text, function))
}

/// Whether `text` has this function, or a line `function: ...` of a macro that makes it.
fn defines(text: &str, function: &str) -> bool {
    match function.strip_suffix('*') {
        Some(prefix) => text.contains(&format!("fn {prefix}")) || text.contains(&format!("\n    {prefix}")),
        None => text.contains(&format!("fn {function}(")) || text.contains(&format!("\n    {function}: ")),
    }
}

/// The texts of all Rust files below `dir`.
fn sources_below(dir: &Path) -> Vec<String> {
    let mut sources = Vec::new();
    for entry in fs::read_dir(dir).expect("a directory of the repository") {
        let entry = entry.expect("an entry");
        let name = entry.file_name().to_string_lossy().into_owned();
        let is_foreign = name.starts_with('.') || name == "target" || name == "node_modules";
        if entry.file_type().expect("its type").is_dir() && !is_foreign {
            sources.extend(sources_below(&entry.path()));
        } else if name.ends_with(".rs") {
            sources.push(fs::read_to_string(entry.path()).expect("a text"));
        }
    }
    sources
}
