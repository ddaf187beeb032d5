//! The credential of peer ports (docs/decisions/tls-and-credential.md). It has no entries of its own, but follows from users and the cluster version.
//!
//! | State | Credential |
//! |---|---|
//! | Authentication is enabled, and the version is 0.7 or later | Required. Stored by the entry that made this true |
//! | Otherwise | Not required. Derived from the newest token key, so that processes can get it beforehand |
//!
//! So there is no moment in which users exist without it, whichever entry brings them, and wherever a leader crashes.

use braid_proto::cluster_version::Release;
use braid_proto::pb::PeerAccess;
use ring::hmac;

use super::PlacementState;
use super::rows::StateRow;

/// The first cluster version that has the credential. Entries from before it must still be applied without one, or members that apply them
/// at different times would derive different credentials.
const FIRST_VERSION: Release = Release::new(0, 7);
/// Bytes of a quota's id. Among 1,000 quotas, two share an id with a probability of 2 in a billion.
const QUOTA_ID_BYTES: usize = 6;

impl PlacementState {
    pub fn peer_access(&self) -> PeerAccess {
        PeerAccess {
            generation: self.generation().0,
            users_version: self.users.version(),
            is_required: !self.credential.is_empty(),
            credential: self.peer_credential(),
        }
    }

    /// The credential that is required, or would be. Empty if authentication was never enabled.
    pub fn peer_credential(&self) -> String {
        match self.users.token_keys().last().filter(|_| self.credential.is_empty()) {
            Some(key) => hex::encode(sign(&key.secret, b"peer credential")),
            None => self.credential.clone(),
        }
    }

    /// The id that stands for the prefix of a quota in metrics: the quota's name, or else a hash. Without the credential, a guessed
    /// prefix cannot be checked against the hash.
    pub fn quota_id(&self, prefix: &[u8]) -> String {
        let hash = || hex::encode(&sign(self.peer_credential().as_bytes(), prefix).as_ref()[..QUOTA_ID_BYTES]);
        self.quota_names.get(prefix).cloned().unwrap_or_else(hash)
    }

    /// Stores or drops the credential after an entry. Returns its row if that has changed.
    pub(super) fn update_credential(&mut self) -> Option<StateRow> {
        let is_required = self.users.is_enabled() && self.version.0 >= FIRST_VERSION;
        if is_required != self.credential.is_empty() {
            return None;
        }
        self.credential = if is_required { self.peer_credential() } else { String::new() };
        Some(StateRow::Credential)
    }
}

fn sign(secret: &[u8], message: &[u8]) -> hmac::Tag {
    hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, secret), message)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use braid_common::peer_credential::parse;
    use braid_control::pb::placement_command::Op;
    use braid_control::pb::user_change::Change;
    use braid_control::pb::{FoundCluster, TokenKey, UserChange};
    use braid_proto::cluster_version::ClusterVersion;
    use braid_proto::etcd::etcdserverpb::{
        AuthDisableRequest, AuthEnableRequest, AuthUserAddRequest, AuthUserGrantRoleRequest,
    };

    use super::*;

    /// A state that is loaded from its rows after every entry.
    #[derive(Default)]
    struct Restarting {
        state: PlacementState,
        rows: BTreeMap<Vec<u8>, Vec<u8>>,
    }

    impl Restarting {
        fn with_root(version: ClusterVersion) -> Self {
            let mut this = Self::default();
            this.apply(Op::FoundCluster(FoundCluster {
                cluster_id: 1,
                version: version.to_wire(),
                ..Default::default()
            }));
            let (user, role) = ("root".to_owned(), "root".to_owned());
            this.change(Change::AddUser(AuthUserAddRequest { name: user.clone(), ..Default::default() }));
            this.change(Change::GrantRole(AuthUserGrantRoleRequest { user, role }));
            this
        }

        fn apply(&mut self, op: Op) -> PeerAccess {
            for row in self.state.apply(op).1 {
                self.rows.insert(row.key(), self.state.value(&row));
            }
            self.state = PlacementState::load(&self.rows).expect("its own rows");
            self.state.peer_access()
        }

        fn change(&mut self, change: Change) -> PeerAccess {
            self.apply(Op::ChangeUsers(UserChange { change: Some(change) }))
        }

        fn add_key(&mut self, secret: &'static str) -> PeerAccess {
            self.change(Change::TokenKey(TokenKey { secret: secret.into(), ..TokenKey::default() }))
        }
    }

    #[test]
    fn the_offered_credential_is_required_for_as_long_as_authentication_is_enabled() {
        let mut member = Restarting::with_root(ClusterVersion::CURRENT);
        let offered = member.add_key("first");
        assert!(!offered.is_required && parse(&offered.credential).is_some());
        for required in [member.change(Change::Enable(AuthEnableRequest {})), member.add_key("weekly")] {
            assert_eq!((required.is_required, &required.credential), (true, &offered.credential));
        }
        let id = member.state.quota_id(b"/a/");
        assert!(!member.change(Change::Disable(AuthDisableRequest {})).is_required);
        member.add_key("second");
        assert_ne!(member.change(Change::Enable(AuthEnableRequest {})).credential, offered.credential);
        assert_ne!(member.state.quota_id(b"/a/"), id, "an id depends on the secret");
    }

    #[test]
    fn the_rise_requires_the_credential_that_was_known_before_it() {
        let mut member = Restarting::with_root(ClusterVersion::INITIAL);
        member.add_key("first");
        let before = member.change(Change::Enable(AuthEnableRequest {}));
        assert!(!before.is_required && !member.rows.contains_key(&StateRow::Credential.key()));
        let after = member.apply(Op::RaiseVersion(ClusterVersion::CURRENT.to_wire()));
        assert_eq!(after, PeerAccess { is_required: true, ..before });
    }
}
