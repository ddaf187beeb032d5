//! Every relative link of the repository's Markdown files leads to a file and an anchor that exist, and `docs/SUMMARY.md`, the navigation
//! of the manual, lists every page once.
//!
//! Links are inline, as in `[text](path#anchor)`. Anchors follow the rules that GitHub and mdBook share. Other sites are not contacted.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

/// The text of Markdown files, by their canonical paths.
type Pages = BTreeMap<PathBuf, String>;

#[test]
fn every_link_leads_to_a_file_and_an_anchor() {
    let pages = pages_below(&root());
    assert!(pages.values().flat_map(|text| links(text)).count() > 100, "the links were not recognised");
    let mut broken = Vec::new();
    for (page, text) in &pages {
        for link in links(text) {
            broken.extend(fault(page, &link, &pages).map(|fault| format!("{}: {link}: {fault}", page.display())));
        }
    }
    assert!(broken.is_empty(), "broken links:\n{}", broken.join("\n"));
}

#[test]
fn the_navigation_lists_every_page_once() {
    let docs = root().join("docs");
    let mut pages = pages_below(&docs);
    let summary = pages.remove(&docs.join("SUMMARY.md")).expect("docs/SUMMARY.md");
    for link in links(&summary) {
        assert!(pages.remove(&docs.join(&link)).is_some(), "docs/SUMMARY.md lists {link} twice, or it is not a page");
    }
    assert!(pages.is_empty(), "docs/SUMMARY.md lacks {:#?}", pages.keys());
}

#[test]
fn a_missing_file_or_anchor_is_a_fault() {
    let (pages, page) = (pages_below(&root().join("docs")), root().join("docs/contributing.md"));
    for link in ["testing.md", "#compatibility", "../docs/testing.md#testing", "../Makefile", "https://example.com/a"] {
        assert_eq!(fault(&page, link, &pages), None, "{link}");
    }
    for link in ["gone.md", "#gone", "testing.md#compatibility", "../Makefile#test", "operations", "/docs/testing.md"] {
        assert!(fault(&page, link, &pages).is_some(), "{link}");
    }
}

#[test]
fn code_has_no_links_and_no_headings() {
    let text = "# The `a_b` of [c](d.md), --e\n`f[0](g)` ![h\ni](j.png) \\[k\\](l)\n\n  ```sh\n# m [n](o)\n  ```\n\
                ## P\n## P\n| <a id=\"q\"></a> [`r`](#p) |\n";
    assert_eq!(links(text), ["d.md", "j.png", "#p"]);
    assert_eq!(Vec::from_iter(anchors(text)), ["p", "p-1", "q", "the-a_b-of-c---e"]);
}

fn root() -> PathBuf {
    Path::new("../..").canonicalize().expect("the repository")
}

fn pages_below(dir: &Path) -> Pages {
    let mut pages = Pages::new();
    for entry in fs::read_dir(dir).expect("a directory of the repository") {
        let entry = entry.expect("an entry");
        let (path, name) = (entry.path(), entry.file_name().to_string_lossy().into_owned());
        let is_foreign = name.starts_with('.') || name == "target" || name == "node_modules";
        if entry.file_type().expect("its type").is_dir() && !is_foreign {
            pages.extend(pages_below(&path));
        } else if name.ends_with(".md") {
            let text = fs::read_to_string(&path).expect("a text");
            pages.insert(path, text);
        }
    }
    pages
}

/// What is wrong with a link of `page`.
fn fault(page: &Path, link: &str, pages: &Pages) -> Option<&'static str> {
    if link.contains(':') {
        return None;
    }
    let (path, anchor) = link.split_once('#').unwrap_or((link, ""));
    let target = if path.is_empty() { page.to_owned() } else { page.with_file_name(path) };
    let Some(target) = target.canonicalize().ok().filter(|target| target.starts_with(root())) else {
        return Some("the repository has no such file");
    };
    if target.is_dir() && page.starts_with(root().join("docs")) {
        return Some("the site cannot show a directory; link to a file");
    }
    let has_anchor = anchor.is_empty() || pages.get(&target).is_some_and(|text| anchors(text).contains(anchor));
    (!has_anchor).then_some("the page has no such anchor")
}

/// The lines outside of code blocks.
fn prose(text: &str) -> Vec<&str> {
    let (mut lines, mut is_code) = (Vec::new(), false);
    for line in text.lines() {
        if line.trim_start().starts_with("```") {
            is_code = !is_code;
        } else if !is_code {
            lines.push(line);
        }
    }
    lines
}

/// The targets of all links and pictures.
fn links(text: &str) -> Vec<String> {
    let text = prose(text).join("\n").replace("\\`", "").replace("\\]", "");
    let mut targets = Vec::new();
    for outside_code in text.split("\n\n").flat_map(|paragraph| paragraph.split('`').step_by(2)) {
        let ends = outside_code.split("](").skip(1).filter_map(|rest| rest.split_once(')'));
        targets.extend(ends.map(|(target, _)| target.to_owned()));
    }
    targets
}

/// The anchors of all headings and of all `<a id="…">`.
fn anchors(text: &str) -> BTreeSet<String> {
    let mut anchors = BTreeSet::new();
    for line in prose(text) {
        let explicit = line.split("<a id=\"").skip(1).filter_map(|rest| rest.split_once('"'));
        anchors.extend(explicit.map(|(id, _)| id.to_owned()));
        let Some(heading) = line.strip_prefix('#').and_then(|rest| rest.trim_start_matches('#').strip_prefix(' '))
        else {
            continue;
        };
        let plain = slug(heading);
        let (mut anchor, mut repeats) = (plain.clone(), 0);
        while !anchors.insert(anchor) {
            repeats += 1;
            anchor = format!("{plain}-{repeats}");
        }
    }
    anchors
}

/// The anchor of a heading: its visible text in lower case, with dashes for spaces and without punctuation.
fn slug(heading: &str) -> String {
    let mut parts = heading.trim().split("](");
    let mut visible = parts.next().unwrap_or_default().to_owned();
    visible.extend(parts.map(|part| part.split_once(')').map_or(part, |(_, rest)| rest)));
    visible.retain(|letter| letter.is_alphanumeric() || matches!(letter, ' ' | '-' | '_'));
    visible.to_lowercase().replace(' ', "-")
}
