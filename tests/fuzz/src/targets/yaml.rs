//! etcd's config files. An input is a file. JSON is compared with a JSON library.

use serde_json::Value;

use crate::FuzzTarget;
use crate::args::etcd::is_time;
use crate::args::file::{Setting, text, yaml};

pub const TARGET: FuzzTarget = FuzzTarget { seeds, check };

fn seeds() -> Vec<Vec<u8>> {
    let files = [
        "# etcd\nName: 007\nwal-dir:\ndata-dir: ~\ncors: '*'\nlog-outputs: [stderr, \"a\\n\"]\nlabels:\n- x=1\n- y=2\n",
        "client-transport-security:\n  crl-file: a\n  allowed-cn: [x, y]\npeer-transport-security: {allowed-hostname: h}\nsocket-options:\n",
        "discovery-config:\n  client:\n    dial-timeout: 3000000000\n    secure:\n      cacert: c\n    auth:\n      username: u\n",
        "%YAML 1.1\n%TAG !e! tag:e,2000:\n---\na: &x !!str null\nb: |+\n  one\n\nc: >2-\n  two\n  three\n? d\n: !e!f [[{g: h}]]\n...\n---\ne: *x\n",
        "{\n\t\"name\": \"\\u00e4\\/\",\r\n \"max-wals\":5, \"x\": {\"y\": [true, null, -1.5e3]}}",
        r#"{"name":"a b","data-dir":"/d\\\"","cors":"*"}"#,
    ];
    let utf16 = |bytes: fn(u16) -> [u8; 2]| "\u{feff}name: \u{1f9f5}\n".encode_utf16().flat_map(bytes).collect();
    files.into_iter().map(Vec::from).chain([utf16(u16::to_le_bytes), utf16(u16::to_be_bytes)]).collect()
}

fn check(input: &[u8]) -> Option<()> {
    let text = text::decode(input).ok()?;
    // The end of the file counts as a line.
    let lines = 1..=text.split(['\n', '\r']).count() + 1;
    let settings = yaml::read(&text).inspect_err(|fault| assert!(lines.contains(&fault.line), "{fault:?}")).ok()?;
    assert!(settings.len() <= text.len(), "settings have multiplied");
    for setting in &settings {
        assert_eq!(setting.flag, setting.flag.to_ascii_lowercase());
    }
    let values: Vec<&String> = settings.iter().flat_map(|setting| setting.texts.iter().flatten()).collect();
    let copy = yaml::read(&serde_json::json!({ "values": values }).to_string()).expect("JSON is YAML");
    assert!(copy[0].texts.iter().flatten().eq(values), "values change when they are quoted");

    if let Ok(Value::Object(entries)) = serde_json::from_str(&text) {
        for (key, value) in entries.iter().filter_map(|(key, value)| Some((key, value.as_str()?))) {
            let has_value = |setting: &Setting| is_time(&setting.flag) || setting.texts == Some(vec![value.to_owned()]);
            assert!(
                settings.iter().any(|setting| setting.key == *key && has_value(setting)),
                "{key:?} in {settings:?}"
            );
        }
    }
    Some(())
}
