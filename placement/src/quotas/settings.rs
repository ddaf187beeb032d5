//! Quotas as the admin service lists and changes them: among the settings ([`braid_proto::quota`]). Pure.

use std::collections::{BTreeMap, HashMap};

use braid_control::pb::{QuotaLimit, Setting};
use braid_proto::byte_size;
use braid_proto::quota::{escape, is_setting, prefix_of, setting_name};
use bytes::Bytes;

/// These two keep all quotas within one message.
const QUOTAS_MAX: usize = 4_096;
const PREFIX_BYTES_MAX: usize = 128;
/// Files are measured in blocks, which neighbours share. A smaller limit has most likely lost its unit.
const LIMIT_BYTES_MIN: u64 = 1 << 20;
const LIMIT_BYTES_MAX: u64 = 1 << 50;

/// Quotas as they are listed among the settings, from which backups take them.
pub fn listed(limits: &BTreeMap<Bytes, u64>) -> Vec<Setting> {
    let setting = |(prefix, limit): (&Bytes, &u64)| Setting {
        name: setting_name(prefix),
        value: limit.to_string(),
        ..Setting::default()
    };
    limits.iter().map(setting).collect()
}

/// Takes the quotas out of the `settings` of a request, in which an empty value removes one.
///
/// # Errors
/// What is wrong, for the administrator.
pub fn take(settings: &mut HashMap<String, String>) -> Result<Vec<QuotaLimit>, String> {
    let quotas: BTreeMap<String, String> = settings.extract_if(|name, _| is_setting(name)).collect();
    let parse = |(name, value): (String, String)| {
        let prefix = prefix_of(&name).ok_or_else(|| format!("{name} names no prefix; use `braid admin quota set`"))?;
        if value.is_empty() {
            Ok(QuotaLimit { prefix, limit_bytes: None })
        } else if (1..=PREFIX_BYTES_MAX).contains(&prefix.len()) {
            Ok(QuotaLimit { prefix, limit_bytes: Some(parse_limit(&value)?) })
        } else {
            Err(format!("the prefix has {} bytes; 1 to {PREFIX_BYTES_MAX} are allowed", prefix.len()))
        }
    };
    quotas.into_iter().map(parse).collect()
}

/// Checks that `changes` fit the `stored` quotas and each other.
///
/// # Errors
/// What is wrong, for the administrator.
pub fn check(stored: &BTreeMap<Bytes, u64>, changes: &[QuotaLimit]) -> Result<(), String> {
    let mut limits = stored.clone();
    for change in changes {
        match change.limit_bytes {
            Some(limit) => _ = limits.insert(change.prefix.clone(), limit),
            None => _ = limits.remove(&change.prefix),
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
    use super::*;

    #[test]
    fn overlapping_prefixes_and_absurd_sizes_are_rejected() {
        let stored = BTreeMap::from([(Bytes::from("/a/"), 0)]);
        let change = |changes: &[(&str, &str)]| {
            let changes = changes.iter().map(|(prefix, value)| (setting_name(prefix.as_bytes()), (*value).to_owned()));
            take(&mut changes.collect()).and_then(|changes| check(&stored, &changes)).err().unwrap_or_default()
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
