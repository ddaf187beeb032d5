//! Silent, removed, slow and lagging stores, and too few stores.

use braid_planner::{StoreState, StoreView};
use braid_proto::text::counted;

use super::impact::Impact;
use super::{Findings, Kind, Scene, namesakes};

/// A store that needs this long to apply an entry is reported. A burst of writes takes less.
const APPLY_LAG_SECONDS: u32 = 5;

pub fn check(scene: &Scene<'_>, found: &mut Findings) {
    let (config, map) = (&scene.settings().config, scene.map());
    // For silent stores whose name another store has, there is a finding of its own.
    let replaced = &scene.dispatch().planner().config().namesakes.replaced;
    map.stores().filter(|store| !replaced.contains_key(&store.id)).for_each(|store| silent(scene, store, found));
    let names = namesakes::findings(scene.shared, scene.memory, |id| scene.name(id));
    names.into_iter().for_each(|text| found.warning(Kind::StoreName, text));
    let in_service = map.in_service().count();
    // Silent stores have findings of their own. Others are needed only once they are lost.
    let (now_ms, down_ms_max) = (scene.dispatch().now_ms(), config.store_down_ms_max);
    let may_return = |store: &&StoreView| !store.is_up() && !store.is_lost(now_ms, down_ms_max);
    if in_service + map.stores().filter(may_return).count() < config.replicas && map.stores().next().is_some() {
        found.warning(
            Kind::TooFewStores,
            format!(
                "{} in service, {} as many: add stores",
                counted(in_service, "store is", "stores are"),
                counted(config.replicas, "replica of a region needs", "replicas of a region need")
            ),
        );
    }
    for (store, slow) in map.stores().filter_map(|store| Some((store, store.slow?))) {
        found.warning(Kind::StoreSlow, format!("{} {slow}", scene.name(store.id)));
    }
    for store in map.stores().filter(|store| store.is_up()) {
        let seconds = scene.memory.presence.pace(store.id).apply_lag_ms / 1_000;
        if seconds >= APPLY_LAG_SECONDS {
            found.warning(Kind::StoreLags, format!(
                "{} lags {seconds} s in applying writes, and a failover to it would take as long: check its disk and CPU, or add memory",
                scene.name(store.id)
            ));
        }
    }
}

fn silent(scene: &Scene<'_>, store: &StoreView, found: &mut Findings) {
    let (id, name, held) = (store.id, scene.name(store.id), store.replicas.len());
    match store.state {
        StoreState::Up => {}
        StoreState::Removed if held == 0 => {}
        StoreState::Removed => {
            found.warning(
                Kind::StoreRemoved,
                format!(
                    "{name} has been removed, and {} on it until the repair ends",
                    counted(held, "region depends", "regions depend")
                ),
            );
        }
        _ if !scene.is_silent(id) => {}
        // The finding about the placement member in the same process says it.
        _ if scene.members.iter().any(|member| !member.silent.is_empty() && scene.is_colocated(id, member)) => {}
        _ if !scene.dispatch().may_need(id) => {
            let remove = format!(", or remove it with `braid admin store remove {id}`");
            let remove = if scene.is_long_silent(id) { remove.as_str() } else { "" };
            found.warning(Kind::StoreDown, format!("{name} is down, and holds no replicas: restart it{remove}"));
        }
        _ => {
            let impact = Impact::of(scene, &[store]);
            found.add(
                Kind::StoreDown,
                impact.rank(),
                format!("{name} is down. {}. {}", impact.cure("the others"), impact.since),
            );
        }
    }
}
