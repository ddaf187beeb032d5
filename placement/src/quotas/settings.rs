//! Quotas and request limits as the admin service lists and changes them: among the settings ([`braid_proto::quota`]). Pure.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use braid_auth::ROOT;
use braid_control::pb::{QuotaLimit, SetQuotas, Setting};
use braid_proto::byte_size;
use braid_proto::cluster_version::Gate;
use braid_proto::pb::RequestLimit;
use braid_proto::quota::{QUOTA, QUOTA_NAME, REQUEST_LIMIT, escape, is_setting, setting_of, subject_of};
use bytes::Bytes;

use crate::state::PlacementState;

/// These keep all settings within one message. A user's name and the prefix of a named quota count with their escapes.
const QUOTAS_MAX: usize = 4_096;
const REQUEST_LIMITS_MAX: usize = 4_096;
const PREFIX_BYTES_MAX: usize = 128;
const USER_BYTES_MAX: usize = 128;
/// As for the value of a Kubernetes label.
const NAME_BYTES_MAX: usize = 63;
/// Files are measured in blocks, which neighbours share. A smaller limit has most likely lost its unit.
const LIMIT_BYTES_MIN: u64 = 1 << 20;
const LIMIT_BYTES_MAX: u64 = 1 << 50;

/// Quotas, their names and request limits as they are listed among the settings, from which backups take them.
pub fn listed(state: &PlacementState) -> Vec<Setting> {
    let setting =
        |kind, subject: &[u8], value| Setting { name: setting_of(kind, subject), value, ..Setting::default() };
    let quotas = state.quotas().iter().map(|(prefix, limit)| setting(QUOTA, prefix, limit.to_string()));
    let names = state.quota_names().iter().map(|(prefix, name)| setting(QUOTA_NAME, prefix, name.clone()));
    let limits =
        state.request_limits().iter().map(|(user, limit)| setting(REQUEST_LIMIT, user.as_bytes(), limit.to_string()));
    quotas.chain(names).chain(limits).collect()
}

/// Takes these kinds of settings out of the `settings` of a request.
pub fn take(settings: &mut HashMap<String, String>) -> BTreeMap<String, String> {
    settings.extract_if(|name, _| is_setting(name)).collect()
}

/// The log entry that applies `changes` to `state`. An empty value removes a setting. A quota keeps its name when its limit changes, and
/// the reverse.
///
/// # Errors
/// What is wrong, for the administrator.
pub fn entry(state: &PlacementState, changes: &BTreeMap<String, String>) -> Result<SetQuotas, String> {
    let (mut quotas, mut request_limits) = (BTreeMap::new(), Vec::new());
    let stored = |prefix: &Bytes| QuotaLimit {
        prefix: prefix.clone(),
        limit_bytes: state.quotas().get(prefix).copied(),
        name: state.quota_names().get(prefix).cloned().unwrap_or_default(),
    };
    // Quotas sort before their names.
    for (setting, value) in changes {
        if let Some(prefix) = subject_of(QUOTA, setting) {
            let quota = quotas.entry(prefix).or_insert_with_key(stored);
            if value.is_empty() {
                (quota.limit_bytes, quota.name) = (None, String::new());
            } else if (1..=PREFIX_BYTES_MAX).contains(&quota.prefix.len()) {
                quota.limit_bytes = Some(parse_limit(value)?);
            } else {
                return Err(format!(
                    "the prefix has {} bytes; 1 to {PREFIX_BYTES_MAX} are allowed",
                    quota.prefix.len()
                ));
            }
        } else if !state.cluster_version().allows(Gate::Since0_8) {
            return Err(
                "request limits and names of quotas need the cluster version 0.8; upgrade all processes, and run \
                        `braid admin upgrade finalize`"
                    .to_owned(),
            );
        } else if let Some(prefix) = subject_of(QUOTA_NAME, setting) {
            set_name(quotas.entry(prefix).or_insert_with_key(stored), value)?;
        } else if let Some(user) = subject_of(REQUEST_LIMIT, setting) {
            request_limits.push(request_limit(&user, value)?);
        } else {
            return Err(format!("{setting} names no prefix or user; use `braid admin quota` or `braid admin limit`"));
        }
    }
    let entry = SetQuotas { quotas: quotas.into_values().collect(), request_limits };
    check(state, &entry).map(|()| entry)
}

/// Checks that the changes in `entry` fit `state` and each other.
fn check(state: &PlacementState, entry: &SetQuotas) -> Result<(), String> {
    let mut users: BTreeSet<&String> = state.request_limits().keys().collect();
    for limit in &entry.request_limits {
        _ = if limit.requests > 0 { users.insert(&limit.user) } else { users.remove(&limit.user) };
    }
    if users.len() > REQUEST_LIMITS_MAX {
        return Err(format!("a cluster can have at most {REQUEST_LIMITS_MAX} request limits; remove some"));
    }
    let mut quotas: BTreeMap<&Bytes, &str> = state
        .quotas()
        .keys()
        .map(|prefix| (prefix, state.quota_names().get(prefix).map_or("", String::as_str)))
        .collect();
    for change in &entry.quotas {
        match change.limit_bytes {
            Some(_) => _ = quotas.insert(&change.prefix, &change.name),
            None => _ = quotas.remove(&change.prefix),
        }
    }
    if quotas.len() > QUOTAS_MAX {
        return Err(format!("a cluster can have at most {QUOTAS_MAX} quotas; remove some, or use shorter prefixes"));
    }
    let mut names = BTreeSet::new();
    if let Some(name) = quotas.values().find(|name| !name.is_empty() && !names.insert(**name)) {
        return Err(format!("two quotas cannot have the name {name}; choose another one"));
    }
    // Whatever begins with a prefix follows it directly.
    match quotas.keys().zip(quotas.keys().skip(1)).find(|(outer, inner)| inner.starts_with(outer)) {
        Some((outer, inner)) => Err(format!(
            "quotas cannot overlap, and \"{}\" includes \"{}\"; remove the existing one first",
            escape(outer),
            escape(inner)
        )),
        None => Ok(()),
    }
}

fn set_name(quota: &mut QuotaLimit, name: &str) -> Result<(), String> {
    let prefix = escape(&quota.prefix);
    if quota.limit_bytes.is_none() {
        return Err(format!("\"{prefix}\" has no quota to name; specify --bytes too"));
    }
    if name.len() > NAME_BYTES_MAX || !name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte)) {
        return Err(format!("a quota's name can have up to {NAME_BYTES_MAX} letters, digits, '-', '_' and '.'"));
    }
    if !name.is_empty() && prefix.len() > PREFIX_BYTES_MAX {
        return Err(format!("the prefix of a named quota can have up to {PREFIX_BYTES_MAX} bytes, with its escapes"));
    }
    name.clone_into(&mut quota.name);
    Ok(())
}

fn request_limit(user: &[u8], value: &str) -> Result<RequestLimit, String> {
    let user = str::from_utf8(user).ok().filter(|_| (1..=USER_BYTES_MAX).contains(&escape(user).len()));
    let user = user.ok_or_else(|| {
        format!("the name of a limited user must be text of 1 to {USER_BYTES_MAX} bytes, with its escapes")
    })?;
    if user == ROOT {
        return Err("root cannot be limited, because backups and administrators depend on it; give the client a user of its own".to_owned());
    }
    let requests = if value.is_empty() { Some(0) } else { value.parse().ok().filter(|requests| *requests > 0) };
    let why = || {
        format!(
            "a limit cannot be {value:?} requests; specify 1 to {}, or revoke the user's roles to stop it",
            u32::MAX
        )
    };
    Ok(RequestLimit { user: user.to_owned(), requests: requests.ok_or_else(why)?, ..RequestLimit::default() })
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
    use braid_control::pb::FoundCluster;
    use braid_control::pb::placement_command::Op;
    use braid_proto::cluster_version::ClusterVersion;

    use super::*;

    fn founded(version: ClusterVersion) -> PlacementState {
        let mut state = PlacementState::default();
        state.apply(Op::FoundCluster(FoundCluster { cluster_id: 1, version: version.to_wire(), ..Default::default() }));
        state
    }

    /// Applies `changes`, or returns why they are rejected.
    fn apply(state: &mut PlacementState, changes: &[(&str, &str, &str)]) -> String {
        let changes =
            changes.iter().map(|(kind, subject, value)| (setting_of(kind, subject.as_bytes()), (*value).to_owned()));
        entry(state, &changes.collect()).map(|entry| state.apply(Op::SetQuotas(entry))).err().unwrap_or_default()
    }

    #[test]
    fn overlapping_prefixes_and_absurd_sizes_are_rejected() {
        let mut stored = founded(ClusterVersion::CURRENT);
        assert_eq!(apply(&mut stored, &[(QUOTA, "/a/", "0")]), "");
        let change = |changes: &[(&str, &str)]| {
            apply(&mut stored.clone(), &Vec::from_iter(changes.iter().map(|(prefix, value)| (QUOTA, *prefix, *value))))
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

    #[test]
    fn a_name_stays_with_its_quota_and_is_a_plain_and_unique_label() {
        let state = &mut founded(ClusterVersion::CURRENT);
        let shown =
            |state: &PlacementState| Vec::from_iter(listed(state).into_iter().map(|it| it.name + "=" + &it.value));
        assert_eq!(apply(state, &[(QUOTA_NAME, "/a/", "shop"), (QUOTA, "/a/", "1MiB"), (QUOTA, "/b/", "0")]), "");
        assert_eq!(apply(state, &[(QUOTA, "/a/", "0")]), "");
        assert_eq!(shown(state), [r#"quota "/a/"=0"#, r#"quota "/b/"=0"#, r#"quota-name "/a/"=shop"#]);
        assert!(apply(state, &[(QUOTA_NAME, "/b/", "shop")]).contains("two quotas"));
        assert!(apply(state, &[(QUOTA_NAME, "/c/", "mail")]).contains("has no quota"));
        for name in ["a b", "a\"}", "é", &"n".repeat(NAME_BYTES_MAX + 1)] {
            assert!(apply(state, &[(QUOTA_NAME, "/b/", name)]).contains("up to 63 letters"), "{name}");
        }
        assert_eq!(apply(state, &[(QUOTA, "/a/", ""), (QUOTA_NAME, "/b/", "shop")]), "");
        assert_eq!(apply(state, &[(QUOTA, "/a/", "0"), (QUOTA_NAME, "/b/", "")]), "");
        assert_eq!(shown(state), [r#"quota "/a/"=0"#, r#"quota "/b/"=0"#]);
    }

    #[test]
    fn request_limits_are_positive_bounded_and_not_for_root() {
        let state = &mut founded(ClusterVersion::CURRENT);
        for value in ["0", "-1", "4294967296", "many"] {
            assert!(apply(state, &[(REQUEST_LIMIT, "ann", value)]).contains("specify 1 to"), "{value}");
        }
        for user in ["", &"u".repeat(USER_BYTES_MAX + 1)] {
            assert!(apply(state, &[(REQUEST_LIMIT, user, "1")]).contains("1 to 128 bytes"));
        }
        assert!(apply(state, &[(REQUEST_LIMIT, ROOT, "1")]).contains("root cannot be limited"));
        let users: Vec<String> = (0..REQUEST_LIMITS_MAX).map(|number| number.to_string()).collect();
        assert_eq!(apply(state, &Vec::from_iter(users.iter().map(|user| (REQUEST_LIMIT, user.as_str(), "1")))), "");
        assert!(apply(state, &[(REQUEST_LIMIT, "ann", "4")]).contains("at most 4096"));
        assert_eq!(apply(state, &[(REQUEST_LIMIT, "ann", "4"), (REQUEST_LIMIT, "0", "")]), "");
        assert_eq!(["ann", "0"].map(|user| state.request_limits().get(user)), [Some(&4), None]);
    }

    /// `Gate::Since0_8`
    #[test]
    fn the_previous_release_gets_neither_names_nor_limits() {
        let state = &mut founded(ClusterVersion::PREVIOUS);
        assert_eq!(apply(state, &[(QUOTA, "/a/", "0")]), "");
        for change in [(QUOTA_NAME, "/a/", "shop"), (REQUEST_LIMIT, "ann", "4")] {
            assert!(apply(state, &[change]).contains("upgrade finalize"));
        }
    }
}
