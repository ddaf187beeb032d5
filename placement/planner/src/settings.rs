//! Settings by name, as administrators read and write them. A table has the name and description of each setting, and how to print and
//! parse it.
//!
//! Only changed settings are stored, as text by name; all others have their default. Times are in seconds and may have a fraction; bytes
//! may have a unit. Every number has a range, so that calculations with it cannot overflow. Earlier releases may have stored
//! a number outside of its range; then the nearest possible number applies.

use std::fmt::Display;
use std::str::FromStr;

use super::PlannerConfig;
use super::map::LOCATION_LABELS_MAX;
use crate::REPLICAS_MAX;

/// Longest time that can be set: ten years.
const SECONDS_MAX: f64 = 315_360_000.0;
const TIME_MS_MAX: u64 = 315_360_000_000;
/// Largest size and rate in bytes: more than any store has.
const BYTES_MAX: u64 = 1 << 50;
/// Largest number of keys, and of operations per second.
const COUNT_MAX: u64 = 1_000_000_000_000;
/// Below this, stores never count as even.
const TOLERANCE_MIN: f64 = 0.01;
/// A store that is unresponsive for less may only be slow.
const STORE_DOWN_MS_MIN: u64 = 5_000;
/// Every operator is checked once a second.
const OPERATORS_MAX: usize = 10_000;
/// Every ended operator takes a few hundred bytes.
const HISTORY_MAX: usize = 100_000;
/// The longest key prefix in a setting.
const PREFIX_BYTES_MAX: usize = 256;

/// The name of the setting with the prefix of history cursors.
pub const HISTORY_CURSORS: &str = "history-cursors";

#[derive(Clone, Debug, PartialEq)]
pub struct SchedulerSettings {
    /// The configuration of schedulers and operators.
    pub config: PlannerConfig,
    /// Labels that say where a store is, widest place first.
    pub location_labels: Vec<String>,
    /// The prefix of the keys that hold back automatic compaction; empty: there are none.
    pub history_cursors: String,
}

impl Default for SchedulerSettings {
    fn default() -> Self {
        let location_labels = ["zone", "rack", "host"].map(str::to_owned).to_vec();
        Self { config: PlannerConfig::default(), location_labels, history_cursors: String::new() }
    }
}

pub struct SettingSpec {
    /// Its name, in kebab case.
    pub name: &'static str,
    about: &'static str,
    print: fn(&SchedulerSettings) -> String,
    parse: fn(&mut SchedulerSettings, &str) -> Result<(), String>,
    /// Its range, for people; empty if it is not a number.
    range: fn() -> String,
    /// Replaces a number outside of the range by the nearest possible one.
    limit: fn(&mut SchedulerSettings),
}

impl SettingSpec {
    pub fn value(&self, settings: &SchedulerSettings) -> String {
        (self.print)(settings)
    }

    /// Its description and range, for administrators.
    pub fn about(&self) -> String {
        match (self.range)() {
            range if range.is_empty() => self.about.to_owned(),
            range => format!("{} ({range})", self.about),
        }
    }

    /// A stored value as this version can use it; `None` if it cannot be read.
    fn nearest(&self, value: &str) -> Option<String> {
        let mut settings = SchedulerSettings::default();
        (self.parse)(&mut settings, value).ok()?;
        (self.limit)(&mut settings);
        Some(self.value(&settings))
    }

    pub fn named(name: &str) -> Option<&'static SettingSpec> {
        TABLE.iter().find(|setting| setting.name == name)
    }
}

impl SchedulerSettings {
    /// Returns these settings with `values` changed.
    ///
    /// # Errors
    /// A name is unknown, a value is invalid, or values contradict each other. The text says what would be valid.
    pub fn with<'a>(&self, values: impl IntoIterator<Item = (&'a str, &'a str)>) -> Result<Self, String> {
        let mut settings = self.clone();
        values.into_iter().try_for_each(|value| settings.read(value))?;
        settings.config.check()?;
        Ok(settings)
    }

    /// The same with stored values. Each was valid for the version that set it, which may have been a newer one. This uses as many of them
    /// as possible, and also returns why the others cannot be used as they are. One unknown setting must not invalidate the rest: with
    /// another number of replicas, or other labels, everything would move.
    pub fn with_stored<'a>(&self, values: impl IntoIterator<Item = (&'a str, &'a str)>) -> (Self, Vec<String>) {
        let (mut settings, mut unused, mut left) = (self.clone(), Vec::new(), Vec::new());
        for (name, value) in values {
            unused.extend(self.clone().read((name, value)).err());
            left.extend(SettingSpec::named(name).and_then(|setting| setting.nearest(value)).map(|value| (name, value)));
        }
        if let Ok(all) = self.with(left.iter().map(pair)) {
            return (all, unused);
        }
        // They contradict each other, because this version has other rules than the one that set them. One value may be valid only together
        // with a later one.
        while let Some((at, next)) = (0..left.len()).find_map(|at| Some((at, settings.with([pair(&left[at])]).ok()?))) {
            left.remove(at);
            settings = next;
        }
        unused.extend(left.iter().filter_map(|value| settings.with([pair(value)]).err()));
        (settings, unused)
    }

    /// Sets one value, without comparing it with the others.
    fn read(&mut self, (name, value): (&str, &str)) -> Result<(), String> {
        let setting = SettingSpec::named(name)
            .ok_or_else(|| format!("there is no setting {name}; `braid admin scheduler settings` shows them"))?;
        (setting.parse)(self, value).map_err(|why| format!("{name} cannot be {value:?}: {why}"))?;
        let given = setting.value(self);
        (setting.limit)(self);
        match setting.value(self) == given {
            true => Ok(()),
            false => Err(format!("{name} cannot be {value:?}: expected {}", (setting.range)())),
        }
    }

    /// How to store the value of a setting, after it has become part of these settings: as it is printed, whatever unit people
    /// write. An empty value is stored as it is, and means the default.
    pub fn stored_value(&self, name: &str, value: String) -> String {
        match SettingSpec::named(name) {
            Some(setting) if !value.is_empty() => setting.value(self),
            _ => value,
        }
    }
}

fn pair<'a>((name, value): &'a (&str, String)) -> (&'a str, &'a str) {
    (name, value)
}

macro_rules! setting {
    ($name:literal, $about:literal, $field:ident as $kind:ident, $least:tt to $most:tt) => {
        SettingSpec {
            name: $name,
            about: $about,
            print: |settings| $kind::print(settings.config.$field),
            parse: |settings, text| $kind::parse(text).map(|value| settings.config.$field = value),
            range: || format!("{} to {}", $kind::show($least), $kind::show($most)),
            limit: |settings| settings.config.$field = settings.config.$field.clamp($least, $most),
        }
    };
}

/// Every setting, sorted by name.
pub const TABLE: &[SettingSpec] = &[
    setting!(
        "balance-tolerance",
        "tolerated difference in bytes between stores, relative to the mean, before replicas move",
        balance_tolerance as number, TOLERANCE_MIN to 1.0
    ),
    setting!(
        "failed-rest-seconds",
        "how long a scheduler, and all less urgent ones, leave a region alone after its operator fails; doubles with each further failure",
        failed_rest_ms as seconds, 0 to TIME_MS_MAX
    ),
    setting!(
        "gather-ops",
        "operations per second from which leaders gather on few stores, while those have capacity to spare; a small cluster of servers \
         needs no load for this; 0: never",
        gather_ops as number, 0 to COUNT_MAX
    ),
    SettingSpec {
        name: HISTORY_CURSORS,
        about: "key prefix under which each leased key holds back automatic compaction, at the revision that is its decimal value; empty: none",
        print: |settings| settings.history_cursors.clone(),
        parse: |settings, text| key_prefix(text).map(|prefix| settings.history_cursors = prefix),
        range: String::new,
        limit: |_| {},
    },
    setting!("history-max", "number of finished operators to keep", history_max as number, 0 to HISTORY_MAX),
    setting!("hot-bytes-min", "bytes written per second below which no region is hot", hot_bytes_min as bytes, 0 to BYTES_MAX),
    setting!(
        "hot-factor",
        "a region is hot only if it has this many times the load of the average region",
        hot_factor as number, 1.0 to 1_000.0
    ),
    setting!("hot-ops-min", "operations per second below which no region is hot", hot_ops_min as number, 0 to COUNT_MAX),
    setting!(
        "hot-tolerance",
        "tolerated difference in load between stores, relative to the mean, before hot regions move",
        hot_tolerance as number, TOLERANCE_MIN to 1.0
    ),
    SettingSpec {
        name: "leader-members",
        about: "preferred placement leaders, for members that run without a store; empty: any",
        print: |settings| settings.config.leader_members.join(","),
        parse: |settings, text| names(text).map(|names| settings.config.leader_members = names),
        range: String::new,
        limit: |_| {},
    },
    setting!(
        "leader-tolerance",
        "tolerated difference in leaders between stores, relative to the mean, before leaders move",
        leader_tolerance as number, TOLERANCE_MIN to 1.0
    ),
    SettingSpec {
        name: "leader-zones",
        about: "preferred zones for region and placement leaders, while a store there is up; empty: any",
        print: |settings| settings.config.leader_zones.join(","),
        parse: |settings, text| names(text).map(|names| settings.config.leader_zones = names),
        range: String::new,
        limit: |_| {},
    },
    setting!(
        "load-settle-seconds",
        "how long load is measured before it is used, after a region was split, merged or first reported",
        load_settle_ms as seconds, 0 to TIME_MS_MAX
    ),
    SettingSpec {
        name: "location-labels",
        about: "topology labels by which replicas are isolated, largest failure domain first",
        print: |settings| settings.location_labels.join(","),
        parse: |settings, text| location_labels(text).map(|labels| settings.location_labels = labels),
        range: String::new,
        limit: |_| {},
    },
    setting!(
        "merge-bytes",
        "maximum bytes of a region to merge; at most a quarter of split-bytes",
        merge_bytes as bytes, 0 to BYTES_MAX
    ),
    setting!("merge-keys", "maximum keys of a region to merge; at most a quarter of split-keys", merge_keys as number, 0 to COUNT_MAX),
    setting!(
        "merge-rest-seconds",
        "how long a region's range must be unchanged before it is merged",
        merge_rest_ms as seconds, 0 to TIME_MS_MAX
    ),
    setting!(
        "move-bytes-per-second",
        "raft snapshot bytes per second that each store may send and receive, including repairs; 0: no limit",
        move_bytes_per_second as bytes, 0 to BYTES_MAX
    ),
    setting!(
        "operators-max",
        "maximum concurrent operators; a quarter is reserved for repair, and a quarter for everything else",
        operators_max as number, 1 to OPERATORS_MAX
    ),
    setting!(
        "order-retry-seconds",
        "how long to wait for a command to take effect before retrying it",
        order_retry_ms as seconds, 0 to TIME_MS_MAX
    ),
    setting!("plans-per-round", "operators that one scheduler may start in one round", plans_per_round as number, 1 to 1_000),
    setting!(
        "regions-per-store-min",
        "regions per store up to which nothing is merged",
        regions_per_store_min as number, 0 to 1_000_000
    ),
    setting!("replicas", "voters per region", replicas as number, 1 to REPLICAS_MAX),
    setting!(
        "snapshot-seconds-max",
        "how long a move may wait for a peer that makes no progress, plus a second for each MiB of the region",
        snapshot_ms_max as seconds, 0 to TIME_MS_MAX
    ),
    setting!(
        "snapshots-receiving-max",
        "raft snapshots to one store that may be running or queued; one of several is reserved for repairs",
        snapshots_receiving_max as number, 1 to OPERATORS_MAX
    ),
    setting!(
        "snapshots-sending-max",
        "raft snapshots from one store that may be running or queued",
        snapshots_sending_max as number, 1 to OPERATORS_MAX
    ),
    setting!(
        "space-reserve",
        "share of a store's capacity that must stay free when replicas move to it; below half of it, replicas move away",
        space_reserve as number, 0.0 to 0.9
    ),
    setting!("split-bytes", "bytes at which a region is split", split_bytes as bytes, 1 to BYTES_MAX),
    setting!("split-keys", "keys at which a region is split", split_keys as number, 1 to COUNT_MAX),
    setting!("split-ops", "operations per second at which a region is split by load", split_ops as number, 1 to COUNT_MAX),
    setting!(
        "spread-percent",
        "CPU or disk utilisation, in percent, at which a store's busy regions are split and spread over all stores; 0: never",
        spread_percent as number, 0 to 95
    ),
    setting!(
        "step-seconds-max",
        "how long a step of an operator may make no progress, unless a move waits for a peer",
        step_ms_max as seconds, 0 to TIME_MS_MAX
    ),
    setting!(
        "store-down-seconds-max",
        "how long a store may be unresponsive before its replicas are rebuilt elsewhere",
        store_down_ms_max as seconds, STORE_DOWN_MS_MIN to TIME_MS_MAX
    ),
    setting!(
        "store-proven-seconds-min",
        "probation period of a store that replaces an unresponsive one of the same name",
        store_proven_ms_min as seconds, 0 to TIME_MS_MAX
    ),
];

mod number {
    use super::{Display, FromStr};

    pub fn print(value: impl Display) -> String {
        value.to_string()
    }

    pub use print as show;

    pub fn parse<T: FromStr + PartialOrd>(text: &str) -> Result<T, String> {
        // `NaN` can be parsed, but not compared, not even with itself.
        let number = text.parse::<T>().ok().filter(|number| number.partial_cmp(number).is_some());
        number.ok_or_else(|| "expected a number of at least 0".to_owned())
    }
}

mod bytes {
    use braid_proto::byte_size;

    pub fn print(value: u64) -> String {
        value.to_string()
    }

    pub fn show(value: u64) -> String {
        byte_size::whole(value).unwrap_or_else(|| print(value))
    }

    pub fn parse(text: &str) -> Result<u64, String> {
        byte_size::parse(text).ok_or_else(|| "expected a number of bytes, like 1048576 or 96MiB".to_owned())
    }
}

mod seconds {
    use super::SECONDS_MAX;

    pub fn print(value_ms: u64) -> String {
        (value_ms as f64 / 1_000.0).to_string()
    }

    pub use print as show;

    pub fn parse(text: &str) -> Result<u64, String> {
        let seconds = text.parse::<f64>().ok().filter(|seconds| (0.0..=SECONDS_MAX).contains(seconds));
        let seconds = seconds.ok_or_else(|| format!("expected seconds from 0 to {SECONDS_MAX}"))?;
        Ok((seconds * 1_000.0).round() as u64)
    }
}

/// Whether a location label can have this name. Characters that separate labels somewhere, or could be mistaken for that, are not possible.
fn is_label_name(name: &str) -> bool {
    !name.is_empty() && !name.contains(['=', ',', ';', '|', '\n'])
}

fn names(text: &str) -> Result<Vec<String>, String> {
    let names: Vec<String> = text.split(',').filter(|_| !text.is_empty()).map(|name| name.trim().to_owned()).collect();
    match names.iter().any(String::is_empty) {
        true => Err("expected comma-separated names, like a,b".to_owned()),
        false => Ok(names),
    }
}

/// Backslashes are rejected, because other commands read them as escapes in keys.
fn key_prefix(text: &str) -> Result<String, String> {
    match text.len() > PREFIX_BYTES_MAX || text.contains(|letter: char| letter == '\\' || letter.is_control()) {
        true => Err(format!(
            "expected a key prefix like /cursors/, of at most {PREFIX_BYTES_MAX} bytes and without backslashes or control characters"
        )),
        false => Ok(text.to_owned()),
    }
}

fn location_labels(text: &str) -> Result<Vec<String>, String> {
    let labels: Vec<String> = text.split(',').map(|label| label.trim().to_owned()).collect();
    if labels.iter().any(String::is_empty) {
        return Err("expected comma-separated label names, like zone,rack,host".to_owned());
    }
    if let Some(label) = labels.iter().find(|label| !is_label_name(label)) {
        return Err(format!("{label:?} is not a label name: expected comma-separated names, like zone,rack,host"));
    }
    if labels.len() > LOCATION_LABELS_MAX {
        return Err(format!("{} labels, but at most {LOCATION_LABELS_MAX} are supported", labels.len()));
    }
    if labels.iter().enumerate().any(|(at, label)| labels[..at].contains(label)) {
        return Err("a label is listed twice".to_owned());
    }
    Ok(labels)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_setting_is_parsed_as_it_is_printed_and_the_table_is_in_order() {
        let settings = SchedulerSettings::default();
        assert!(TABLE.is_sorted_by_key(|setting| setting.name));
        for setting in TABLE {
            let printed = setting.value(&settings);
            let again = settings.with([(setting.name, printed.as_str())]);
            assert_eq!(again.as_ref(), Ok(&settings), "{} = {printed}", setting.name);
            let invalid = if setting.name == HISTORY_CURSORS { "a\\x00" } else { "-x-," };
            assert!(settings.with([(setting.name, invalid)]).is_err(), "{}", setting.name);
        }
    }

    #[test]
    fn values_are_read_with_their_units() {
        let values = [
            ("split-bytes", "1GiB"),
            ("merge-bytes", "8MB"),
            ("store-down-seconds-max", "7.5"),
            ("location-labels", "dc, host"),
        ];
        let settings = SchedulerSettings::default().with(values).unwrap();
        assert_eq!((settings.config.split_bytes, settings.config.store_down_ms_max), (1 << 30, 7_500));
        assert_eq!(settings.stored_value("merge-bytes", "8MB".to_owned()), "8000000", "it is stored without a unit");
        assert_eq!(settings.stored_value("merge-bytes", String::new()), "", "the default again");
        assert_eq!(settings.location_labels, ["dc", "host"]);
        assert_eq!(SettingSpec::named("store-down-seconds-max").unwrap().value(&settings), "7.5");
    }

    #[test]
    fn prefix_of_cursors_is_stored_as_it_is_typed() {
        let stored = |prefix: &str| {
            let settings = SchedulerSettings::default().with([(HISTORY_CURSORS, prefix)])?;
            Ok::<_, String>(settings.stored_value(HISTORY_CURSORS, prefix.to_owned()))
        };
        for prefix in ["/feeds/", "a=b, c", "größe/", "\"", &"p".repeat(PREFIX_BYTES_MAX)] {
            assert_eq!(stored(prefix).as_deref(), Ok(prefix));
        }
        for prefix in ["a\nb", "\x1b[2J", &"p".repeat(PREFIX_BYTES_MAX + 1)] {
            assert!(stored(prefix).unwrap_err().contains("expected a key prefix"), "{prefix:?}");
        }
    }

    #[test]
    fn wrong_settings_are_refused_with_what_would_do() {
        let settings = SchedulerSettings::default();
        let wrong = |name: &str, value: &str| settings.with([(name, value)]).unwrap_err();
        assert!(wrong("split-byte", "1").contains("no setting split-byte; `braid admin scheduler settings`"));
        assert!(wrong("split-bytes", "many").contains("split-bytes cannot be \"many\": expected a number of bytes"));
        assert!(wrong("store-down-seconds-max", "-1").contains("seconds from 0"));
        assert!(wrong("location-labels", "a,,b").contains("like zone,rack,host"));
        assert!(wrong("location-labels", "a,b,c,d,e,f,g,h").contains("at most 7"));
        assert!(wrong("location-labels", "a,a").contains("twice"));
        for mistyped in ["zone;rack", "zone|rack", "zone=a", "zone\nrack"] {
            assert!(wrong("location-labels", mistyped).contains("comma-separated"), "{mistyped}");
        }
        for (name, value, range) in [
            ("replicas", "9", "1 to 7"),
            ("snapshots-sending-max", "0", "1 to 10000"),
            ("split-keys", "0", "1 to 1000000000000"),
            ("split-keys", "18446744073709551615", "1 to 1000000000000"),
            ("balance-tolerance", "0", "0.01 to 1"),
            ("hot-factor", "inf", "1 to 1000"),
            ("store-down-seconds-max", "4.9", "5 to 315360000"),
        ] {
            assert_eq!(wrong(name, value), format!("{name} cannot be {value:?}: expected {range}"));
            assert!(SettingSpec::named(name).unwrap().about().ends_with(&format!(" ({range})")), "{name}");
        }
        assert!(wrong("hot-factor", "NaN").contains("a number of at least 0"));
        assert!(wrong("merge-bytes", "1GiB").contains("at most a quarter"));
        assert!(wrong("split-bytes", "17000000TiB").contains("a number of bytes"));
        assert!(wrong("merge-bytes", "2000TiB").contains("expected 0"));
        // Together they do not contradict each other.
        assert!(settings.with([("merge-bytes", "1GiB"), ("split-bytes", "4GiB")]).is_ok());
    }

    #[test]
    fn what_cannot_be_used_of_kept_settings_leaves_the_others_as_they_are() {
        let with = |values: &[(&'static str, &'static str)]| {
            let (settings, unused) = SchedulerSettings::default().with_stored(values.iter().copied());
            (settings.config.replicas, settings.config.merge_bytes, settings.config.split_bytes, unused)
        };
        let PlannerConfig { merge_bytes, split_bytes, .. } = PlannerConfig::default();
        assert_eq!(with(&[("merge-bytes", "5"), ("replicas", "5")]), (5, 5, split_bytes, vec![]));
        let (replicas, _, _, unused) = with(&[("of-a-newer-version", "7"), ("replicas", "5"), ("split-keys", "many")]);
        assert_eq!((replicas, unused.len()), (5, 2), "{unused:?}");
        let (settings, unused) =
            SchedulerSettings::default().with_stored([("regions-per-store-min", "18446744073709551615")]);
        assert_eq!((settings.config.regions_per_store_min, unused.len()), (1_000_000, 1));
        // As many contradictory values as possible are used. The first one depends on the last.
        let sound = [("merge-bytes", "1GiB"), ("replicas", "5"), ("split-bytes", "4GiB")];
        assert_eq!(with(&sound), (5, 1 << 30, 4 << 30, vec![]));
        let (replicas, merge, split, unused) = with(&[&sound[..], &[("hot-factor", "0")]].concat());
        assert_eq!((replicas, merge, split), (5, 1 << 30, 4 << 30));
        assert!(unused.len() == 1 && unused[0].contains("hot-factor"), "{unused:?}");
        let (replicas, merge, _, unused) = with(&[("merge-bytes", "1GiB"), ("replicas", "5")]);
        assert_eq!((replicas, merge, unused.len()), (5, merge_bytes, 1));
    }
}
