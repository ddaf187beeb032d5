//! Holds the two pages of errors against the source: what they quote exists, and the page for clients lacks nothing.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use super::{listed, product, product_in, root};

const CLIENTS: &str = "docs/clients.md";
const OPERATORS: &str = "docs/reference/errors.md";
/// The code whose errors can reach a client of etcd's API, as the beginnings of paths.
const CLIENT_CODE: [&str; 5] =
    ["proxy/src/", "store/client/src/", "proto/src/error.rs", "proto/src/frozen_text.rs", "src/deferred_service.rs"];
/// The parts of that code that serve only braid's own commands, or only compare texts.
const COMMAND_CODE: [&str; 5] = [
    "proxy/src/backup",
    "proxy/src/restore",
    "proxy/src/cluster/admin",
    "proxy/src/cluster/bundle",
    "proxy/src/metrics",
];
/// Errors of that code that the proxy handles itself, or sends only to commands.
const NOT_FOR_CLIENTS: [&str; 3] =
    ["braid: not restored", "braid: users or roles have changed", "the store is shutting down"];
/// How the texts of errors begin that are constants, or are formatted before they get their code.
const PREFIXES: [&str; 4] = ["\"braid: ", "\"mvcc: ", "\"election: ", "\"auth: "];
/// The constructors of `tonic::Status` for errors.
const CONSTRUCTORS: [&str; 16] = [
    "aborted",
    "already_exists",
    "cancelled",
    "data_loss",
    "deadline_exceeded",
    "failed_precondition",
    "internal",
    "invalid_argument",
    "not_found",
    "out_of_range",
    "permission_denied",
    "resource_exhausted",
    "unauthenticated",
    "unavailable",
    "unimplemented",
    "unknown",
];

fn page(path: &str) -> String {
    fs::read_to_string(root().join(path)).expect(path)
}

/// The contents of the string literal whose opening quote precedes `code`.
fn literal(code: &str) -> &str {
    let mut quotes = code.match_indices('"').map(|(at, _)| &code[..at]);
    quotes.find(|text| !text.ends_with('\\')).unwrap_or(code)
}

/// The texts of the errors in `code`, each with its gRPC code if that stands directly before it.
fn errors_in(code: &str) -> BTreeMap<&str, Option<String>> {
    let starts = PREFIXES.iter().flat_map(|prefix| code.match_indices(*prefix));
    let mut errors: BTreeMap<_, _> = starts.map(|(at, _)| (literal(&code[at + 1..]), None)).collect();
    for (constructor, argument) in code.split("Status::").skip(1).filter_map(|call| call.split_once('(')) {
        let text = argument.trim_start().trim_start_matches("format!(").trim_start().strip_prefix('"');
        if let Some(text) = text.filter(|_| CONSTRUCTORS.contains(&constructor)) {
            errors.insert(literal(text), Some(constructor.to_uppercase()));
        }
    }
    errors
}

/// Whether a format string has words of its own, and does not just pass on another error.
fn has_words(text: &str) -> bool {
    let mut outside_braces = text.trim_start_matches("braid: ").split(['{', '}']).step_by(2);
    outside_braces.any(|part| part.contains(char::is_alphabetic))
}

/// Whether a row of `page` has `code`, if there is one, and quotes a message that `matches`.
fn has_row(page: &str, code: Option<&str>, matches: impl Fn(&str) -> bool) -> bool {
    let code = code.map(|code| format!("`{}`", code.replace('_', "").to_uppercase()));
    page.lines().filter_map(|line| line.strip_prefix('|')?.split_once('|')).any(|(messages, others)| {
        let has_code = code.as_ref().is_none_or(|code| others.replace('_', "").contains(code.as_str()));
        has_code && messages.split('`').skip(1).step_by(2).any(&matches)
    })
}

/// Three dots stand for a name or a number.
fn parts(message: &str) -> impl Iterator<Item = &str> {
    message.split("...").map(str::trim)
}

#[test]
fn the_program_has_the_error_messages_that_the_manual_explains() {
    let code = product();
    for path in [CLIENTS, OPERATORS] {
        let page = page(path);
        for part in listed(&page, "Message").into_iter().flat_map(parts) {
            assert!(code.contains(part), "{path} explains {part:?}, which no code says");
        }
    }
}

#[test]
fn the_page_for_clients_has_each_of_etcds_errors_with_its_code() {
    let (page, table) = (page(CLIENTS), page("proto/src/error.rs"));
    // A row of the table is `NAME = Code "text";`.
    let rows = table.lines().filter_map(|line| line.strip_suffix("\";")?.split_once(" = ")?.1.split_once(" \""));
    let rows: Vec<(&str, &str)> = rows.collect();
    assert!(rows.contains(&("Unavailable", "no leader")), "the table of errors has another form");
    let missing: Vec<_> =
        rows.iter().filter(|(code, text)| !has_row(&page, Some(*code), |message| message == *text)).collect();
    assert!(missing.is_empty(), "{CLIENTS} lacks {missing:#?}");
}

#[test]
fn the_page_for_clients_has_each_of_braids_errors_with_its_code() {
    let is_below = |path: &Path, starts: &[&str]| starts.iter().any(|start| path.to_string_lossy().starts_with(*start));
    let code = product_in(|path| is_below(path, &CLIENT_CODE) && !is_below(path, &COMMAND_CODE));
    let (page, mut errors) = (page(CLIENTS), errors_in(&code));
    assert_eq!(errors["braid: no such service"].as_deref(), Some("UNIMPLEMENTED"));
    // One row covers all internal errors, which are bugs.
    errors.retain(|_, code| code.as_deref() != Some("INTERNAL"));
    errors.retain(|text, _| has_words(text) && !NOT_FOR_CLIENTS.iter().any(|start| text.starts_with(*start)));
    errors.retain(|text, code| {
        !has_row(&page, code.as_deref(), |message| parts(message).all(|part| text.contains(part)))
    });
    assert!(errors.is_empty(), "{CLIENTS} lacks these errors, or has other codes for them: {errors:#?}");
}

#[test]
fn errors_are_found_as_constants_and_in_calls() {
    let code = r#"const A: &str = "braid: a"; Status::aborted(format!(
        "braid: \"{b}\"")); Status::unknown("c"); Status::unknown(A); ClusterStatus::new("d");"#;
    let code_of = |name: &str| Some(name.to_owned());
    let expected = [("braid: a", None), (r#"braid: \"{b}\""#, code_of("ABORTED")), ("c", code_of("UNKNOWN"))];
    assert_eq!(errors_in(code), BTreeMap::from(expected));
    assert!(has_words("{a} b") && !has_words("braid: {why}"));
}
