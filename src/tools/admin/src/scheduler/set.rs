//! `braid admin scheduler set`: changes settings. If that removes replicas, or asks for more than there are stores, the command says what
//! will happen, and asks for confirmation.
//!
//! Placement refuses to go down to one replica while the repair scheduler would delete the others immediately. So this command pauses
//! repair, changes the setting, and resumes repair. If a step is rejected or fails, nothing has been deleted.

use std::collections::HashMap;

use anyhow::{Context as _, Result, bail};
use braid_proto::pb::{RegionListRequest, SchedulerSetRequest};
use serde::Serialize;

use super::settings::{SettingList, SettingView};
use super::shown;
use crate::args::ConfirmArgs;
use crate::args::scheduler::SettingChange;
use crate::confirm::{confirm, confirm_or_warn};
use crate::connection::AdminSession;
use crate::output::CommandOutput;
use crate::removal_risk;
use crate::store;
use crate::table::{TextTable, count};

/// The scheduler that deletes replicas.
const REPAIR: &str = "repair";
/// The setting for the number of replicas.
const REPLICAS: &str = "replicas";

/// What was changed. The JSON output has all settings with their new values.
#[derive(Serialize)]
pub struct SettingChanges {
    #[serde(flatten)]
    now: SettingList,
    #[serde(skip)]
    before: SettingList,
    #[serde(skip)]
    names: Vec<String>,
}

pub async fn run(
    connection: &mut AdminSession,
    settings: Vec<SettingChange>,
    yes: ConfirmArgs,
) -> Result<SettingChanges> {
    let settings = changes(settings)?;
    let (schedulers, before) = shown(connection).await?;
    let replicas = new_replicas(&before, &settings);
    if let Some(change) = replicas
        && !yes.yes
        && let Some(risk) = risk(connection, change).await?
    {
        let what = format!("keep {} of each region", count(change.to as u64, "replica"));
        let confirmed = if change.to < change.from { confirm } else { confirm_or_warn };
        confirmed(false, &what, &risk)?;
    }
    let mut names: Vec<String> = settings.keys().cloned().collect();
    names.sort_unstable();
    let pause: Vec<String> = match replicas {
        Some(ReplicaChange { to: 1, .. }) if !schedulers.is_paused(REPAIR) => vec![REPAIR.to_owned()],
        _ => Vec::new(),
    };
    let resume = pause.clone();
    let what = if pause.is_empty() { "change the settings" } else { "pause repair and change the settings" };
    connection.execute(SchedulerSetRequest { settings, pause, ..Default::default() }, what).await?;
    if !resume.is_empty() {
        let request = SchedulerSetRequest { resume, ..Default::default() };
        let paused =
            "repair is still paused: run `braid admin scheduler resume repair` to let it delete the other replicas";
        connection.execute(request, "resume repair").await.context(paused)?;
    }
    Ok(SettingChanges { now: shown(connection).await?.1, before, names })
}

fn changes(settings: Vec<SettingChange>) -> Result<HashMap<String, String>> {
    let mut changes = HashMap::new();
    for SettingChange { name, value } in settings {
        if changes.contains_key(&name) {
            bail!("{name} is specified more than once");
        }
        changes.insert(name, value);
    }
    Ok(changes)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct ReplicaChange {
    from: usize,
    to: usize,
}

/// The change of the number of replicas, if there is one. Placement itself rejects an even number that the cluster did not start with, and
/// says why, so no confirmation is needed for that.
fn new_replicas(before: &SettingList, changes: &HashMap<String, String>) -> Option<ReplicaChange> {
    let (wanted, known) = (changes.get(REPLICAS)?, before.named(REPLICAS)?);
    let default: usize = known.default.parse().ok()?;
    let to = if wanted.is_empty() { default } else { wanted.parse().ok()? };
    let from = known.value.parse().ok()?;
    (to != from && (to % 2 == 1 || to == default)).then_some(ReplicaChange { from, to })
}

/// What `change` means for the cluster as it is now; `None` if there is nothing to confirm.
async fn risk(connection: &mut AdminSession, change: ReplicaChange) -> Result<Option<String>> {
    if change.to < change.from {
        let regions = connection.query(RegionListRequest::default()).await?.regions;
        return Ok(removal_risk::with_fewer(change.to, &regions));
    }
    let stores = store::list::run(connection).await?.stores;
    let there = stores.iter().filter(|store| !store.is_removed()).count();
    let few =
        || format!("There are only {}: health reports a warning until more are added.", count(there as u64, "store"));
    Ok((change.to > there).then(few))
}

impl CommandOutput for SettingChanges {
    fn text(&self) -> String {
        let mut table = TextTable::new(&["SETTING", "BEFORE", "NOW", "DEFAULT"]);
        for name in &self.names {
            let now = self.now.named(name);
            let before = self.before.named(name).map(SettingView::value).unwrap_or_default();
            let (value, default) = now.map(|now| (now.value(), now.default())).unwrap_or_default();
            table.row(vec![name.clone(), before, value, default]);
        }
        table.to_string()
    }
}

#[cfg(test)]
mod tests {
    use braid_proto::pb::Setting;

    use super::*;

    fn settings(all: &[(&str, &str, &str)]) -> SettingList {
        let setting = |(name, value, default): &(&str, &str, &str)| Setting {
            name: (*name).to_owned(),
            value: (*value).to_owned(),
            default_value: (*default).to_owned(),
            about: String::new(),
        };
        SettingList { settings: all.iter().map(setting).map(SettingView::from).collect() }
    }

    fn read(texts: &[&str]) -> Result<HashMap<String, String>> {
        changes(texts.iter().map(|text| text.parse().unwrap()).collect())
    }

    #[test]
    fn a_setting_is_given_once() {
        let both = read(&["split-bytes=1GiB", "replicas="]).unwrap();
        assert_eq!((both["split-bytes"].as_str(), both["replicas"].as_str()), ("1GiB", ""));
        assert_eq!(read(&["a=1", "a=2"]).unwrap_err().to_string(), "a is specified more than once");
    }

    #[test]
    fn only_numbers_of_replicas_that_placement_accepts_are_asked_for() {
        let asked = |now, default, change: &str| {
            let change = new_replicas(&settings(&[("replicas", now, default)]), &read(&[change]).unwrap());
            change.map(|change| (change.from, change.to))
        };
        assert_eq!(asked("3", "3", "replicas=1"), Some((3, 1)));
        assert_eq!(asked("3", "3", "replicas=5"), Some((3, 5)));
        assert_eq!(asked("5", "3", "replicas="), Some((5, 3)));
        assert_eq!(asked("1", "3", "replicas="), Some((1, 3)));
        assert_eq!(asked("3", "2", "replicas=2"), Some((3, 2)), "two servers began with two");
        for change in ["replicas=3", "replicas=4", "replicas=2", "replicas=many", "split-keys=1"] {
            assert_eq!(asked("3", "3", change), None, "{change}");
        }
    }

    #[test]
    fn people_see_what_changed_and_programs_everything() {
        let before = settings(&[("replicas", "3", "3"), ("split-bytes", "268435456", "268435456")]);
        let now = settings(&[("replicas", "3", "3"), ("split-bytes", "1073741824", "268435456")]);
        let changed = SettingChanges { now, before, names: vec!["split-bytes".to_owned()] };
        assert_eq!(changed.text(), "SETTING      BEFORE  NOW   DEFAULT\nsplit-bytes  256MiB  1GiB  256MiB\n");
        let json = serde_json::to_value(&changed).unwrap();
        assert_eq!(json["settings"][1]["value"], "1073741824");
        assert_eq!((json["settings"].as_array().unwrap().len(), json.as_object().unwrap().len()), (2, 1));
    }
}
