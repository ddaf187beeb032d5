//! The second screen: where regions are, and what is moving.

use braid_proto::pb::{Region, RegionState};
use bytes::Bytes;

use super::known::LastState;
use super::picture::{Section, Tone};
use crate::operator::view::OperatorView;
use crate::region::view::RegionView;
use crate::store::view::StoreView;

/// The sections of the screen, in lines of at most `room` characters. The last section has the regions, starting with the one that holds
/// `top`.
pub fn sections(known: &LastState, top: &Bytes, room: usize) -> Vec<Section> {
    let Some(places) = &known.places else { return Vec::new() };
    let places = &places.what;
    let mut stores = StoreView::live_table();
    places.stores.iter().for_each(|store| store.live_row(&mut stores));
    let mut moves = OperatorView::table();
    places.operators.iter().for_each(|operator| operator.row(&mut moves));
    let shown: Vec<RegionView> = from(known, top).map(RegionView::from).collect();
    let mut regions = RegionView::live_table();
    shown.iter().for_each(|region| region.live_row(&mut regions));
    let moving = places.operators.iter().map(|_| Tone::Plain);
    vec![
        Section::new(Tone::Title, "Stores").with_table(
            &stores,
            places.stores.iter().map(of_store),
            "There are no stores.",
            room,
        ),
        Section::new(Tone::Title, "Moving").with_table(&moves, moving, "Nothing is moving.", room),
        Section::new(Tone::Title, "Regions").with_table(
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

fn of_store(store: &StoreView) -> Tone {
    match (store.is_up() && !store.is_full, &store.drain) {
        (false, _) => Tone::Error,
        (true, Some(_)) => Tone::Warning,
        (true, None) => Tone::Plain,
    }
}

fn of_region(region: &RegionView) -> Tone {
    match (region.is_led(), region.is_whole()) {
        (false, _) => Tone::Error,
        (true, false) => Tone::Warning,
        (true, true) => Tone::Plain,
    }
}
