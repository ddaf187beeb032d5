//! The generated pages of `docs/reference`.
//!
//! The crate that owns a list, such as the flags or the findings, has a test named `the_reference_…` that renders the list as Markdown and
//! calls [`check`]. `make reference` runs these tests with `BRAID_TEST_UPDATE=1`, which writes the pages.

use std::{env, fs};

/// The first line of every generated page.
const NOTICE: &str = "<!-- Generated from the program by `make reference`. Do not edit. -->";

/// Compares `docs/reference/{name}` with `text`, or writes the page if updates are requested.
///
/// # Panics
/// The page differs. The message shows the first line that does.
pub fn check(name: &str, text: &str) {
    // Tests run in their package. A path from compile time could be that of another checkout.
    let package = env::current_dir().expect("a working directory");
    let root = package.ancestors().find(|dir| dir.join("Cargo.lock").exists()).expect("a test runs in the workspace");
    let path = root.join("docs/reference").join(name);
    let generated = format!("{NOTICE}\n\n{}\n", text.trim_end());
    if crate::is_updating() {
        fs::write(&path, generated).unwrap_or_else(|error| panic!("cannot write {}: {error}", path.display()));
        return;
    }
    let stored = fs::read_to_string(&path).unwrap_or_else(|error| panic!("cannot read {}: {error}", path.display()));
    if let Some(difference) = first_difference(&stored, &generated) {
        panic!("docs/reference/{name} is stale; run `make reference`. {difference}");
    }
}

fn first_difference(stored: &str, generated: &str) -> Option<String> {
    let equal = stored.lines().zip(generated.lines()).take_while(|(stored, generated)| stored == generated).count();
    let (stored, generated) = (stored.lines().nth(equal), generated.lines().nth(equal));
    let show = |line: Option<&str>| line.unwrap_or("(the end of the page)").to_owned();
    (stored != generated)
        .then(|| format!("Line {} is\n{}\nand should be\n{}", equal + 1, show(stored), show(generated)))
}

/// Turns a help text or a comment into one line of Markdown that shows the same characters. Text in backticks stays code.
pub fn escape(text: &str) -> String {
    let line = text.split_whitespace().collect::<Vec<_>>().join(" ");
    let (mut escaped, mut is_code) = (String::new(), false);
    for (at, letter) in line.char_indices() {
        let rest = &line[at + letter.len_utf8()..];
        let needs_backslash = match letter {
            '`' if is_code || rest.contains('`') => {
                is_code = !is_code;
                false
            }
            '_' => !(line[..at].ends_with(char::is_alphanumeric) && rest.starts_with(char::is_alphanumeric)),
            _ => "`\\*<[]~&$".contains(letter),
        };
        if needs_backslash && !is_code {
            escaped.push('\\');
        }
        escaped.push(letter);
    }
    escaped
}

/// `text` with a full stop at its end, unless it is empty.
pub fn sentence(text: &str) -> String {
    if text.is_empty() || text.ends_with('.') { text.to_owned() } else { format!("{text}.") }
}

/// A Markdown table, and an empty line after it. It is empty if there are no rows.
pub fn table<const N: usize>(headings: [&str; N], rows: impl IntoIterator<Item = [String; N]>) -> String {
    let line = |cells: [String; N]| format!("| {} |\n", cells.map(|cell| cell.replace('|', "\\|")).join(" | "));
    let rows: String = rows.into_iter().map(line).collect();
    if rows.is_empty() { rows } else { format!("{}|{}\n{rows}\n", line(headings.map(str::to_owned)), "---|".repeat(N)) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_changed_added_or_removed_line_makes_a_page_stale() {
        assert_eq!(first_difference("a\nb\n", "a\nb\n"), None);
        assert_eq!(first_difference("a\nb\n", "a\nc\n").unwrap(), "Line 2 is\nb\nand should be\nc");
        assert_eq!(first_difference("a\n", "a\nb\n").unwrap(), "Line 2 is\n(the end of the page)\nand should be\nb");
        assert_eq!(first_difference("a\nb\n", "a\n").unwrap(), "Line 2 is\nb\nand should be\n(the end of the page)");
    }

    #[test]
    fn text_does_not_become_markup() {
        assert_eq!(escape("source <(a)\n  *: \\xNN [b]"), r"source \<(a) \*: \\xNN \[b\]");
        assert_eq!(escape("_etcd._tcp store_id"), r"\_etcd.\_tcp store_id");
        assert_eq!(escape("`<a>_` and ` <b>"), r"`<a>_` and \` \<b>");
        assert_eq!(table(["A", "B"], [["a|b".to_owned(), String::new()]]), "| A | B |\n|---|---|\n| a\\|b |  |\n\n");
        assert_eq!(table(["A"], []), "");
    }
}
