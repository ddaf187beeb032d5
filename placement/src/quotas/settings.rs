//! Reads quotas from the stored settings, and checks changes to them. Pure.

use std::collections::{BTreeMap, HashMap};

use braid_proto::byte_size;
use braid_proto::pb::Setting;
use braid_proto::quota::{escape, is_setting, prefix_of};
use bytes::Bytes;

/// These two keep all quotas within one message and one row.
const QUOTAS_MAX: usize = 4_096;
const PREFIX_BYTES_MAX: usize = 128;
/// Files are measured in blocks, which neighbours share. A smaller limit has most likely lost its unit.
const LIMIT_BYTES_MIN: u64 = 1 << 20;
const LIMIT_BYTES_MAX: u64 = 1 << 50;

/// The settings that are quotas.
pub fn entries(settings: &BTreeMap<String, String>) -> impl Iterator<Item = (&String, &String)> {
    settings.iter().filter(|(name, _)| is_setting(name))
}

/// The limit of each prefix.
pub fn limits(settings: &BTreeMap<String, String>) -> BTreeMap<Bytes, u64> {
    entries(settings).filter_map(|(name, value)| Some((prefix_of(name)?, byte_size::parse(value)?))).collect()
}

/// Quotas as they are listed among the settings, from which backups take them.
pub fn listed(settings: &BTreeMap<String, String>) -> Vec<Setting> {
    let setting =
        |(name, value): (&String, &String)| Setting { name: name.clone(), value: value.clone(), ..Setting::default() };
    entries(settings).map(setting).collect()
}

/// Checks the quotas among `changes`, in which an empty value removes one.
///
/// # Errors
/// What is wrong, for the administrator.
pub fn check(stored: &BTreeMap<String, String>, changes: &HashMap<String, String>) -> Result<(), String> {
    let changes: BTreeMap<&String, &String> = changes.iter().filter(|(name, _)| is_setting(name)).collect();
    if changes.is_empty() {
        return Ok(());
    }
    let mut limits = limits(stored);
    for (name, value) in changes {
        let prefix = prefix_of(name).ok_or_else(|| format!("{name} names no prefix; use `braid admin quota set`"))?;
        if value.is_empty() {
            limits.remove(&prefix);
        } else if (1..=PREFIX_BYTES_MAX).contains(&prefix.len()) {
            limits.insert(prefix, parse_limit(value)?);
        } else {
            return Err(format!("the prefix has {} bytes; 1 to {PREFIX_BYTES_MAX} are allowed", prefix.len()));
        }
    }
    if limits.len() > QUOTAS_MAX {
        return Err(format!("a cluster can have at most {QUOTAS_MAX} quotas; remove some, or use shorter prefixes"));
    }
    // Whatever begins with a prefix follows it directly.
    match limits.keys().zip(limits.keys().skip(1)).find(|(outer, inner)| inner.starts_with(outer)) {
        Some((outer, inner)) => Err(format!(
            "quotas cannot overlap, and \"{}\" includes \"{}\"; remove the existing one first",
            escape(outer),
            escape(inner)
        )),
        None => Ok(()),
    }
}

fn parse_limit(value: &str) -> Result<u64, String> {
    let is_allowed = |bytes: &u64| *bytes == 0 || (LIMIT_BYTES_MIN..=LIMIT_BYTES_MAX).contains(bytes);
    byte_size::parse(value).filter(is_allowed).ok_or_else(|| {
        let [least, most] = [LIMIT_BYTES_MIN, LIMIT_BYTES_MAX].map(|bytes| byte_size::whole(bytes).unwrap_or_default());
        format!("a quota cannot be {value} bytes; specify {least} to {most}, or 0 to reject all puts")
    })
}

#[cfg(test)]
mod tests {
    use braid_proto::quota::setting_name;

    use super::*;

    #[test]
    fn overlapping_prefixes_and_absurd_sizes_are_rejected() {
        let stored = BTreeMap::from([(setting_name(b"/a/"), "0".to_owned()), ("replicas".to_owned(), "5".to_owned())]);
        let change = |changes: &[(&str, &str)]| {
            let changes = changes.iter().map(|(prefix, value)| (setting_name(prefix.as_bytes()), (*value).to_owned()));
            check(&stored, &changes.collect()).err().unwrap_or_default()
        };
        assert_eq!(change(&[("/a/", "1048576"), ("/a0", "0"), ("/b/", "")]), "");
        assert_eq!(change(&[("/a/", ""), ("/a/b/", "0")]), "");
        assert!(change(&[("/a/b/", "0")]).contains(r#""/a/" includes "/a/b/""#));
        assert!(change(&[("/", "0"), ("/0", "")]).contains(r#""/" includes "/a/""#));
        for value in ["8", "1048575", "1125899906842625", "-1", "much"] {
            assert!(change(&[("/b/", value)]).contains("specify 1MiB to 1024TiB"), "{value}");
        }
        assert!(change(&[("", "0")]).contains("has 0 bytes"));
        assert!(change(&[(&"p".repeat(PREFIX_BYTES_MAX + 1), "0")]).contains("has 129 bytes"));
        let many: Vec<String> = (0..QUOTAS_MAX).map(|tenant| format!("/{tenant}/")).collect();
        let many: Vec<(&str, &str)> = many.iter().map(|prefix| (prefix.as_str(), "0")).collect();
        assert_eq!(change(&many[1..]), "");
        assert!(change(&many).contains("at most 4096 quotas"));
    }
}
