//! The error for a request that needs a region that does not answer. The error names the region, its keys and its stores.
//!
//! The error is not one of etcd's errors, and its code does not look like a temporary problem: etcd's clients repeat reads a hundred times
//! after "unavailable", and their user sees nothing but a timeout.

use std::fmt::{self, Write};
use std::time::Duration;

use braid_proto::frozen_text::REGION_UNRESPONSIVE;
use braid_proto::id::StoreId;
use braid_proto::key::{KeyRange, TAG_LEASE, TAG_USER};
use braid_proto::pb::RefusalCause;
use tonic::Status;

use crate::route_table::Route;

/// The error for a request that needs the region of `route`, which has not answered anyone for `lasts`.
pub fn lost(route: &Route, lasts: Duration) -> Status {
    let seconds = lasts.as_secs_f64().max(0.1);
    let (region, range) = (route.region, DisplayRange(&route.range));
    let mut stores = String::new();
    for peer in route.peers.iter().filter(|peer| !peer.learner) {
        let comma = if stores.is_empty() { "" } else { ", " };
        _ = write!(stores, "{comma}{}", StoreId(peer.store_id));
    }
    RefusalCause::LostRegion.attach_to(Status::failed_precondition(format!(
        "{REGION_UNRESPONSIVE} {region} ({range}), which has not answered for {seconds:.1} s; its stores are \
         {stores}, and braid admin health says what is wrong with them"
    )))
}

/// Whether `status` comes from [`lost`].
pub fn is_lost_region(status: &Status) -> bool {
    RefusalCause::of(status) == RefusalCause::LostRegion
}

/// A range of internal keys, for people.
struct DisplayRange<'a>(&'a KeyRange);

impl fmt::Display for DisplayRange<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "from ")?;
        bound(f, &self.0.start, "the first key")?;
        write!(f, " to ")?;
        bound(f, &self.0.end, "the last key")
    }
}

fn bound(f: &mut fmt::Formatter<'_>, internal: &[u8], unbounded: &str) -> fmt::Result {
    match internal {
        [] => f.write_str(unbounded),
        [TAG_USER, key @ ..] => write!(f, "\"{}\"", key.escape_ascii()),
        [TAG_LEASE, id @ ..] => {
            f.write_str("lease ")?;
            id.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
        }
        other => write!(f, "internal key {}", other.escape_ascii()),
    }
}

#[cfg(test)]
mod tests {
    use braid_proto::key::{lease_key, user_key};
    use braid_proto::pb::{Peer, Region};

    use super::*;

    #[test]
    fn the_region_is_named_with_what_it_holds() {
        let peers = vec![Peer::voter(1, 3), Peer { learner: true, ..Peer::voter(2, 4) }, Peer::voter(3, 5)];
        let region = Region { id: 7, start: lease_key(0x2a << 56), end: user_key(b"/b\n"), peers, epoch: None };
        let status = lost(&Route::new(region, StoreId::INVALID), Duration::from_millis(4_200));
        assert!(is_lost_region(&status) && !is_lost_region(&Status::failed_precondition("no")));
        let named = "region r7 (from lease 2a00000000000000 to \"/b\\n\"), which has not answered for 4.2 s; its stores are s3, s5,";
        assert!(status.message().contains(named), "{}", status.message());
        assert_eq!(DisplayRange(&KeyRange::default()).to_string(), "from the first key to the last key");
    }
}
