//! Texts that one process compares with another's. Neighbouring releases run together, so a text can be reworded only over two
//! releases: the first one accepts both spellings, and the second one sends the new spelling.
//!
//! New code decides by a code or a field instead. etcd's error messages are equally fixed, and are in [`crate::error`]. Identifiers, such
//! as metadata keys and the names of states, stay with their messages.

/// Store to caller: the text of the cause `LargeDelete`. Frozen only for `Gate::Since0_8`.
pub const LARGE_DELETE_RUNNING: &str = "a large delete of these keys advances";

/// Store to caller: the text of the cause `MemoryInUse`. Frozen only for `Gate::Since0_8`.
pub const WAITING_FOR_MEMORY: &str = "waiting for memory";

/// Store to proxy: the text of the cause `WatchLimit`. Frozen only for `Gate::Since0_8`.
pub const TOO_MANY_FOLLOWS: &str = "the proxy has too many watch subscriptions";

/// Server to command: begins every rejection by the memory budget.
pub const NO_MEMORY: &str = "braid: not enough memory for this request";

/// Follows [`NO_MEMORY`] if the shortage is temporary.
pub const MEMORY_IN_USE: &str = ": it is in use here or at a store";

/// Proxy to command: begins the error of a request that needs an unresponsive region.
pub const REGION_UNRESPONSIVE: &str = "braid: the request needs region";

/// Store to proxy: begins a region's rejection of restored keys, for example where there are, or were, others.
pub const NOT_RESTORED: &str = "braid: not restored: ";

/// Proxy to command: why a login fails at a cluster that is being filled.
pub const ONLY_ROOT: &str = "braid: this cluster is being filled, and has only its source's user root until it opens";

/// Store to proxy: the text of the cause `OutdatedAuth`. Frozen only for `Gate::Since0_8`.
pub const OUTDATED_AUTH: &str = "braid: users or roles have changed since the request was authorised; send it again";

/// Store to proxy: part of a region's rejection of restored keys while it has a watch.
pub const WATCHED: &str = "A client is watching it";

/// Placement to `braid admin`: marks the rejection of an order for which the leader lacks something that is on its way. Nothing was done,
/// and the command repeats the order.
pub const TOO_EARLY: &str = "try again in a moment";

/// Placement or proxy to `braid admin region check`: the region does not exist.
pub const NO_SUCH_REGION: &str = "there is no such region";

/// Proxy to command: the error of a server that knows no users yet. It tells anyone which members are missing.
pub const USERS_UNKNOWN: &str = "braid: this server has not heard from a leader since it started, so it cannot check rights; \
                                 give --endpoints its --listen-peer-urls instead";

/// The end of the placeholder peer URL that a proxy has in the member list. The domain `invalid` never resolves.
pub const PROXY_PEER_URL_SUFFIX: &str = ".proxy.invalid:2380";

/// Placement to the console's region map (`map.js`): begins an operator's step, which ends with `on` and the store.
pub const STEP_ADD_LEARNER: &str = "add learner";

/// Placement to the console's region map: an operator's step, followed by the store.
pub const STEP_REMOVE_PEER: &str = "remove peer on";

/// Placement to the console's region map: an operator's step, followed by the store.
pub const STEP_TRANSFER_LEADER: &str = "transfer leader to";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frozen_texts_are_unchanged() {
        assert_eq!(LARGE_DELETE_RUNNING, "a large delete of these keys advances");
        assert_eq!(WAITING_FOR_MEMORY, "waiting for memory");
        assert_eq!(NO_MEMORY, "braid: not enough memory for this request");
        assert_eq!(MEMORY_IN_USE, ": it is in use here or at a store");
        assert_eq!(REGION_UNRESPONSIVE, "braid: the request needs region");
        assert_eq!(NOT_RESTORED, "braid: not restored: ");
        assert_eq!(WATCHED, "A client is watching it");
        assert_eq!(TOO_EARLY, "try again in a moment");
        assert_eq!(NO_SUCH_REGION, "there is no such region");
        assert_eq!(
            USERS_UNKNOWN,
            "braid: this server has not heard from a leader since it started, so it cannot check rights; \
             give --endpoints its --listen-peer-urls instead"
        );
        assert_eq!(PROXY_PEER_URL_SUFFIX, ".proxy.invalid:2380");
        assert_eq!(STEP_ADD_LEARNER, "add learner");
        assert_eq!(STEP_REMOVE_PEER, "remove peer on");
        assert_eq!(STEP_TRANSFER_LEADER, "transfer leader to");
    }
}
