//! Generates the manual's page of cluster settings.

use braid_planner::SchedulerSettings;
use braid_planner::settings::TABLE;
use braid_proto::byte_size;
use braid_scripts::reference::{check, escape, sentence};

const INTRODUCTION: &str = "\
# Cluster settings

These settings apply to the whole cluster, and change without a restart. Each process also has [flags](flags.md).

```sh
braid admin scheduler settings                 # the current values
braid admin scheduler set split-bytes=256MiB   # change one
braid admin scheduler set split-bytes=         # return to the default
```

Sizes accept units, and seconds may have a fraction. The allowed range is in parentheses. Unless it is set, `replicas`
[follows the cluster's size](../operations/sizing.md#replication-factor).
[Managing stores](../operations/stores.md#schedulers-and-settings) says when to change a setting.
";

#[test]
fn the_reference_has_every_cluster_setting() {
    let (mut page, defaults) = (INTRODUCTION.to_owned(), SchedulerSettings::default());
    for setting in TABLE {
        let mut about = sentence(&escape(&setting.about()));
        about[..1].make_ascii_uppercase();
        let value = setting.value(&defaults);
        let bytes = value.parse::<u64>().ok().filter(|_| setting.name.contains("bytes"));
        let value = bytes.and_then(byte_size::whole).unwrap_or(value);
        let default = if value.is_empty() { "empty".to_owned() } else { format!("`{value}`") };
        page += &format!("\n## `{}`\n\n{about} Default: {default}.\n", setting.name);
    }
    check("cluster-settings.md", &page);
}
