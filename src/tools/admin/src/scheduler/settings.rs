//! `braid admin scheduler settings`.

use anyhow::{Result, anyhow};
use braid_control::pb::Setting;
use braid_proto::byte_size;
use serde::Serialize;

use crate::output::CommandOutput;
use crate::table::TextTable;

/// All settings, by name.
#[derive(Serialize)]
pub struct SettingList {
    pub settings: Vec<SettingView>,
}

#[derive(Debug, Serialize)]
pub struct SettingView {
    pub name: String,
    /// As placement stores it: a number of bytes has no unit.
    pub value: String,
    pub default: String,
    about: String,
}

/// The value of a setting in placement's response.
pub fn value_of<'a>(settings: &'a [Setting], name: &str) -> Result<&'a str> {
    let found = settings.iter().find(|setting| setting.name == name);
    found.map(|setting| setting.value.as_str()).ok_or_else(|| anyhow!("placement has no setting {name}"))
}

impl SettingList {
    pub fn named(&self, name: &str) -> Option<&SettingView> {
        self.settings.iter().find(|setting| setting.name == name)
    }
}

impl SettingView {
    /// The value for people. `scheduler set` accepts it in this form.
    pub fn value(&self) -> String {
        self.readable(&self.value)
    }

    /// The default for people.
    pub fn default(&self) -> String {
        self.readable(&self.default)
    }

    /// Shows bytes with the largest unit that is exact.
    fn readable(&self, value: &str) -> String {
        let bytes = value.parse().ok().filter(|_| self.name.contains("bytes"));
        bytes.and_then(byte_size::whole).unwrap_or_else(|| value.to_owned())
    }
}

impl From<Setting> for SettingView {
    fn from(setting: Setting) -> Self {
        Self { name: setting.name, value: setting.value, default: setting.default_value, about: setting.about }
    }
}

impl CommandOutput for SettingList {
    fn text(&self) -> String {
        let mut table = TextTable::new(&["SETTING", "VALUE", "DEFAULT", "ABOUT"]);
        for setting in &self.settings {
            // Defaults are shown only for settings that were changed, which makes those stand out.
            let default = if setting.default == setting.value { String::new() } else { setting.default() };
            table.row(vec![setting.name.clone(), setting.value(), default, setting.about.clone()]);
        }
        table.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_stand_beside_their_defaults() {
        let setting = |name: &str, value: &str, default: &str, about: &str| {
            SettingView::from(Setting {
                name: name.to_owned(),
                value: value.to_owned(),
                about: about.to_owned(),
                default_value: default.to_owned(),
            })
        };
        let replicas = setting("replicas", "5", "3", "voters of each region");
        let split = setting("split-bytes", "100000", "268435456", "bytes from which a region is split");
        let keys = setting("split-keys", "500000", "500000", "keys from which a region is split");
        let list = SettingList { settings: vec![replicas, split, keys] };
        assert_eq!(
            list.text(),
            "SETTING      VALUE   DEFAULT  ABOUT\n\
             replicas     5       3        voters of each region\n\
             split-bytes  100000  256MiB   bytes from which a region is split\n\
             split-keys   500000           keys from which a region is split\n"
        );
        assert_eq!(serde_json::to_value(&list).unwrap()["settings"][1]["default"], "268435456");
    }
}
