//! Exhaustive searches of a model, for its tests.

use std::fmt::Debug;
use std::hash::Hash;

use stateright::{Checker, HasDiscoveries, Model};

/// Visits every reachable state. Panics with a counterexample if a property fails, or if an expected situation never occurs.
pub fn assert_holds<M>(model: M)
where
    M: Model<State: Clone + Debug + Eq + Hash + Send + Sync, Action: Clone + Debug + Eq>
        + Debug
        + Send
        + Sync
        + 'static,
{
    let checker = model.checker().finish_when(HasDiscoveries::AnyFailures).spawn_bfs().join();
    println!("{} states: {:?}", checker.unique_state_count(), checker.model());
    checker.assert_properties();
}

/// Panics unless `property` fails, and `is_cause` accepts an action of the counterexample. Prints that counterexample.
pub fn assert_fails<M>(model: M, property: &'static str, is_cause: impl Fn(&M::Action) -> bool)
where
    M: Model<State: Clone + Debug + Eq + Hash + Send + Sync, Action: Clone + Debug + Eq>
        + Debug
        + Send
        + Sync
        + 'static,
{
    let checker = model.checker().finish_when(HasDiscoveries::AnyOf([property].into())).spawn_bfs().join();
    let (model, holds) = (checker.model(), checker.model().property(property).condition);
    // The checker's path may continue after the first state that breaks the property.
    let actions = checker.discovery(property).map(|path| {
        let steps = path.into_vec().into_iter().take_while(|(state, _)| holds(model, state));
        steps.filter_map(|(_, action)| action).collect::<Vec<_>>()
    });
    let report = format!("{model:?}\n  against {property:?}: {actions:?}");
    println!("{report}");
    assert!(actions.is_some_and(|actions| actions.iter().any(is_cause)), "{report}");
}
