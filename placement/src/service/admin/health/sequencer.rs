//! Problems that affect the whole cluster: it has not started, no revisions are assigned, placement is older than the data, or
//! the schedulers are not running.

use std::time::Duration;

use braid_planner::StoreState;
use braid_proto::id::Revision;
use braid_proto::{alarm, elections};

use super::{Findings, Scene, regions};

/// A sequencer starts faster than this.
const STALLED: Duration = Duration::from_secs(5);

pub fn look(scene: &Scene<'_>, found: &mut Findings) {
    let status = scene.shared.sequencer.status();
    if let Some(why) = status.behind {
        found.outage(format!("the sequencer has stopped: {why}"));
    } else if let Some((time, why)) = status.stalled.filter(|(time, _)| *time >= elections::outlast(STALLED)) {
        found.outage(format!("nothing can be written: no revision has been assigned for {} s: {why}", time.as_secs()));
    }
    if status.serving {
        stores_ahead(scene, status.revision, found);
    }
    let waiting_for = &scene.waiting_for;
    if !waiting_for.is_empty() {
        found.outage(format!("the cluster has not begun: {waiting_for}; start the stores that are missing"));
        return;
    }
    // A warning would tell scripts that availability is not at risk, which only the reports of all regions show (rule K2).
    if let Some(gaps) = regions::awaited(scene) {
        found.error(format!(
            "it is not known yet whether all keys can be read and written: placement's leader is new, and has no \
             report on some ({gaps}); ask again in a few seconds"
        ));
    }
    if let Err(why) = scene.dispatch().ready() {
        found.warning(format!("nothing is scheduled yet: {why}"));
    }
}

/// Finds data at revisions that were never assigned. Reads do not see it, and its regions accept no writes.
fn stores_ahead(scene: &Scene<'_>, assigned: Revision, found: &mut Findings) {
    // Restores and migrations load keys before the sequencer moves beyond them, and have findings of their own.
    if scene.shared.replica.read(|state| state.roll().alarms.iter().any(alarm::closes)) {
        return;
    }
    let stores = scene.map().stores().filter(|store| store.state != StoreState::Removed);
    let newest = stores.filter_map(|store| Some((scene.memory.presence.stats(store.id)?.newest_revision, store.id)));
    if let Some((newest, store)) = newest.max().filter(|(newest, _)| *newest > assigned.0) {
        found.outage(format!(
            "{} has data up to revision {newest}, but placement has only assigned revisions up to {}, so reads are out of \
             date and writes fail: put placement's newest folders back, or restore an earlier backup into a new \
             cluster; a backup that is made now lacks the newer data",
            scene.name(store),
            assigned.0
        ));
    }
}
