//! Creates the keys that sign simple tokens.

use braid_control::pb::TokenKey;
use braid_world::world;

const SECRET_BYTES: usize = 32;

/// A new key. It gets its id when it is applied.
pub fn random_key() -> TokenKey {
    let secret: Vec<u8> = (0..SECRET_BYTES / 8).flat_map(|_| world::random_u64().to_be_bytes()).collect();
    TokenKey { id: 0, secret: secret.into(), since_ms: world::unix_ms() }
}
