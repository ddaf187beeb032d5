//! What a leader of placement leaves to the next one, because no report shows it. Without it, the next one would undo moves.
//!
//! | Note | Says |
//! |---|---|
//! | `note spreading` | Load is spread. The stores' usage does not show that: it is low because of the spreading |
//! | `note strength 2 0.64` | Store 2 bears that much of what the others do |
//! | `note leader 7 3` | An administrator has made store 3 the leader of region 7 |

use std::collections::BTreeSet;

use braid_proto::id::{RegionId, StoreId};

use super::load::strain::{MEMORY_MS, STRENGTH_MIN};
use super::map::RegionMap;

/// How every note begins, and no name of a scheduler does.
pub const PREFIX: &str = "note ";

/// The notes that hold now.
pub fn write(map: &RegionMap) -> BTreeSet<String> {
    let spreading = map.balance.spreads().then(|| format!("{PREFIX}spreading"));
    let weak = map.stores().filter(|store| store.strain.strength < 1.0);
    let weak = weak.map(|store| format!("{PREFIX}strength {} {:.2}", store.id.0, store.strain.strength));
    let chosen = map.chosen_leaders.iter().map(|(region, store)| format!("{PREFIX}leader {} {}", region.0, store.0));
    weak.chain(chosen).chain(spreading).collect()
}

/// Takes over one note of an earlier leader. Returns `None` if this version does not know it.
pub fn read(map: &mut RegionMap, note: &str, now_ms: u64) -> Option<()> {
    match note.strip_prefix(PREFIX)?.split(' ').collect::<Vec<_>>()[..] {
        ["spreading"] => map.balance.spreads_until_ms = Some(now_ms + MEMORY_MS),
        ["strength", store, strength] => {
            let id = StoreId(store.parse().ok()?);
            let strength = strength.parse().ok().filter(|strength| (STRENGTH_MIN..=1.0).contains(strength))?;
            map.stores_mut().filter(|store| store.id == id).for_each(|store| store.strain.strength = strength);
        }
        ["leader", region, store] => map.choose_leader(RegionId(region.parse().ok()?), StoreId(store.parse().ok()?)),
        _ => return None,
    }
    Some(())
}
