//! What a leader takes from the replicated state.

use std::collections::HashMap;

use braid_proto::pb::placement_command::Op;
use braid_proto::pb::{FirstRegions, SetScheduling};

use super::*;

#[test]
fn a_setting_of_a_newer_version_does_not_undo_the_others() {
    let (mut state, setup, now) = (State::default(), Setup::new(3), Instant::now());
    let settings = [("replicas", "5"), ("location-labels", "dc"), ("of-a-newer-version", "7")];
    let settings = HashMap::from(settings.map(|(name, value)| (name.to_owned(), value.to_owned())));
    state.apply(Op::SetScheduling(SetScheduling { settings, ..SetScheduling::default() }));
    let mut dispatch = Dispatch::new(&setup, [], now);
    dispatch.sync(&state, &Presence::new(now), &setup.defaults);
    assert_eq!(
        (dispatch.settings().config.replicas, dispatch.planner().map().location_labels()),
        (5, &["dc".to_owned()][..])
    );
}

#[test]
fn the_leader_that_has_founded_the_cluster_knows_its_first_borders() {
    let (mut state, setup, now) = (State::default(), Setup::new(3), Instant::now());
    let mut dispatch = Dispatch::new(&setup, [], now);
    dispatch.sync(&state, &Presence::new(now), &setup.defaults);
    let regions = vec![Region { id: 1, start: "m".into(), ..Region::default() }];
    state.apply(Op::FirstRegions(FirstRegions { regions }));
    dispatch.sync(&state, &Presence::new(now), &setup.defaults);
    assert!(dispatch.planner().map().first_borders.contains(&b"m"[..]));
}
