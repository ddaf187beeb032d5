//! The binary format of etcd's buckets. Numbers are big endian, so that they sort.
//!
//! | Bucket | Key | Value |
//! |---|---|---|
//! | `key` | revision 8 bytes, `_`, index within it 8 bytes; followed by `t` for a delete | the key as it was put; for a delete only its name |
//! | `lease` | id 8 bytes | [`Lease`] |
//! | `auth` | `authEnabled`, `authRevision` | 1 or 0 in a byte; 8 bytes |
//! | `authUsers`, `authRoles` | name | `authpb.User`, `authpb.Role` |
//! | `meta` | `scheduledCompactRev`, `finishedCompactRev` | a key of the bucket `key`: what is compacted |
//! | | `consistent_index`, `term`, `confState` | the state of raft, relevant only to that server |
//!
//! The others are about the members of the cluster: `alarm`, `cluster`, `members`, `members_removed`.

/// The bucket of all versions of all keys.
pub const KEY: &[u8] = b"key";
pub const LEASE: &[u8] = b"lease";
/// The bucket that says whether authentication is on.
pub const AUTH: &[u8] = b"auth";
pub const USERS: &[u8] = b"authUsers";
pub const ROLES: &[u8] = b"authRoles";
/// The bucket with the compacted revisions and the state of raft.
pub const META: &[u8] = b"meta";
/// Buckets about the members of a cluster.
pub const MEMBERS: [&[u8]; 4] = [b"alarm", b"cluster", b"members", b"members_removed"];

/// In [`AUTH`].
pub const ENABLED: &[u8] = b"authEnabled";
/// See [`ENABLED`].
pub const AUTH_REVISION: &[u8] = b"authRevision";
/// In [`META`].
pub const SCHEDULED: &[u8] = b"scheduledCompactRev";
/// See [`SCHEDULED`].
pub const FINISHED: &[u8] = b"finishedCompactRev";

/// Size of a place without the mark for a delete.
const PLACE: usize = 17;

/// The key of a version: its position in the order of all changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RevisionKey {
    pub revision: i64,
    /// Index within the transaction.
    pub sub: i64,
    pub deleted: bool,
}

impl RevisionKey {
    /// The place of a revision as a whole.
    pub fn whole(revision: i64) -> Self {
        Self { revision, sub: 0, deleted: false }
    }

    pub fn encode(self) -> Vec<u8> {
        let mut out = Vec::with_capacity(PLACE + 1);
        self.encode_into(&mut out);
        out
    }

    /// Replaces the content of `out`.
    pub fn encode_into(self, out: &mut Vec<u8>) {
        out.clear();
        out.extend_from_slice(&self.revision.to_be_bytes());
        out.push(b'_');
        out.extend_from_slice(&self.sub.to_be_bytes());
        if self.deleted {
            out.push(b't');
        }
    }

    /// Decodes a place; `None` if the bytes are not one.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (revision, rest) = bytes.split_first_chunk::<8>()?;
        let (sub, mark) = rest.strip_prefix(b"_")?.split_first_chunk::<8>()?;
        let deleted = match mark {
            [] => false,
            [b't'] => true,
            _ => return None,
        };
        let place = Self { revision: i64::from_be_bytes(*revision), sub: i64::from_be_bytes(*sub), deleted };
        (place.revision >= 0 && place.sub >= 0).then_some(place)
    }
}

/// etcd's `leasepb.Lease`.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Lease {
    #[prost(int64, tag = "1")]
    pub id: i64,
    /// The TTL in seconds, as granted.
    #[prost(int64, tag = "2")]
    pub ttl: i64,
    /// The remaining seconds; 0 means the full TTL.
    #[prost(int64, tag = "3")]
    pub remaining: i64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn places_are_etcds_and_come_back() {
        let place = RevisionKey { revision: 0x0102, sub: 3, deleted: true };
        assert_eq!(place.encode(), b"\0\0\0\0\0\0\x01\x02_\0\0\0\0\0\0\0\x03t");
        for place in [place, RevisionKey::whole(7), RevisionKey { deleted: false, ..place }] {
            assert_eq!(RevisionKey::decode(&place.encode()), Some(place));
        }
        for wrong in [&b""[..], b"12345678", b"12345678-12345678", b"12345678_12345678x", b"\xff2345678_12345678"] {
            assert_eq!(RevisionKey::decode(wrong), None, "{wrong:?}");
        }
    }
}
