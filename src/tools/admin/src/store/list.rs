//! `braid admin store list`.

use std::cmp::Reverse;

use anyhow::{Context as _, Result, bail};
use braid_control::pb::StoreListRequest;
use braid_planner::{RegionMap, StoreAvailability};
use braid_proto::id::StoreId;
use serde::Serialize;

use super::room::RoomView;
use super::view::StoreStateView;
use crate::args::store::StoreSelector;
use crate::connection::AdminSession;
use crate::output::CommandOutput;
use crate::table::{count, plain};
use crate::tolerance::ToleranceView;

/// All stores, by id.
#[derive(Default, Serialize)]
pub struct StoreList {
    pub stores: Vec<StoreStateView>,
    /// Whether to show people the removed stores too. The JSON output always has them.
    #[serde(skip)]
    pub all: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tolerance: Option<ToleranceView>,
    /// On which stores leaders are gathered, and why.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub gathering: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub room: Option<RoomView>,
    /// Why `room` is absent, for people.
    #[serde(skip)]
    pub room_unknown: Option<String>,
}

pub async fn run(connection: &mut AdminSession) -> Result<StoreList> {
    let answer = connection.query(StoreListRequest {}).await?;
    let mut stores: Vec<StoreStateView> = answer.stores.into_iter().map(StoreStateView::from).collect();
    stores.sort_by_key(|store| store.id);
    let (room, room_unknown) = match RoomView::of(answer.room) {
        Ok(room) => (Some(room), None),
        Err(why) => (None, Some(why)),
    };
    let tolerance = answer.tolerance.map(Into::into);
    Ok(StoreList { stores, all: false, tolerance, gathering: answer.gathering, room, room_unknown })
}

impl StoreList {
    pub fn by_id(&self, id: u64) -> Result<&StoreStateView> {
        let found = self.stores.iter().find(|store| store.id == id);
        found.with_context(|| unknown(&StoreId(id).to_string()))
    }

    /// `name (s3)`.
    pub fn title_of(&self, id: StoreId) -> String {
        self.by_id(id.0).map_or_else(|_| id.to_string(), StoreStateView::title)
    }

    /// The store that `which` means. A text that is the id of one store and the name of another is rejected, because a wrong guess would
    /// drain the wrong store.
    ///
    /// # Errors
    /// No store matches, or several do.
    pub fn resolve(&self, which: &StoreSelector) -> Result<&StoreStateView> {
        only(which, &self.matching(which))
    }

    /// All stores that `which` may mean.
    pub fn matching(&self, which: &StoreSelector) -> Vec<&StoreStateView> {
        self.select(which, |name| self.by_name(name))
    }

    /// Like [`Self::resolve`], for a lost store. Its replacement has the same name, so a name means the store that is not up, if there is one.
    pub fn resolve_lost(&self, which: &StoreSelector) -> Result<&StoreStateView> {
        let found = self.select(which, |name| {
            let (up, lost): (Vec<&StoreStateView>, Vec<_>) =
                self.by_name(name).into_iter().partition(|store| store.state == "up");
            if lost.is_empty() { up } else { lost }
        });
        only(which, &found)
    }

    fn select<'a>(
        &'a self,
        which: &StoreSelector,
        called: impl Fn(&str) -> Vec<&'a StoreStateView>,
    ) -> Vec<&'a StoreStateView> {
        let with_id = |id: u64| self.stores.iter().filter(move |store| store.id == id);
        match which {
            StoreSelector::Id(id) => with_id(*id).collect(),
            StoreSelector::Name(name) => called(name),
            StoreSelector::Either(text) => {
                let by_id: Vec<&StoreStateView> = StoreSelector::id_of(text).into_iter().flat_map(with_id).collect();
                // A removed store does not match by name if another store has that text as its id.
                let is_meant =
                    |store: &&StoreStateView| by_id.is_empty() || !store.is_removed() && by_id[0].id != store.id;
                let by_name: Vec<&StoreStateView> = called(text).into_iter().filter(is_meant).collect();
                [by_id, by_name].concat()
            }
        }
    }

    /// The stores whose names end with the number of `first` or a higher one, the highest first. That includes removed ones.
    ///
    /// # Errors
    /// `first` is not a name that ends with a number.
    pub fn numbered_from(&self, first: &StoreSelector) -> Result<Vec<&StoreStateView>> {
        let (StoreSelector::Either(name) | StoreSelector::Name(name)) = first else {
            bail!("--and-higher takes a name that ends with a number, not an id");
        };
        let stem = name.trim_end_matches(|letter: char| letter.is_ascii_digit());
        let number = |name: &str| name.strip_prefix(stem).and_then(|number| number.parse::<u64>().ok());
        let first = number(name).with_context(|| format!("--and-higher: {name} does not end with a number"))?;
        let numbered = self.stores.iter().filter_map(|store| number(&store.name).map(|number| (number, store)));
        let mut numbered: Vec<(u64, &StoreStateView)> = numbered.filter(|(number, _)| *number >= first).collect();
        numbered.sort_by_key(|(number, store)| Reverse((*number, store.id)));
        Ok(numbered.into_iter().map(|(_, store)| store).collect())
    }

    /// A map without regions, in which the stores have their locations. `location_labels` is the value of that setting.
    pub fn topology(&self, location_labels: &str) -> RegionMap {
        let mut map = RegionMap::new(location_labels.split_terminator(',').map(str::to_owned).collect());
        for store in &self.stores {
            map.put_store(StoreId(store.id), store.location.clone(), 1.0);
            let view = map.store_mut(StoreId(store.id));
            (view.name, view.draining) = (store.name.clone(), store.drain.is_some());
            if store.is_removed() || (!store.is_up() && store.replicas == 0) {
                view.state = StoreAvailability::Removed;
            }
        }
        map
    }

    /// The stores with this name or peer URL. A removed store matches only if it is the last one, and no other store has taken its place.
    fn by_name(&self, name: &str) -> Vec<&StoreStateView> {
        let is_meant =
            |store: &&StoreStateView| store.name == name || store.peer_addr == StoreSelector::address_of(name);
        let (gone, there): (Vec<&StoreStateView>, Vec<_>) =
            self.stores.iter().filter(is_meant).partition(|store| store.is_removed());
        if there.is_empty() { gone.last().copied().into_iter().collect() } else { there }
    }
}

fn only<'a>(which: &StoreSelector, found: &[&'a StoreStateView]) -> Result<&'a StoreStateView> {
    match found {
        [store] => Ok(store),
        [] => bail!(unknown(&which.to_string())),
        several => {
            let titles: Vec<String> = several.iter().map(|store| store.title()).collect();
            let ids: Vec<String> = several.iter().map(|store| format!("id={}", store.id)).collect();
            bail!("{which} may be {}: select one with {}", titles.join(" or "), ids.join(" or "))
        }
    }
}

fn unknown(store: &str) -> String {
    format!("there is no store {store}; `braid admin store list` shows the stores")
}

impl CommandOutput for StoreList {
    fn text(&self) -> String {
        let (gone, there): (Vec<&StoreStateView>, Vec<_>) =
            self.stores.iter().partition(|store| store.is_removed() && !self.all);
        let mut table = StoreStateView::table();
        there.iter().for_each(|store| store.row(&mut table));
        let tolerance = self.tolerance.as_ref().map(ToleranceView::line).unwrap_or_default();
        let gathering = if self.gathering.is_empty() { String::new() } else { format!("{}\n", self.gathering) };
        let room = match &self.room_unknown {
            Some(why) => format!("room for new data: unknown, because {}\n", plain(why)),
            None => self.room.as_ref().map(RoomView::lines).unwrap_or_default(),
        };
        let footer = [gathering, tolerance, room].concat();
        match gone.len() as u64 {
            0 => format!("{table}{footer}"),
            gone => format!("{table}({}: --all shows them)\n{footer}", count(gone, "removed store")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::view::tests::store;

    fn listed(stores: Vec<StoreStateView>) -> StoreList {
        StoreList { stores, ..StoreList::default() }
    }

    #[test]
    fn stores_are_listed_with_what_matters() {
        let mut list = listed(vec![store(3, "up", None)]);
        let shown = [
            "STORE    ID  STATE  HEARD    ADDRESS        REGIONS  LEADERS  USED  FREE  WEIGHT  LABELS         VERSION\n",
            "store-3  s3  up     0 s ago  10.0.0.1:2380  5        2        0 B   0 B   1.5     rack=7,zone=a\n",
        ];
        let shown = shown.concat();
        assert_eq!(list.text(), shown);
        assert_eq!(list.by_id(3).unwrap().name, "store-3");
        let error = list.by_id(4).unwrap_err().to_string();
        assert_eq!(error, "there is no store s4; `braid admin store list` shows the stores");

        list.stores.push(store(4, "removed", None));
        assert_eq!(list.text(), format!("{shown}(1 removed store: --all shows them)\n"));
        assert_eq!(serde_json::to_value(&list).unwrap()["stores"].as_array().unwrap().len(), 2, "programs see all");
        list.gathering = "leaders are gathered on store-3 (s3)".to_owned();
        assert!(list.text().ends_with("shows them)\nleaders are gathered on store-3 (s3)\n"), "{}", list.text());
        list.all = true;
        assert!(list.text().contains("store-4"), "{}", list.text());
    }

    #[test]
    fn stores_are_listed_beside_a_release_that_knows_no_room() {
        let list = StoreList { room_unknown: RoomView::of(None).err(), ..listed(vec![store(3, "up", None)]) };
        let text = list.text();
        assert!(text.contains("store-3") && text.contains("\nroom for new data: unknown, because the"), "{text}");
        assert_eq!(serde_json::to_value(&list).unwrap().get("room"), None);
    }

    #[test]
    fn a_store_is_found_by_id_and_by_name() {
        let named =
            |id: u64, name: &str, state: &str| StoreStateView { name: name.to_owned(), ..store(id, state, None) };
        // s4 has replaced s2, which lost its directory.
        let stores = vec![
            named(1, "s3", "up"),
            named(2, "n2", "removed"),
            named(3, "n3", "up"),
            named(4, "n2", "up"),
            named(5, "old", "removed"),
            named(6, "s1", "removed"),
        ];
        let list = listed(stores);
        let which = |text: &str| {
            let found = list.resolve(&text.parse().unwrap());
            found.map(|store| store.id).map_err(|error| error.to_string())
        };
        for (text, id) in
            [("s1", 1), ("1", 1), ("s2", 2), ("n3", 3), ("n2", 4), ("old", 5), ("id=s3", 3), ("name=s3", 1)]
        {
            assert_eq!(which(text), Ok(id), "{text}");
        }
        assert_eq!(which("s3").unwrap_err(), "s3 may be n3 (s3) or s3 (s1): select one with id=3 or id=1");
        assert_eq!(which("s9").unwrap_err(), "there is no store s9; `braid admin store list` shows the stores");
        assert!(which("name=x").unwrap_err().starts_with("there is no store with the name x;"));
    }

    #[test]
    fn lost_name_means_the_unresponsive_store() {
        let n2 = |id: u64, state: &str| StoreStateView { name: "n2".to_owned(), ..store(id, state, None) };
        let list = listed(vec![store(1, "up", None), n2(2, "disconnected"), n2(3, "up")]);
        for (text, id) in [("n2", 2), ("name=n2", 2), ("s3", 3), ("store-1", 1)] {
            assert_eq!(list.resolve_lost(&text.parse().unwrap()).unwrap().id, id, "{text}");
        }
        assert!(list.resolve(&"n2".parse().unwrap()).is_err());
    }

    #[test]
    fn stores_are_found_by_the_number_in_their_names() {
        let named =
            |id: u64, name: &str, state: &str| StoreStateView { name: name.to_owned(), ..store(id, state, None) };
        let list = listed(vec![
            named(1, "disk-2", "up"),
            named(2, "disk-3", "up"),
            named(3, "disk-10", "disconnected"),
            named(4, "disk-4", "removed"),
            named(5, "disk-x4", "up"),
            named(6, "other-4", "up"),
        ]);
        let from = |text: &str| {
            let found = list.numbered_from(&text.parse().unwrap());
            found.map(|stores| stores.into_iter().map(|store| store.id).collect::<Vec<_>>()).map_err(|e| e.to_string())
        };
        assert_eq!(from("disk-3"), Ok(vec![3, 4, 2]));
        assert_eq!(from("name=disk-4"), Ok(vec![3, 4]));
        assert_eq!(from("disk-11"), Ok(vec![]));
        assert_eq!(from("disk").unwrap_err(), "--and-higher: disk does not end with a number");
        assert!(from("id=3").unwrap_err().contains("not an id"));
    }
}
