//! Processes that keep crashing. Between two crashes they may serve, so no other check notices them.

use braid_proto::id::StoreId;
use braid_world::crashes::RECENT;

use super::{Findings, Kind, Scene};

/// Fewer recent crashes are only events.
const CRASHES_MIN: u32 = 3;

pub fn check(scene: &Scene<'_>, found: &mut Findings) {
    // The last report of a silent store grows old, and it has a finding of its own.
    let stores = scene.records.keys().copied().filter(|id| !scene.is_silent(*id));
    let of_store = |id: StoreId| (scene.name(id), scene.memory.presence.recent_crashes(id));
    let members = scene.members.iter().filter(|member| scene.colocated(member).is_empty());
    let members = members.map(|member| (format!("placement member {}", member.name), member.recent_crashes));
    for (who, crashes) in stores.map(of_store).chain(members).filter(|(_, crashes)| *crashes >= CRASHES_MIN) {
        let minutes = RECENT.as_secs() / 60;
        let text = format!(
            "{who} keeps crashing: it has stopped uncleanly {crashes} times in the last {minutes} minutes; check its log and the system \
             log (out of memory, a failed probe)"
        );
        found.warning(Kind::Crashing, text);
    }
}
