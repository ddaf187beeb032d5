//! `braid admin scheduler set`: changes settings. If that removes replicas, or asks for more than there are stores, the command says what
//! will happen, and asks for confirmation.
//!
//! Placement refuses to go down to one replica while the repair scheduler would delete the others immediately. So this command pauses
//! repair, changes the setting, and resumes repair. If a step is rejected or fails, nothing has been deleted.

use std::collections::HashMap;

use anyhow::{Context as _, Result, bail};
use braid_control::pb::dry_run_request::Order;
use braid_control::pb::{SchedulerSetRequest, SetReplicas};
use serde::Serialize;

use super::settings::{SettingList, SettingView};
use super::shown;
use crate::args::ConfirmArgs;
use crate::args::scheduler::SettingChange;
use crate::connection::AdminSession;
use crate::dry_run;
use crate::output::CommandOutput;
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
    if let Some(replicas) = replicas.filter(|_| !yes.yes) {
        let order = Order::SetReplicas(SetReplicas { replicas });
        let verdict = dry_run::accepted(connection, order, "change the settings").await?;
        dry_run::confirm_risks(&format!("keep {} of each region", count(replicas.into(), "replica")), &verdict)?;
    }
    let mut names: Vec<String> = settings.keys().cloned().collect();
    names.sort_unstable();
    let pause: Vec<String> = match replicas {
        Some(1) if !schedulers.is_paused(REPAIR) => vec![REPAIR.to_owned()],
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

/// The new replication factor, if `changes` has another one.
fn new_replicas(before: &SettingList, changes: &HashMap<String, String>) -> Option<u32> {
    let (wanted, known) = (changes.get(REPLICAS)?, before.named(REPLICAS)?);
    let replicas = if wanted.is_empty() { &known.default } else { wanted }.parse().ok()?;
    (known.value.parse() != Ok(replicas)).then_some(replicas)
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
    use braid_control::pb::Setting;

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
    fn only_a_new_replication_factor_needs_a_dry_run() {
        let new = |now, change: &str| new_replicas(&settings(&[("replicas", now, "3")]), &read(&[change]).unwrap());
        assert_eq!(new("3", "replicas=1"), Some(1));
        assert_eq!(new("5", "replicas="), Some(3));
        for change in ["replicas=3", "replicas=", "replicas=many", "split-keys=1"] {
            assert_eq!(new("3", change), None, "{change}");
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
