//! The prefixes of space quotas, and how the admin service and backups spell quotas and request limits as settings.
//!
//! | Setting | Value |
//! |---|---|
//! | `quota "/shop/"` | The prefix's limit in bytes |
//! | `quota-name "/shop/"` | The name of that quota |
//! | `limit "shop-1"` | The user's limit of requests in progress |
//!
//! Backups contain these names, so the spelling is a stored format. The quotes make a bundle hide the prefix, like any key in a text.

use bytes::Bytes;

use crate::key::{KeyRange, prefix_end};

/// How the names of the three kinds of settings begin.
pub const QUOTA: &str = "quota \"";
pub const QUOTA_NAME: &str = "quota-name \"";
pub const REQUEST_LIMIT: &str = "limit \"";

/// Whether a setting is of one of these kinds.
pub fn is_setting(name: &str) -> bool {
    [QUOTA, QUOTA_NAME, REQUEST_LIMIT].iter().any(|kind| name.starts_with(kind))
}

/// The name of the setting of a `kind` for a prefix or a user.
pub fn setting_of(kind: &str, subject: &[u8]) -> String {
    format!("{kind}{}\"", escape(subject))
}

/// The name of a quota's setting.
pub fn setting_name(prefix: &[u8]) -> String {
    setting_of(QUOTA, prefix)
}

/// The prefix or user in the name of a setting of a `kind`. Each has only one name, so any other spelling gives `None`.
pub fn subject_of(kind: &str, name: &str) -> Option<Bytes> {
    let mut parts = name.strip_prefix(kind)?.strip_suffix('"')?.split("\\x");
    let mut prefix = parts.next()?.as_bytes().to_vec();
    for part in parts {
        let (digits, rest) = part.split_at_checked(2)?;
        prefix.push(u8::from_str_radix(digits, 16).ok()?);
        prefix.extend_from_slice(rest.as_bytes());
    }
    (setting_of(kind, &prefix) == name).then(|| prefix.into())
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
            assert_eq!(subject_of(QUOTA, name), None, "{name}");
        }
        let mut rng = TestRng::new(1);
        for _ in 0..10_000 {
            let length = rng.roll(8);
            let prefix: Vec<u8> = (0..length).map(|_| rng.choose(b"\\x5c\"2+\0\xff")).collect();
            let [kind, other] = [(); 2].map(|()| rng.choose(&[QUOTA, QUOTA_NAME, REQUEST_LIMIT]));
            let parsed = subject_of(other, &setting_of(kind, &prefix));
            assert_eq!(parsed.as_deref(), (kind == other).then_some(&prefix[..]));
            let name = format!("{kind}{}\"", String::from_utf8_lossy(&prefix));
            assert!(subject_of(kind, &name).is_none_or(|parsed| setting_of(kind, &parsed) == name), "{name}");
        }
    }
}
