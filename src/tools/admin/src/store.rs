//! `braid admin store`.

use std::collections::HashMap;

use anyhow::{Result, bail, ensure};
use braid_proto::id::StoreId;
use braid_proto::pb::{RegionListRequest, StoreRemoveRequest, StoreSetRequest};

use super::confirm::confirm;
use super::connection::AdminSession;
use super::output::print;
use super::removal_risk;
use super::table::span;
use crate::args::store::{LabelChange, StoreCommand};
use crate::args::types::OutputFormat;

mod drain;
mod evict;
mod label;
pub mod list;
pub mod view;

use list::StoreList;
use view::{StoreShow, StoreStateView};

/// Runs one command. Commands that change something then show the store.
pub async fn run(connection: &mut AdminSession, output: OutputFormat, command: StoreCommand) -> Result<()> {
    let stores = list::run(connection).await?;
    let id = match command {
        StoreCommand::List { all } => return print(output, &StoreList { all, ..stores }),
        StoreCommand::Show { store } => stores.resolve(&store)?.id,
        StoreCommand::Label { store, labels } => {
            let store_id = stores.resolve(&store)?.id;
            label::set(connection, &stores, store_id, changes(labels)?).await?;
            store_id
        }
        StoreCommand::Weight { store, weight } => {
            let store_id = stores.resolve(&store)?.id;
            let request = StoreSetRequest { store_id, weight: Some(weight), ..Default::default() };
            connection.execute(request, format_args!("weight {}", StoreId(store_id))).await?;
            store_id
        }
        StoreCommand::EvictLeaders { store, stop, wait } => {
            let store = stores.resolve(&store)?;
            match stop {
                true => evict::stop(connection, store).await?,
                false => evict::begin(connection, output, store, wait).await?,
            }
            store.id
        }
        StoreCommand::Drain { store, stop: true, .. } => {
            return drain::stop(connection, output, stores.resolve(&store)?.id).await;
        }
        StoreCommand::Drain { store, and_higher: true, wait, yes, .. } => {
            let drained = drain::begin(connection, output, &stores, stores.numbered_from(&store)?, wait, yes).await?;
            return print(output, &StoreList { stores: drained, all: true, tolerance: None });
        }
        StoreCommand::Drain { store, wait, yes, .. } => {
            let store = stores.resolve(&store)?;
            ensure!(
                !store.is_removed(),
                "cannot drain {}: it has been removed, and its replicas are rebuilt elsewhere",
                store.title()
            );
            let drained = drain::begin(connection, output, &stores, vec![store], wait, yes).await?;
            return drained.into_iter().try_for_each(|store| print(output, &StoreShow { store }));
        }
        StoreCommand::Remove { store, force, yes } => {
            let store = stores.resolve(&store)?;
            if !yes.yes {
                let held = RegionListRequest { store_id: store.id, ..Default::default() };
                let held = connection.query(held).await?.regions;
                let left = removal_risk::without_store(StoreId(store.id), &held, |id| stores.state_of(id));
                confirm(false, &format!("remove {}", store.title()), &risk(store, &left))?;
            }
            let request = StoreRemoveRequest { store_id: store.id, force };
            connection.execute(request, format_args!("remove {}", store.title())).await?;
            store.id
        }
    };
    let store = list::run(connection).await?.by_id(id)?.clone();
    print(output, &StoreShow { store })
}

fn changes(labels: Vec<LabelChange>) -> Result<HashMap<String, String>> {
    let mut changes = HashMap::new();
    for LabelChange { name, value } in labels {
        if changes.contains_key(&name) {
            bail!("label {name} is specified more than once");
        }
        changes.insert(name, value);
    }
    Ok(changes)
}

/// The consequences of removing a store. `left`: what happens to the regions with a replica there.
fn risk(store: &StoreStateView, left: &str) -> String {
    let known = match store.unknown.as_str() {
        "" => left.to_owned(),
        why => format!("It may hold replicas unknown to placement: {why}. Known impact: {left}"),
    };
    format!(
        "{} is {}, last heard from {} ago. {known} The store can never rejoin: once no region needs it, its data directory is rejected.",
        store.title(),
        store.state,
        span(store.seconds_since_heartbeat),
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use view::tests::store;

    #[test]
    fn a_label_is_given_once() {
        let read = |texts: &[&str]| changes(texts.iter().map(|text| text.parse().unwrap()).collect());
        let both = read(&["zone=a", "rack="]).unwrap();
        assert_eq!((both["zone"].as_str(), both["rack"].as_str()), ("a", ""));
        assert_eq!(read(&["a=1", "a="]).unwrap_err().to_string(), "label a is specified more than once");
    }

    #[test]
    fn the_risk_of_a_removal_names_what_is_there() {
        let said = risk(&store(3, "down", None), "It holds no replicas.");
        assert!(
            said.starts_with("store-3 (s3) is down, last heard from 0 s ago. It holds no replicas. The store can"),
            "{said}"
        );
        let unsure =
            StoreStateView { unknown: "no leader has spoken of all keys".to_owned(), ..store(3, "down", None) };
        let said = risk(&unsure, "It holds no replicas.");
        assert!(
            said.contains("It may hold replicas unknown to placement: no leader has spoken of all keys. Known impact"),
            "{said}"
        );
    }
}
