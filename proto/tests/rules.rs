//! Checks that the rules cited in comments are in `docs/protocol.md`, that comments cite all of its rules, that the tests it names exist,
//! and that the source files exist that any page names.

#![allow(clippy::disallowed_methods, reason = "tests run on the machine")]

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

/// The page's path from the root of the repository.
const PAGE: &str = "docs/protocol.md";
/// The first letters of rules' names.
const LETTERS: &str = "RNOQMFSKGLCAVP";

/// The root of the repository, relative to the package, where cargo runs tests. It is not a path from compile time, because the test may
/// have been compiled in another checkout.
fn root() -> PathBuf {
    PathBuf::from("..")
}

fn page() -> String {
    fs::read_to_string(root().join(PAGE)).expect(PAGE)
}

/// All Rust and proto files, by their paths from the root.
fn sources() -> BTreeMap<PathBuf, String> {
    texts(root(), &[".rs", ".proto"])
}

/// All files below `folder` whose names end like this, by their paths from the root.
fn texts(folder: PathBuf, endings: &[&str]) -> BTreeMap<PathBuf, String> {
    let (mut texts, mut folders) = (BTreeMap::new(), vec![folder]);
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(&folder).expect("a folder of the repository") {
            let path = entry.expect("an entry").path();
            let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
            if path.is_dir() && name != "target" && !name.starts_with('.') {
                folders.push(path);
            } else if endings.iter().any(|ending| name.ends_with(ending)) {
                let text = fs::read_to_string(&path).expect("a text");
                texts.insert(path.strip_prefix(root()).expect("below it").to_owned(), text);
            }
        }
    }
    texts
}

/// The rules that `text` names: a letter and a number of one or two digits.
fn names(text: &str) -> impl Iterator<Item = &str> {
    let words = text.split(|c: char| !(c.is_ascii_alphanumeric() || c == '_'));
    words.filter(|word| {
        let number = word.strip_prefix(|c| LETTERS.contains(c)).unwrap_or_default();
        (1..=2).contains(&number.len()) && number.bytes().all(|digit| digit.is_ascii_digit())
    })
}

/// Whether a file has this test: as a function, or as a line `name: ...,` of a macro that makes the function.
fn has_test(text: &str, test: &str) -> bool {
    let is_line = |line: &str| line.trim_start().strip_prefix(test).is_some_and(|rest| rest.starts_with(": "));
    text.contains(&format!("fn {test}(")) || text.lines().any(is_line)
}

#[test]
fn the_page_has_the_rules_that_comments_cite_and_no_others() {
    let (page, sources) = (page(), sources());
    let entries = page.lines().filter_map(|line| line.strip_prefix("- **"));
    let rules: BTreeSet<&str> = entries.filter_map(|entry| entry.split(' ').next()).collect();
    let mut cited = BTreeSet::new();
    for (path, text) in &sources {
        for (line, text) in (1..).zip(text.lines()) {
            for name in text.split_once("//").into_iter().flat_map(|(_, comment)| names(comment)) {
                assert!(rules.contains(name), "{}:{line} cites {name}, which {PAGE} does not have", path.display());
                cited.insert(name);
            }
        }
    }
    let uncited: Vec<_> = rules.difference(&cited).collect();
    assert!(uncited.is_empty(), "no comment cites {uncited:?} of {PAGE}: does the code still follow them?");
}

#[test]
fn the_tests_that_the_page_names_are_where_it_says() {
    let (page, sources) = (page(), sources());
    let mut checked = 0;
    // An entry ends with "Tests: `name` and `name` in `file`; `name` in `file`."
    for tests in page.split("Tests: ").skip(1).filter_map(|rest| rest.split("\n\n").next()?.split("\n- ").next()) {
        let mut named = Vec::new();
        for quoted in tests.split('`').skip(1).step_by(2) {
            if !quoted.ends_with(".rs") {
                named.push(quoted);
                continue;
            }
            let file = sources.get(Path::new(quoted)).map_or("", String::as_str);
            for test in named.drain(..) {
                if !has_test(file, test) {
                    let found: Vec<_> =
                        sources.iter().filter(|(_, text)| has_test(text, test)).map(|(path, _)| path).collect();
                    panic!("{PAGE} names {test} in {quoted}; it is in {found:?}");
                }
                checked += 1;
            }
        }
        assert!(named.is_empty(), "{PAGE} names {named:?} and no file");
    }
    assert!(checked > 0, "{PAGE} names no tests in the expected form");
}

#[test]
fn the_source_files_that_pages_name_exist() {
    let (sources, mut checked) = (sources(), 0);
    for (page, text) in texts(root().join("docs"), &[".md"]) {
        for name in text.split('`').skip(1).step_by(2).filter(|name| name.ends_with(".rs") && !name.contains('{')) {
            // Some pages name files from the root of a crate, after they have named the crate.
            let is_from_root = name.split_once('/').is_some_and(|(folder, _)| root().join(folder).is_dir());
            if is_from_root {
                assert!(sources.contains_key(Path::new(name)), "{} names {name}, which does not exist", page.display());
                checked += 1;
            }
        }
    }
    assert!(checked > 0, "no page names a file in the expected form");
}
