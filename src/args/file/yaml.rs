//! etcd's config files, in YAML or JSON. JSON is also valid YAML.
//!
//! A value stays as it was written, whatever type YAML would give it: `name: 007` is not the number 7. There are only two exceptions: empty
//! values (`data-dir:`, `null`), and durations written as a bare number, which means nanoseconds in etcd. Letter case in keys does not
//! matter, as in etcd.

use std::collections::{HashMap, HashSet};

use saphyr_parser::{Event, Parser, ScalarStyle, ScanError, StrInput};

use super::{Fault, Setting};
use crate::args::etcd::is_time;

/// How deep sections can be nested. No config file needs more.
const DEPTH_MAX: usize = 8;
/// How much aliases may expand to in total. Nested ones grow exponentially.
const ALIAS_BYTES_MAX: usize = 1 << 20;
/// Estimated memory of a value without its text.
const VALUE_BYTES: usize = 64;

/// Path of each of etcd's sections, and the prefix that its keys need to become flags.
const SECTIONS: [(&str, &str); 7] = [
    ("client-transport-security", ""),
    ("peer-transport-security", "peer-"),
    ("socket-options", "socket-"),
    ("discovery-config", "discovery-"),
    ("discovery-config.client", "discovery-"),
    ("discovery-config.client.secure", "discovery-"),
    ("discovery-config.client.auth", "discovery-auth-"),
];

/// Keys whose flags have other names than prefix and key together.
const RENAMED: [(&str, &str); 7] = [
    ("allowed-cn", "client-cert-allowed-cn"),
    ("allowed-hostname", "client-cert-allowed-hostname"),
    ("crl-file", "client-crl-file"),
    ("peer-allowed-cn", "peer-cert-allowed-cn"),
    ("peer-allowed-hostname", "peer-cert-allowed-hostname"),
    ("discovery-auth-username", "discovery-user"),
    ("discovery-auth-password", "discovery-password"),
];

#[derive(Clone)]
enum Value {
    Nothing,
    Text(String),
    List(Vec<Value>),
    Section(Vec<(String, Value)>),
}

impl Value {
    fn bytes(&self) -> usize {
        let content: usize = match self {
            Self::Nothing => 0,
            Self::Text(text) => text.len(),
            Self::List(list) => list.iter().map(Self::bytes).sum(),
            Self::Section(entries) => entries.iter().map(|(key, value)| key.len() + value.bytes()).sum(),
        };
        VALUE_BYTES + content
    }
}

/// Parses the settings of the first document.
pub fn read(text: &str) -> Result<Vec<Setting>, Fault> {
    let text = decode_surrogate_pairs(text);
    let mut reader = Reader { parser: Parser::new_from_str(&text), anchors: HashMap::new(), alias_bytes: 0 };
    loop {
        match reader.next()? {
            (Event::StreamStart | Event::DocumentStart(_), _) => {}
            (Event::StreamEnd | Event::DocumentEnd, _) => return Ok(Vec::new()),
            (event, line) => {
                return match reader.value(event, line, 0)? {
                    Value::Section(entries) => Ok(settings(entries)),
                    Value::Nothing => Ok(Vec::new()),
                    Value::Text(_) | Value::List(_) => Err(Fault { line, what: "expected `name: value`".to_owned() }),
                };
            }
        }
    }
}

/// JSON escapes a character above U+FFFF as two surrogates, which YAML does not allow. Text that is not JSON stays unchanged.
fn decode_surrogate_pairs(text: &str) -> String {
    const PAIR_BYTES: usize = r"\ud83d\ude00".len();
    if serde_json::from_str::<serde_json::Value>(text).is_err() {
        return text.to_owned();
    }
    let (mut decoded, mut rest) = (String::new(), text);
    while let Some(at) = rest.find('\\') {
        let pair = rest.get(at..at + PAIR_BYTES).filter(|pair| !pair.contains('"'));
        let character = pair.and_then(|pair| serde_json::from_str::<char>(&format!("\"{pair}\"")).ok());
        // In JSON, an ASCII character follows each backslash.
        let (kept, next) = if character.is_some() { (at, at + PAIR_BYTES) } else { (at + 2, at + 2) };
        decoded.push_str(&rest[..kept]);
        decoded.extend(character);
        rest = &rest[next..];
    }
    decoded + rest
}

struct Reader<'a> {
    parser: Parser<'a, StrInput<'a>>,
    /// The values with an anchor (`&name`), by the parser's id for it.
    anchors: HashMap<usize, Value>,
    alias_bytes: usize,
}

impl<'a> Reader<'a> {
    /// The next event, and the line where it starts.
    fn next(&mut self) -> Result<(Event<'a>, usize), Fault> {
        let fault = |error: ScanError| Fault { line: error.marker().line(), what: error.info().to_owned() };
        match self.parser.next_event() {
            Some(Ok((event, span))) => Ok((event, span.start.line())),
            Some(Err(error)) => Err(fault(error)),
            None => Ok((Event::StreamEnd, 0)),
        }
    }

    fn value(&mut self, event: Event<'a>, line: usize, depth: usize) -> Result<Value, Fault> {
        let anchor = match &event {
            Event::Scalar(_, _, id, _) | Event::SequenceStart(id, _) | Event::MappingStart(id, _) => *id,
            _ => 0,
        };
        let value = self.content(event, line, depth)?;
        if anchor != 0 {
            self.anchors.insert(anchor, value.clone());
        }
        Ok(value)
    }

    fn content(&mut self, event: Event<'a>, line: usize, depth: usize) -> Result<Value, Fault> {
        let fault = |what: &str| Err(Fault { line, what: what.to_owned() });
        match event {
            Event::Scalar(text, ScalarStyle::Plain, _, None) if is_nothing(&text) => Ok(Value::Nothing),
            Event::Scalar(text, ..) => Ok(Value::Text(text.into_owned())),
            _ if depth == DEPTH_MAX => fault("settings are nested too deeply"),
            Event::SequenceStart(..) => {
                let mut list = Vec::new();
                loop {
                    match self.next()? {
                        (Event::SequenceEnd, _) => return Ok(Value::List(list)),
                        (event, line) => list.push(self.value(event, line, depth + 1)?),
                    }
                }
            }
            Event::MappingStart(..) => {
                let (mut entries, mut merged_keys) = (Vec::new(), HashSet::new());
                loop {
                    let key = match self.next()? {
                        (Event::MappingEnd, _) => return Ok(Value::Section(without_overridden(entries, &merged_keys))),
                        (Event::Scalar(key, ..), _) => key.into_owned(),
                        _ => return fault("a key must be a string"),
                    };
                    let (event, line) = self.next()?;
                    let value = self.value(event, line, depth + 1)?;
                    if key != "<<" {
                        entries.push((key, value));
                        continue;
                    }
                    // As in etcd, a merge overrides the keys above it, and the first of several sections wins.
                    let sections = match value {
                        Value::List(list) => list,
                        value => vec![value],
                    };
                    for section in sections.into_iter().rev() {
                        let Value::Section(merged) = section else { return fault("<< can merge only mappings") };
                        merged_keys.extend(merged.iter().map(|(key, _)| key.to_ascii_lowercase()));
                        entries.extend(merged);
                    }
                }
            }
            Event::Alias(id) => {
                let Some(value) = self.anchors.get(&id) else {
                    return fault("an alias must refer to a value that ends before it");
                };
                self.alias_bytes += value.bytes();
                if self.alias_bytes > ALIAS_BYTES_MAX {
                    return fault("aliases expand to more than 1 MiB");
                }
                Ok(value.clone())
            }
            _ => fault("a value is missing"),
        }
    }
}

/// Keeps only the last entry of each merged key. It replaces the others even if it is empty, or a section with fewer keys.
fn without_overridden(entries: Vec<(String, Value)>, merged_keys: &HashSet<String>) -> Vec<(String, Value)> {
    let mut seen = HashSet::new();
    let counts = |(key, _): &(String, Value)| {
        let key = key.to_ascii_lowercase();
        !merged_keys.contains(&key) || seen.insert(key)
    };
    let mut kept: Vec<_> = entries.into_iter().rev().filter(counts).collect();
    kept.reverse();
    kept
}

/// YAML's spellings of null.
fn is_nothing(text: &str) -> bool {
    matches!(text, "" | "~" | "null" | "Null" | "NULL")
}

fn settings(entries: Vec<(String, Value)>) -> Vec<Setting> {
    let mut settings = Vec::with_capacity(entries.len());
    for (key, value) in entries {
        let flag = key.to_ascii_lowercase();
        add(key, flag, value, &mut settings);
    }
    settings
}

/// Adds the value at `path`. It is for `flag`, unless `path` is a section.
fn add(path: String, flag: String, value: Value, settings: &mut Vec<Setting>) {
    let section = SECTIONS.iter().find(|(section, _)| section.eq_ignore_ascii_case(&path));
    match (section, value) {
        (Some((_, prefix)), Value::Section(inner)) => {
            for (name, value) in inner {
                let flag = format!("{prefix}{}", name.to_ascii_lowercase());
                let renamed = RENAMED.iter().find(|(plain, _)| *plain == flag);
                let flag = renamed.map_or(flag, |(_, renamed)| (*renamed).to_owned());
                add(format!("{path}.{name}"), flag, value, settings);
            }
        }
        // An empty section.
        (Some(_), Value::Nothing) => {}
        (_, value) => settings.push(setting(path, flag, value)),
    }
}

fn setting(key: String, flag: String, value: Value) -> Setting {
    let text = |value: Value| match value {
        Value::Nothing => Some(String::new()),
        Value::Text(text) if is_time(&flag) && text != "0" => {
            Some(braid_proto::user_input::whole_number(&text).map_or(text, |nanos| format!("{nanos}ns")))
        }
        Value::Text(text) => Some(text),
        Value::List(_) | Value::Section(_) => None,
    };
    let texts = match value {
        Value::List(list) => list.into_iter().map(text).collect(),
        value => text(value).map(|text| vec![text]),
    };
    Setting { key, flag, texts }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn texts(yaml: &str) -> Vec<(String, String)> {
        let joined = |setting: Setting| (setting.flag, setting.texts.map_or("?".to_owned(), |texts| texts.join("|")));
        read(yaml).unwrap_or_else(|fault| panic!("{yaml}: {fault:?}")).into_iter().map(joined).collect()
    }

    fn check(yaml: &str, expect: &[(&str, &str)]) {
        let expect: Vec<_> = expect.iter().map(|(flag, text)| ((*flag).to_owned(), (*text).to_owned())).collect();
        assert_eq!(texts(yaml), expect, "{yaml}");
    }

    #[test]
    fn values_stay_as_they_are_written() {
        check(
            "name: 007\nwal-dir:\ndata-dir: ~\ncors: '~'\n",
            &[("name", "007"), ("wal-dir", ""), ("data-dir", ""), ("cors", "~")],
        );
        check(
            "log-outputs: [stderr, a]\nlabels:\n- x=1\n- y=2\n",
            &[("log-outputs", "stderr|a"), ("labels", "x=1|y=2")],
        );
        check("watch-progress-notify-interval: 5000000000\n", &[("watch-progress-notify-interval", "5000000000ns")]);
        check("watch-progress-notify-interval: 5s\n", &[("watch-progress-notify-interval", "5s")]);
    }

    #[test]
    fn sections_are_flags() {
        check(
            "client-transport-security:\n  cert-file: a\n  allowed-cn: [x, y]\npeer-transport-security:\n  cert-file: b\n  \
             client-cert-auth: true\n  allowed-hostname: h\nsocket-options:\n  reuse-port: true\n",
            &[
                ("cert-file", "a"),
                ("client-cert-allowed-cn", "x|y"),
                ("peer-cert-file", "b"),
                ("peer-client-cert-auth", "true"),
                ("peer-cert-allowed-hostname", "h"),
                ("socket-reuse-port", "true"),
            ],
        );
    }

    #[test]
    fn the_section_for_discovery_has_sections_of_its_own() {
        check(
            "discovery-config:\n  token: t\n  client:\n    endpoints: [a, b]\n    dial-timeout: 3000000000\n    secure:\n      \
             cacert: ca.pem\n      insecure-transport: false\n    auth:\n      username: u\n      password: p\n      token: x\n",
            &[
                ("discovery-token", "t"),
                ("discovery-endpoints", "a|b"),
                ("discovery-dial-timeout", "3000000000ns"),
                ("discovery-cacert", "ca.pem"),
                ("discovery-insecure-transport", "false"),
                ("discovery-user", "u"),
                ("discovery-password", "p"),
                ("discovery-auth-token", "x"),
            ],
        );
        check("discovery-config:\n  token:\n  client:\n", &[("discovery-token", "")]);
    }

    #[test]
    fn keys_are_read_in_any_letter_case() {
        check(
            "Name: N1\nData-Dir: /D\nPeer-Transport-Security:\n  Cert-File: A\n  Allowed-CN: B\n",
            &[("name", "N1"), ("data-dir", "/D"), ("peer-cert-file", "A"), ("peer-cert-allowed-cn", "B")],
        );
    }

    #[test]
    fn json_is_read_as_well() {
        check(
            "{\n\t\"name\": \"a\",\n\t\"max-wals\": 5,\r\n \"x\": {\"y\": 1}}",
            &[("name", "a"), ("max-wals", "5"), ("x", "?")],
        );
    }

    #[test]
    fn aliases_and_merge_keys_are_expanded_up_to_a_limit() {
        check("a: &x 1\nb: &y [*x, 2]\nc: *y\n", &[("a", "1"), ("b", "1|2"), ("c", "1|2")]);
        check(
            "client-transport-security: &tls\n  cert-file: a\npeer-transport-security:\n  <<: *tls\n  key-file: b\n",
            &[("cert-file", "a"), ("peer-cert-file", "a"), ("peer-key-file", "b")],
        );
        let levels: Vec<String> = (0..40).map(|n| format!("k: &a{} [*a{n}, *a{n}]", n + 1)).collect();
        let fault = read(&format!("k: &a0 x\n{}", levels.join("\n"))).expect_err("too large");
        assert!(fault.what.contains("aliases expand"), "{fault:?}");
    }

    #[test]
    fn empty_value_or_other_section_overrides_a_merge_key() {
        check("<<: {a: [x], b: y, c: z}\na: []\nB: ''\n", &[("c", "z"), ("a", ""), ("b", "")]);
        check("a: x\n<<: [{a: }, {a: y}]\n", &[("a", "")]);
        let merged = "<<: {peer-transport-security: {cert-file: a}}\npeer-transport-security:";
        check(merged, &[]);
        check(&format!("{merged} {{key-file: b}}"), &[("peer-key-file", "b")]);
    }

    #[test]
    fn json_surrogate_pairs_are_decoded() {
        check(r#"{"a": "\u0041\ud83d\uDE00", "b": "\\ud83d\\ude00"}"#, &[("a", "A\u{1f600}"), ("b", r"\ud83d\ude00")]);
        check(r"a: \ud83d\ude00", &[("a", r"\ud83d\ude00")]);
    }

    #[test]
    fn only_the_first_document_counts() {
        check("---\nname: a\n---\nname: b\n", &[("name", "a")]);
        for empty in ["", "# nothing\n", "---\n"] {
            check(empty, &[]);
        }
    }

    #[test]
    fn faults_have_their_line() {
        let line = |yaml: &str| read(yaml).expect_err(yaml).line;
        assert_eq!(line("a: 1\nb: [1\n"), 3);
        assert_eq!(line("- a\n"), 1);
        assert_eq!(line("a: 1\nb: &x [*x]\n"), 2);
        let deep = format!("a: {}1{}", "[".repeat(100), "]".repeat(100));
        assert!(read(&deep).expect_err("deep").what.contains("nested too deeply"));
    }
}
