//! `braid admin store drain`: starts or stops draining a store, and can follow the drain.

use anyhow::{Result, anyhow, bail};
use braid_planner::failure_domains;
use braid_proto::id::StoreId;
use braid_proto::pb::{RegionListRequest, SchedulerListRequest, Setting, StoreSetRequest};

use super::list::{self, StoreList};
use super::view::{StoreShow, StoreStateView};
use crate::args::types::OutputFormat;
use crate::args::{ConfirmArgs, WaitArgs};
use crate::confirm::{confirm, confirm_or_warn};
use crate::connection::AdminSession;
use crate::follow::{TaskState, follow};
use crate::output::print;
use crate::scheduler::settings::value_of;
use crate::table::count;

mod space;

/// The progress of one store, or the store once it is empty.
type DrainState = TaskState<Result<StoreStateView>>;

/// A store that has been unresponsive for this many seconds gets no replicas, although it still counts as up.
const SILENT_SECONDS: u64 = 3;

/// Starts draining `chosen`, which are in `stores`: all or none. Returns them as they are then, or with `wait` once all are empty.
///
/// A removed store among them is emptied by repair, and is only waited for: until then, its regions cannot spare another voter.
pub async fn begin(
    connection: &mut AdminSession,
    output: OutputFormat,
    stores: &StoreList,
    chosen: Vec<&StoreStateView>,
    wait: WaitArgs,
    yes: ConfirmArgs,
) -> Result<Vec<StoreStateView>> {
    let (removed, chosen): (Vec<_>, Vec<_>) = chosen.into_iter().partition(|store| store.is_removed());
    let removed: Vec<&StoreStateView> = removed.into_iter().filter(|store| !is_rebuilt(store)).collect();
    if !chosen.is_empty() {
        start(connection, stores, &chosen, yes).await?;
    }
    if !wait.wait {
        let stores = list::run(connection).await?;
        return chosen.iter().map(|store| stores.by_id(store.id).cloned()).collect();
    }
    let titles: Vec<String> = chosen.iter().chain(&removed).map(|store| store.title()).collect();
    let what = format!("the drain of {}", titles.join(" and "));
    let ended = follow(connection, output, wait.timeout, &what, async |connection: &mut AdminSession| {
        let stores = list::run(connection).await?;
        let drains = chosen.iter().map(|store| task_state(stores.by_id(store.id).cloned()));
        let rebuilds = removed.iter().filter_map(|before| rebuild_state(before, stores.by_id(before.id).ok()?));
        Ok(combined_state(drains.chain(rebuilds)))
    });
    ended.await?
}

/// Asks about the risks, and starts the drains.
async fn start(
    connection: &mut AdminSession,
    stores: &StoreList,
    chosen: &[&StoreStateView],
    yes: ConfirmArgs,
) -> Result<()> {
    let ids: Vec<u64> = chosen.iter().map(|store| store.id).collect();
    let titles: Vec<String> = chosen.iter().map(|store| store.title()).collect();
    let settings = connection.query(SchedulerListRequest {}).await?.settings;
    let (replicas, command) = (value_of(&settings, "replicas")?.parse()?, format!("drain {}", titles.join(" and ")));
    if let Some(risk) = risk(stores, &ids, replicas) {
        confirm(yes.yes, &command, &risk)?;
    }
    // A command may repeat a drain, only to follow it.
    if chosen.iter().any(|store| store.drain.is_none())
        && let Some(risk) = risk_to_space(connection, stores, &ids, replicas, &settings).await?
    {
        confirm(yes.yes, &command, &risk)?;
    }
    if let Some(risk) = risk_to_failure_domains(stores, &ids, replicas, value_of(&settings, "location-labels")?) {
        confirm_or_warn(yes.yes, &command, &risk)?;
    }
    // None of them may receive what another one gives away, so all begin before the first one is followed.
    let mut begun = Vec::new();
    for store in chosen {
        if let Err(refused) = set(connection, store.id, true).await {
            for id in begun {
                set(connection, id, false).await?;
            }
            return Err(refused);
        }
        begun.extend(store.drain.is_none().then_some(store.id));
    }
    Ok(())
}

pub async fn stop(connection: &mut AdminSession, output: OutputFormat, id: u64) -> Result<()> {
    set(connection, id, false).await?;
    print(output, &StoreShow { store: list::run(connection).await?.by_id(id)?.clone() })
}

async fn set(connection: &mut AdminSession, id: u64, drain: bool) -> Result<()> {
    let what = format!("{} {}", if drain { "drain" } else { "stop the drain of" }, StoreId(id));
    connection.execute(StoreSetRequest { store_id: id, drain: Some(drain), ..Default::default() }, what).await?;
    Ok(())
}

/// A warning if the other stores lack the space for the replicas on the stores `ids`.
async fn risk_to_space(
    connection: &mut AdminSession,
    stores: &StoreList,
    ids: &[u64],
    replicas: usize,
    settings: &[Setting],
) -> Result<Option<String>> {
    let mut regions = Vec::new();
    let is_emptied = |store: &&StoreStateView| ids.contains(&store.id) || store.drain.is_some() || store.is_removed();
    for store_id in stores.stores.iter().filter(is_emptied).filter(|store| store.replicas > 0).map(|store| store.id) {
        regions.extend(connection.query(RegionListRequest { store_id, ..Default::default() }).await?.regions);
    }
    let map = stores.topology(value_of(settings, "location-labels")?);
    let reserve = value_of(settings, "space-reserve")?.parse()?;
    Ok(space::DrainEstimate { stores, map: &map, drained: ids, replicas, reserve }.risk(&regions))
}

/// A warning if regions can survive the loss of a zone with the stores `ids`, but not without them, or only with stores that take no
/// replicas now.
fn risk_to_failure_domains(stores: &StoreList, ids: &[u64], replicas: usize, location_labels: &str) -> Option<String> {
    let serving = || stores.stores.iter().filter(|store| !store.is_removed() && store.drain.is_none());
    let location_labels: Vec<String> = location_labels.split(',').map(str::to_owned).collect();
    let label =
        failure_domains::widest(&location_labels, &serving().map(StoreStateView::location).collect::<Vec<_>>())?;
    let is_worse_among = |counts: &dyn Fn(&StoreStateView) -> bool| {
        let (drained, others): (Vec<_>, Vec<_>) = serving().partition(|store| ids.contains(&store.id));
        let after: Vec<_> = others.into_iter().filter(|store| counts(store)).map(StoreStateView::location).collect();
        let before: Vec<_> = drained.into_iter().map(StoreStateView::location).chain(after.iter().copied()).collect();
        let can_spread = |stores| failure_domains::can_spread(label, stores, replicas);
        after.len() >= replicas && can_spread(&before) && !can_spread(&after)
    };
    let outcome =
        format!("will have a majority of its replicas in one {label}, and become unavailable if that is lost.");
    if is_worse_among(&|_| true) {
        return Some(format!("Every region {outcome}"));
    }
    let takes =
        |store: &StoreStateView| store.is_up() && store.seconds_since_heartbeat < SILENT_SECONDS && !store.is_full;
    let absent = serving().filter(|store| !ids.contains(&store.id) && !takes(store));
    let absent = absent.map(StoreStateView::title).collect::<Vec<_>>().join(", ");
    is_worse_among(&takes).then(|| {
        format!("The drain waits while {absent} is unresponsive or full. After its permanent removal, every region {outcome}")
    })
}

/// A warning if too few of the remaining stores respond. If there are too few remaining stores at all, placement rejects the drain.
fn risk(stores: &StoreList, ids: &[u64], replicas: usize) -> Option<String> {
    let stays = |store: &&StoreStateView| !ids.contains(&store.id) && store.drain.is_none();
    let with = |states: &'static [&'static str]| {
        stores.stores.iter().filter(stays).filter(move |store| states.contains(&store.state.as_str())).count()
    };
    let (up, silent) = (with(&["up"]), with(&["disconnected"]));
    (up < replicas && up + silent >= replicas).then(|| {
        format!(
            "Only {up} other stores respond, and each region has {replicas} replicas: the drain cannot finish until another store is up."
        )
    })
}

/// The progress of several drains. They have ended once all stores are empty at the same time: a drain that is over can still be stopped,
/// and then its store fills up again.
fn combined_state(states: impl Iterator<Item = DrainState>) -> TaskState<Result<Vec<StoreStateView>>> {
    let (mut empty, mut shares, mut said, mut has_estimate) = (Vec::new(), 0.0, Vec::new(), false);
    for state in states {
        match state {
            TaskState::Ended(Ok(store)) => empty.push(store),
            TaskState::Ended(Err(error)) => return TaskState::Ended(Err(error)),
            TaskState::Running { share, said: of_it, has_estimate: has_one } => {
                has_estimate |= has_one;
                shares += share;
                said.push(of_it);
            }
        }
    }
    if said.is_empty() {
        return TaskState::Ended(Ok(empty));
    }
    let share = (shares + empty.len() as f64) / (said.len() + empty.len()) as f64;
    TaskState::Running { share, said: said.join("; "), has_estimate }
}

/// The progress, the drained store, or why the drain will not finish.
fn task_state(store: Result<StoreStateView>) -> DrainState {
    let store = match store {
        Ok(store) => store,
        Err(error) => return TaskState::Ended(Err(error)),
    };
    match &store.drain {
        _ if store.is_removed() => TaskState::Ended(Err(anyhow!("{} was removed in the meantime", store.title()))),
        None => TaskState::Ended(stopped(&store)),
        Some(drain) if drain.is_done() => TaskState::Ended(Ok(store)),
        Some(drain) => TaskState::Running {
            share: drain.share(),
            said: format!("{}: {}", store.title(), drain.shown()),
            has_estimate: drain.seconds_left.is_some(),
        },
    }
}

/// The progress of the repair of a removed store since `before`; `None` once it has ended.
fn rebuild_state(before: &StoreStateView, now: &StoreStateView) -> Option<DrainState> {
    let left = if now.unknown.is_empty() {
        format!("{} left", count(now.replicas.into(), "replica"))
    } else {
        now.unknown.clone()
    };
    let share = f64::from(before.replicas.saturating_sub(now.replicas)) / f64::from(before.replicas.max(1));
    let said = format!("{} is removed: {left}", now.title());
    (!is_rebuilt(now)).then_some(TaskState::Running { share, said, has_estimate: false })
}

fn is_rebuilt(removed: &StoreStateView) -> bool {
    removed.replicas == 0 && removed.unknown.is_empty()
}

fn stopped(store: &StoreStateView) -> Result<StoreStateView> {
    bail!("the drain of {} was stopped in the meantime", store.title())
}

#[cfg(test)]
mod tests {
    use braid_proto::pb::DrainProgress;

    use super::*;
    use crate::store::view::tests::store;

    fn drain(replicas_left: u32) -> Option<DrainProgress> {
        Some(DrainProgress { replicas_at_start: 4, replicas_left, ..Default::default() })
    }

    #[test]
    fn it_is_followed_until_the_store_is_empty() {
        assert!(matches!(task_state(Ok(store(4, "up", drain(1)))), TaskState::Running { share: 0.75, .. }));
        assert!(matches!(task_state(Ok(store(4, "up", drain(0)))), TaskState::Ended(Ok(_))));
        let ends = [
            ("up", None, "the drain of store-4 (s4) was stopped"),
            ("removed", drain(1), "was removed in the meantime"),
        ];
        for (state, drain, why) in ends {
            let TaskState::Ended(Err(error)) = task_state(Ok(store(4, state, drain))) else { panic!("{why}") };
            assert!(error.to_string().contains(why), "{error}");
        }
    }

    #[test]
    fn a_removed_store_is_followed_until_it_is_known_to_be_empty() {
        let before = store(4, "removed", None);
        let state = |replicas, unknown: &str| {
            let now = StoreStateView { replicas, unknown: unknown.to_owned(), ..before.clone() };
            combined_state(rebuild_state(&before, &now).into_iter())
        };
        assert!(
            matches!(state(2, ""), TaskState::Running { said, .. } if said == "store-4 (s4) is removed: 2 replicas left")
        );
        assert!(matches!(state(0, "the leader is new"), TaskState::Running { .. }));
        assert!(matches!(state(0, ""), TaskState::Ended(Ok(stores)) if stores.is_empty()));
    }

    #[test]
    fn several_have_to_be_empty_at_the_same_time() {
        let all = |first, second| {
            combined_state([store(5, "up", first), store(4, "up", second)].into_iter().map(Ok).map(task_state))
        };
        assert!(matches!(all(drain(0), drain(2)), TaskState::Running { share: 0.75, .. }));
        assert!(matches!(all(drain(0), drain(0)), TaskState::Ended(Ok(stores)) if stores.len() == 2));
        let TaskState::Ended(Err(error)) = all(None, drain(2)) else { panic!("the first one is in use again") };
        assert_eq!(error.to_string(), "the drain of store-5 (s5) was stopped in the meantime");
    }

    #[test]
    fn the_last_store_of_a_third_zone_is_worth_a_question() {
        let asks = |zones: &str| {
            let in_zone = |(id, zone): (u64, char)| StoreStateView {
                labels: [("zone".to_owned(), zone.to_string())].into(),
                ..store(id, "up", None)
            };
            let stores = (1..).zip(zones.chars()).map(in_zone).collect();
            risk_to_failure_domains(&StoreList { stores, ..StoreList::default() }, &[1], 3, "zone,rack").is_some()
        };
        assert!(asks("caab"));
        assert_eq!(["aabc", "abcd", "aabb", "aaaa", "abc"].map(asks), [false; 5]);
    }

    #[test]
    fn a_drain_that_has_to_wait_for_its_zone_is_worth_a_question() {
        let asks = |drained, change: fn(&mut StoreStateView)| {
            let in_zone = |(id, zone): (u64, char)| StoreStateView {
                labels: [("zone".to_owned(), zone.to_string())].into(),
                ..store(id, "up", None)
            };
            let mut stores: Vec<StoreStateView> = (1..).zip("aaabcc".chars()).map(in_zone).collect();
            change(&mut stores[5]);
            risk_to_failure_domains(&StoreList { stores, ..StoreList::default() }, &[drained], 3, "zone")
        };
        assert_eq!(asks(5, |_| {}), None);
        let silent = asks(5, |store| store.seconds_since_heartbeat = 3).unwrap();
        assert!(silent.starts_with("The drain waits while store-6 (s6) is unresponsive or full."), "{silent}");
        assert!(asks(5, |store| store.is_full = true).is_some());
        assert_eq!(asks(1, |store| store.is_full = true), None, "zone a has other stores");
    }

    #[test]
    fn too_few_that_answer_is_worth_a_question() {
        let cluster = |states: &[&str]| {
            let stores = states.iter().enumerate().map(|(at, state)| store(at as u64 + 1, state, None)).collect();
            risk(&StoreList { stores, ..StoreList::default() }, &[1], 3)
        };
        assert_eq!(cluster(&["up", "up", "up", "up"]), None);
        assert_eq!(cluster(&["up", "up", "up"]), None, "placement refuses that");
        assert!(cluster(&["up", "up", "up", "disconnected"]).unwrap().starts_with("Only 2 other stores respond"));
    }
}
