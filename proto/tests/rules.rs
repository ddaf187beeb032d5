//! Holds the pages against the source: the rules and tests of `docs/protocol.md`, the source files that any page names, and the manual's
//! lists of metrics, files and error messages. Also keeps retired names out of the source.

#![allow(clippy::disallowed_methods, reason = "tests run on the machine")]

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

#[path = "rules/errors.rs"]
mod errors;

/// The page's path from the root of the repository.
const PAGE: &str = "docs/protocol.md";
/// The names and help texts of all metrics.
const METRICS: &str = "src/metrics/descriptions.txt";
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

/// The program's code, without tests and comments. String literals that continue on the next line are joined.
fn product() -> String {
    product_in(|_| true)
}

/// The part of [`product`] from the files whose paths `is_wanted` accepts.
fn product_in(is_wanted: impl Fn(&Path) -> bool) -> String {
    let mut code = String::new();
    for (path, text) in texts(root(), &[".rs"]).into_iter().filter(|(path, _)| is_wanted(path)) {
        if path.iter().any(|part| part == "loadtest" || part == "tests" || part == "tests.rs") {
            continue;
        }
        let before_tests = text.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
        for line in before_tests.lines().map(str::trim_start).filter(|line| !line.starts_with("//")) {
            match line.strip_suffix('\\') {
                Some(continued) => code.push_str(continued),
                None => code.extend([line, "\n"]),
            }
        }
    }
    code
}

/// A page of the operator's manual.
fn manual(name: &str) -> String {
    fs::read_to_string(root().join(format!("docs/operations/{name}.md"))).expect(name)
}

/// What is in backticks in the first column of the tables in which that column is called `heading`.
fn listed<'a>(page: &'a str, heading: &str) -> Vec<&'a str> {
    let start = format!("| {heading} |");
    let rows = page.split("\n\n").filter(|table| table.starts_with(&start)).flat_map(|table| table.lines().skip(2));
    let cells = rows.filter_map(|row| row.split('|').nth(1));
    let listed: Vec<&str> = cells.flat_map(|cell| cell.split('`').skip(1).step_by(2)).collect();
    assert!(!listed.is_empty(), "no table begins with {start}");
    listed
}

/// All files below `dir` whose names end like this, by their paths from the root.
fn texts(dir: PathBuf, endings: &[&str]) -> BTreeMap<PathBuf, String> {
    let (mut texts, mut folders) = (BTreeMap::new(), vec![dir]);
    while let Some(dir) = folders.pop() {
        for entry in fs::read_dir(&dir).expect("a folder of the repository") {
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
            let is_from_root = name.split_once('/').is_some_and(|(dir, _)| root().join(dir).is_dir());
            if is_from_root {
                assert!(sources.contains_key(Path::new(name)), "{} names {name}, which does not exist", page.display());
                checked += 1;
            }
        }
    }
    assert!(checked > 0, "no page names a file in the expected form");
}

#[test]
fn the_program_describes_the_metrics_that_it_records_and_no_others() {
    // `backup follow`, `restore --follow` and `migrate follow` put these names together; tests/cluster reads them from the running commands.
    let composed = [
        "braid_backup_behind_seconds",
        "braid_backup_revision",
        "braid_migrate_behind_seconds",
        "braid_migrate_revision",
        "braid_standby_behind_seconds",
        "braid_standby_revision",
    ];
    let is_metric = |name: &&str| {
        ["braid_", "etcd_", "grpc_server_"].iter().any(|prefix| name.starts_with(prefix))
            && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
            && !name.ends_with('_')
            && *name != "etcd_descriptors"
    };
    let (code, descriptions) = (product(), fs::read_to_string(root().join(METRICS)).expect(METRICS));
    let known: BTreeSet<&str> = code.split('"').filter(is_metric).chain(composed).collect();
    let entries = descriptions.lines().filter(|line| line.starts_with(char::is_alphabetic));
    let names: BTreeSet<&str> = entries.filter_map(|entry| entry.split(['{', ':']).next()).collect();
    let differing: Vec<_> = known.symmetric_difference(&names).collect();
    assert!(differing.is_empty(), "only one of the code and {METRICS} has {differing:?}");
}

/// `tests/cluster/recovery/partial_data_dir.rs` also compares the page with the directory of a server.
#[test]
fn the_manual_lists_the_files_of_the_program_and_no_others() {
    let (code, page) = (product(), manual("files"));
    let paths = listed(&page, "Path in `--data-dir`");
    let names: BTreeSet<&str> = paths.iter().flat_map(|path| path.split_terminator('/')).collect();
    for name in &names {
        assert!(code.contains(&format!("\"{name}\"")), "docs/operations/files.md lists {name}, which no code names");
    }
    for (declaration, value) in code.lines().filter_map(|line| line.split_once(": &str = \"")) {
        let (constant, name) = (declaration.rsplit(' ').next().unwrap_or_default(), value.trim_end_matches(['"', ';']));
        let is_file =
            constant.rsplit('_').next() == Some("FILE") && !matches!(constant, "TEMPORARY_FILE" | "CONFIG_FILE");
        assert!(!is_file || names.contains(name), "docs/operations/files.md lacks {name}");
    }
}

/// The identifiers in Rust code, outside line comments and strings.
fn identifiers(mut code: &str) -> Vec<&str> {
    let mut found = Vec::new();
    while let Some(first) = code.chars().next() {
        let (word, rest) = code.split_at(code.find(|c: char| !c.is_alphanumeric() && c != '_').unwrap_or(code.len()));
        let after_hashes = rest.trim_start_matches('#');
        code = if let ("r" | "br", Some(raw)) = (word, after_hashes.strip_prefix('"')) {
            let end = format!("\"{}", &rest[..rest.len() - after_hashes.len()]);
            raw.split_once(&end).map_or("", |(_, rest)| rest)
        } else if !word.is_empty() {
            found.push(word);
            rest
        } else if code.starts_with("//") {
            code.split_once('\n').map_or("", |(_, rest)| rest)
        } else if let Some(rest) = code.strip_prefix("'\"'").or(code.strip_prefix("'\\\"'")) {
            rest
        } else if let Some(string) = code.strip_prefix('"') {
            let mut chars = string.chars();
            while let Some(next) = chars.next().filter(|next| *next != '"') {
                if next == '\\' {
                    chars.next();
                }
            }
            chars.as_str()
        } else {
            &code[first.len_utf8()..]
        };
    }
    found
}

/// What to write instead of a name that a newcomer cannot guess, or that has had several meanings.
fn better_name(identifier: &str) -> Option<&'static str> {
    Some(match identifier {
        "stands" => "what is true, such as `is_held`",
        "hinders" => "`conflicts_with`",
        "asks_callers" => "`require_client_cert`",
        "Chase" => "`LeaderQuery`",
        "Look" => "what it holds, such as `ReadView` or `Sample`",
        "Door" => "what it is, such as `Connection`, `OriginPolicy` or `Inbox`",
        "Errands" => "`RegionHooks`",
        "Sieve" => "`TopK`",
        _ if identifier.contains("PATIENCE") => "what it limits, such as `READ_TIMEOUT`",
        _ => return None,
    })
}

#[test]
fn the_source_has_no_retired_names() {
    let sample = "a('\"', \"b\\\"c\", r#\"d\"e\\\"#) // f\ng";
    assert_eq!(identifiers(sample), ["a", "g"]);
    let mut refused = BTreeSet::new();
    for (path, text) in texts(root(), &[".rs"]) {
        for name in identifiers(&text) {
            refused.extend(better_name(name).map(|better| format!("{}: for `{name}`, write {better}", path.display())));
        }
    }
    assert!(refused.is_empty(), "{refused:#?}");
}
