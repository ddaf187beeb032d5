//! The prefixes of space quotas, and how the admin service and backups spell a quota: as a setting `quota "/shop/"`, whose value is the
//! limit in bytes.
//!
//! Backups contain these names, so the spelling is a stored format. The quotes make a bundle hide the prefix, like any key in a text.

use bytes::Bytes;

use crate::key::{KeyRange, prefix_end};

/// How the names of all such settings begin.
pub const SETTING_PREFIX: &str = "quota \"";

/// Whether a setting is a quota.
pub fn is_setting(name: &str) -> bool {
    name.starts_with(SETTING_PREFIX)
}

pub fn setting_name(prefix: &[u8]) -> String {
    format!("{SETTING_PREFIX}{}\"", escape(prefix))
}

/// The prefix in the name of a setting. Each prefix has only one name, so any other spelling gives `None`.
pub fn prefix_of(name: &str) -> Option<Bytes> {
    let mut parts = name.strip_prefix(SETTING_PREFIX)?.strip_suffix('"')?.split("\\x");
    let mut prefix = parts.next()?.as_bytes().to_vec();
    for part in parts {
        let (digits, rest) = part.split_at_checked(2)?;
        prefix.push(u8::from_str_radix(digits, 16).ok()?);
        prefix.extend_from_slice(rest.as_bytes());
    }
    (setting_name(&prefix) == name).then(|| prefix.into())
}

/// A prefix as text that commands accept. Quotes, backslashes and bytes outside printable ASCII are `\xNN`.
pub fn escape(prefix: &[u8]) -> String {
    let mut text = String::with_capacity(prefix.len());
    for byte in prefix {
        match byte {
            0x20..=0x7e if !b"\"\\".contains(byte) => text.push(char::from(*byte)),
            _ => text.push_str(&format!("\\x{byte:02x}")),
        }
    }
    text
}

/// The internal keys under a prefix.
pub fn key_range(prefix: &[u8]) -> KeyRange {
    KeyRange::user(prefix, &prefix_end(prefix))
}

#[cfg(test)]
mod tests {
    use braid_scripts::rng::TestRng;

    use super::*;

    #[test]
    fn every_prefix_has_exactly_one_name() {
        assert_eq!(setting_name(b"/shop/\"\xff"), r#"quota "/shop/\x22\xff""#);
        for name in ["replicas", "quota \"", "quota \"a", r#"quota "\x61""#, r#"quota "\xFF""#, "quota \"\\xé\""] {
            assert_eq!(prefix_of(name), None, "{name}");
        }
        let mut rng = TestRng::new(1);
        for _ in 0..10_000 {
            let length = rng.roll(8);
            let prefix: Vec<u8> = (0..length).map(|_| rng.choose(b"\\x5c\"2+\0\xff")).collect();
            assert_eq!(prefix_of(&setting_name(&prefix)).as_deref(), Some(&prefix[..]));
            let name = format!("{SETTING_PREFIX}{}\"", String::from_utf8_lossy(&prefix));
            assert!(prefix_of(&name).is_none_or(|parsed| setting_name(&parsed) == name), "{name}");
        }
    }
}
