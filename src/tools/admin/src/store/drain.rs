//! `braid admin store drain`: starts or stops draining a store, and can follow the drain.

use anyhow::{Result, anyhow, bail};
use braid_control::pb::dry_run_request::Order;
use braid_control::pb::{DrainStores, StoreSetRequest};
use braid_proto::id::StoreId;

use super::list;
use super::view::{StoreShow, StoreStateView};
use crate::args::types::OutputFormat;
use crate::args::{ConfirmArgs, WaitArgs};
use crate::connection::AdminSession;
use crate::dry_run;
use crate::follow::{TaskState, follow};
use crate::output::print;
use crate::table::count;

/// The progress of one store, or the store once it is empty.
type DrainState = TaskState<Result<StoreStateView>>;

/// Starts draining `chosen`: all or none. Returns them as they are then, or with `wait` once all are empty.
///
/// A removed store among them is emptied by repair, and is only waited for: until then, its regions cannot spare another voter.
pub async fn begin(
    connection: &mut AdminSession,
    output: OutputFormat,
    chosen: Vec<&StoreStateView>,
    wait: WaitArgs,
    yes: ConfirmArgs,
) -> Result<Vec<StoreStateView>> {
    let (removed, chosen): (Vec<_>, Vec<_>) = chosen.into_iter().partition(|store| store.is_removed());
    let removed: Vec<&StoreStateView> = removed.into_iter().filter(|store| !is_rebuilt(store)).collect();
    if !chosen.is_empty() {
        start(connection, &chosen, yes).await?;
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
async fn start(connection: &mut AdminSession, chosen: &[&StoreStateView], yes: ConfirmArgs) -> Result<()> {
    if !yes.yes {
        let titles: Vec<String> = chosen.iter().map(|store| store.title()).collect();
        let what = format!("drain {}", titles.join(" and "));
        let order = Order::Drain(DrainStores { store_ids: chosen.iter().map(|store| store.id).collect() });
        dry_run::confirm_risks(&what, &dry_run::accepted(connection, order, &what).await?)?;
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
    use braid_control::pb::DrainProgress;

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
}
