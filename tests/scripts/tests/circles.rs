//! Few modules of a crate depend on each other in a circle, so that each can be read and changed without most of the others.
//!
//! A module is a file beside `lib.rs` or `main.rs`, with the directory of its name. It depends on those that its paths from the crate's
//! root name, directly or through a `use` in the root. Comments and tests do not count, including the crates in `tests/`.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

const CIRCLE_MAX: usize = 3;
/// The crates that still have larger circles, each with its own limit. These limits only fall.
const LARGER_CIRCLES: [(&str, usize); 6] =
    [("loadtest", 5), ("placement/planner", 5), ("proxy", 5), ("store", 5), ("store/host", 5), ("store/rows", 5)];

/// The modules that each module uses.
type Graph = BTreeMap<String, BTreeSet<String>>;

#[test]
fn circles_of_modules_are_small() {
    let workspace = Path::new(&std::env::var("CARGO_MANIFEST_DIR").expect("cargo sets it")).join("../..");
    let manifest = fs::read_to_string(workspace.join("Cargo.toml")).unwrap();
    let members = manifest.split_once("members = [").unwrap().1.split_once(']').unwrap().0;
    let (mut large, mut edges) = (Vec::new(), 0);
    for member in members.split('"').skip(1).step_by(2).filter(|member| !member.starts_with("tests/")) {
        let package = if member == "src" { "." } else { member };
        let graph = graph(&sources(&workspace.join(package).join("src"), Path::new("")));
        edges += graph.values().map(BTreeSet::len).sum::<usize>();
        let limit = LARGER_CIRCLES.iter().find(|(name, _)| *name == member).map_or(CIRCLE_MAX, |(_, limit)| *limit);
        for circle in circles(&graph).into_iter().filter(|circle| circle.len() > limit) {
            let uses = circle.iter().map(|module| format!("\n  {module} uses {:?}", &graph[module] & &circle));
            large.push(format!("{} modules of {member}:{}", circle.len(), uses.collect::<String>()));
        }
    }
    assert!(edges > 500, "only {edges} dependencies were found");
    assert!(large.is_empty(), "move what these share below its users:\n{}", large.join("\n"));
}

#[test]
fn no_dependency_points_upwards_between_top_level_directories() {
    const FROM_BOTTOM: [&str; 6] = ["proto", "store", "placement", "proxy", "src", "loadtest"];
    let workspace = Path::new(&std::env::var("CARGO_MANIFEST_DIR").expect("cargo sets it")).join("../..");
    let manifest = fs::read_to_string(workspace.join("Cargo.toml")).unwrap();
    // The crates outside `tests/`, from lines such as `braid-host = { path = "store/host" }`.
    let crates = manifest.lines().filter_map(|line| {
        let (name, rest) = line.split_once(" = { path = \"")?;
        let path = rest.split('"').next()?;
        Some((name, path, FROM_BOTTOM.iter().position(|top| path.split('/').next() == Some(top))?))
    });
    let crates: Vec<(&str, &str, usize)> = crates.collect();
    assert!(crates.len() > 20, "only {crates:?} were found");
    for (_, path, level) in &crates {
        let own = fs::read_to_string(workspace.join(path).join("Cargo.toml")).unwrap();
        // Tests may use the checkers in `loadtest/judges`.
        let sections = own.split("\n[").filter(|section| !section.starts_with("dev-dependencies]"));
        let lines: Vec<&str> = sections.flat_map(str::lines).collect();
        for (name, above, _) in crates.iter().filter(|(_, _, other)| other > level) {
            let is_used = lines.iter().any(|line| line.split(['.', ' ']).next() == Some(name));
            assert!(!is_used, "{path} depends on {above}: move what they share into a lower directory");
        }
    }
}

#[test]
fn circles_are_found_through_groups_folders_and_exports() {
    let files = [
        ("lib.rs", "mod a;\nmod b;\nmod c;\nmod d;\npub use c::{One, Other};"),
        ("a.rs", "use super::{b::{d, e}, Unknown};"),
        ("b.rs", "// crate::d\n#[cfg(test)]\nmod tests {\nuse crate::d;\n}"),
        ("b/inner.rs", "use super::d;\nfn f() { super::super::Other::new() }"),
        ("c.rs", "use crate::a::Thing;"),
        ("d.rs", "use crate::a;"),
    ];
    let graph = graph(&files.map(|(path, text)| (path.into(), text.to_owned())));
    let circles: Vec<String> = circles(&graph).into_iter().map(String::from_iter).collect();
    assert_eq!(circles, ["abc"]);
}

/// The files below `dir` in `src`, with their paths from there, apart from tests and nested crates.
fn sources(src: &Path, dir: &Path) -> Vec<(PathBuf, String)> {
    let mut found = Vec::new();
    for entry in fs::read_dir(src.join(dir)).unwrap() {
        let path = dir.join(entry.unwrap().file_name());
        if path.file_stem().is_some_and(|stem| stem == "tests") || src.join(&path).join("Cargo.toml").exists() {
            continue;
        }
        if src.join(&path).is_dir() {
            found.extend(sources(src, &path));
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            found.push((path.clone(), fs::read_to_string(src.join(path)).unwrap()));
        }
    }
    found
}

fn graph(files: &[(PathBuf, String)]) -> Graph {
    let module = |path: &Path| path.with_extension("").iter().next().unwrap().to_string_lossy().into_owned();
    let (roots, files): (Vec<_>, Vec<_>) =
        files.iter().partition(|(path, _)| ["lib", "main"].contains(&&*module(path)));
    let mut graph: Graph = files.iter().map(|(path, _)| (module(path), BTreeSet::new())).collect();
    // The module behind each name in the root.
    let mut homes: BTreeMap<&str, &str> = BTreeMap::new();
    for (_, text) in roots {
        for statement in tokens(text).split(|token| *token == ";") {
            let mut words = statement.iter().skip_while(|token| **token != "use").skip(1);
            let home = words.find(|token| !["crate", "self", ":"].contains(token));
            if let Some(home) = home.filter(|home| graph.contains_key(**home)) {
                homes.extend(words.map(|name| (*name, *home)));
            }
        }
    }
    for (path, text) in files {
        let used = names_in_root(&tokens(text), path.iter().count())
            .into_iter()
            .filter_map(|name| if graph.contains_key(name) { Some(name) } else { homes.get(name).copied() });
        let used: Vec<String> = used.map(str::to_owned).collect();
        graph.entry(module(path)).or_default().extend(used);
    }
    graph
}

/// Words and single signs, without comments and tests.
fn tokens(text: &str) -> Vec<&str> {
    let is_letter = |sign: char| sign.is_alphanumeric() || sign == '_';
    let mut tokens = Vec::new();
    for line in text.split("#[cfg(test)]\nmod tests {").next().unwrap().lines() {
        let mut rest = line.trim_start();
        while let Some(first) = rest.chars().next().filter(|_| !rest.starts_with("//")) {
            let length = rest.find(|sign| !is_letter(sign)).unwrap_or(rest.len()).max(first.len_utf8());
            tokens.push(&rest[..length]);
            rest = rest[length..].trim_start();
        }
    }
    tokens
}

/// The first names of the paths that begin in the crate's root, in a file that is `depth` modules below it.
fn names_in_root<'a>(tokens: &[&'a str], depth: usize) -> Vec<&'a str> {
    let (by_crate, by_super) = (vec!["crate", ":", ":"], ["super", ":", ":"].repeat(depth));
    let starts =
        (0..tokens.len()).flat_map(|at| [&by_crate, &by_super].map(|root| tokens[at..].strip_prefix(&root[..])));
    let mut names = Vec::new();
    for path in starts.flatten() {
        let (mut open, mut begins) = (0, true);
        for &token in path {
            if begins && token != "{" {
                names.push(token);
            }
            open += i32::from(token == "{") - i32::from(token == "}");
            if open <= 0 {
                break;
            }
            begins = open == 1 && ["{", ","].contains(&token);
        }
    }
    names
}

/// The largest sets of several modules that all reach each other.
fn circles(graph: &Graph) -> BTreeSet<BTreeSet<String>> {
    let reached = |from: &String| {
        let (mut seen, mut next) = (BTreeSet::new(), vec![from]);
        while let Some(module) = next.pop() {
            next.extend(graph[module].iter().filter(|used| seen.insert((*used).clone())));
        }
        seen
    };
    let reached: Graph = graph.keys().map(|module| (module.clone(), reached(module))).collect();
    let circle = |module: &String| -> BTreeSet<String> {
        reached[module].iter().filter(|other| reached[*other].contains(module)).cloned().collect()
    };
    graph.keys().map(circle).filter(|circle| circle.len() > 1).collect()
}
