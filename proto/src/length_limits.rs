//! Limits on the lengths of names, labels, roles and split keys. Heartbeats, listings and a starting proxy carry all of them at once.
//!
//! The limits apply where a value enters the cluster. What is stored or backed up already stays valid.

/// The longest name of a server, a user or a role, and the longest peer URL of a member, in bytes.
pub const NAME_BYTES_MAX: usize = 1_024;
/// The most labels of one store.
pub const LABELS_MAX: usize = 64;
/// The longest name or value of a label, in bytes.
pub const LABEL_BYTES_MAX: usize = 256;
/// The longest key at which a region is split, in bytes. A split between two longer keys uses a prefix of one of them.
pub const SPLIT_KEY_BYTES_MAX: usize = 4_096;

/// Checks the length of a value, which `what` names: "the name of a user".
///
/// # Errors
/// A text with the length and the limit, but without the value.
pub fn check_length(what: &str, bytes: usize, bytes_max: usize) -> Result<(), String> {
    if bytes <= bytes_max { Ok(()) } else { Err(format!("{what} has {bytes} bytes; the maximum is {bytes_max}")) }
}

/// Checks the length of a split key, given as an etcd key.
///
/// # Errors
/// See [`check_length`].
pub fn check_split_key(key: &[u8]) -> Result<(), String> {
    check_length("a split key", key.len(), SPLIT_KEY_BYTES_MAX)
}

/// Checks the number of a store's labels, and the lengths of their names and values.
///
/// # Errors
/// A text that names the limit.
pub fn check_labels<'a>(labels: impl IntoIterator<Item = (&'a String, &'a String)>) -> Result<(), String> {
    let mut count = 0;
    for (name, value) in labels {
        check_length("the name of a label", name.len(), LABEL_BYTES_MAX)?;
        check_length("the value of a label", value.len(), LABEL_BYTES_MAX)?;
        count += 1;
    }
    if count <= LABELS_MAX { Ok(()) } else { Err(format!("the store has {count} labels; the maximum is {LABELS_MAX}")) }
}
