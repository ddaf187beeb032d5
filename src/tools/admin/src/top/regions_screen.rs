//! The second screen: where regions are, and what is moving.

use braid_control::pb::RegionState;
use braid_proto::pb::Region;
use bytes::Bytes;

use super::last_state::LastState;
use super::layout::{LineStyle, ScreenSection};
use crate::operator::view::OperatorView;
use crate::region::view::RegionStateView;
use crate::store::view::StoreStateView;

/// The sections of the screen, in lines of at most `room` characters. The last section has the regions, starting with the one that holds
/// `top`.
pub fn sections(known: &LastState, top: &Bytes, room: usize) -> Vec<ScreenSection> {
    let Some(places) = &known.places else { return Vec::new() };
    let places = &places.what;
    let mut stores = StoreStateView::live_table();
    places.stores.iter().for_each(|store| store.live_row(&mut stores));
    let mut moves = OperatorView::table();
    places.operators.iter().for_each(|operator| operator.row(&mut moves));
    let shown: Vec<RegionStateView> = from(known, top).map(RegionStateView::from).collect();
    let mut regions = RegionStateView::live_table();
    shown.iter().for_each(|region| region.live_row(&mut regions));
    let moving = places.operators.iter().map(|_| LineStyle::Plain);
    vec![
        ScreenSection::new(LineStyle::Title, "Stores").with_table(
            &stores,
            places.stores.iter().map(of_store),
            "There are no stores.",
            room,
        ),
        ScreenSection::new(LineStyle::Title, "Moving").with_table(&moves, moving, "Nothing is moving.", room),
        ScreenSection::new(LineStyle::Title, "Regions").with_table(
            &regions,
            shown.iter().map(of_region),
            "No regions are known yet.",
            room,
        ),
    ]
}

/// The known regions, starting with the one that holds `top`.
pub fn from<'a>(known: &'a LastState, top: &'a Bytes) -> impl Iterator<Item = &'a RegionState> {
    let regions = known.places.iter().flat_map(|places| &places.what.regions);
    regions.skip_while(move |state| region(state).is_some_and(|region| !region.end.is_empty() && region.end <= *top))
}

pub fn region(state: &RegionState) -> Option<&Region> {
    state.report.as_ref()?.region.as_ref()
}

fn of_store(store: &StoreStateView) -> LineStyle {
    match (store.is_up() && !store.is_full, &store.drain) {
        (false, _) => LineStyle::Error,
        (true, Some(_)) => LineStyle::Warning,
        (true, None) => LineStyle::Plain,
    }
}

fn of_region(region: &RegionStateView) -> LineStyle {
    match (region.has_leader(), region.is_whole()) {
        (false, _) => LineStyle::Error,
        (true, false) => LineStyle::Warning,
        (true, true) => LineStyle::Plain,
    }
}
