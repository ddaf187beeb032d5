//! etcd's flags for corruption checks. They say when the replicas of all regions are compared.

use std::time::Duration;

use braid_placement::CheckSchedule;
use clap::builder::BoolishValueParser;
use clap::{ArgAction, ArgMatches, Args};

use super::etcd::SettingRemark;
use super::types::DurationFlag;

const AFTER_START: &str = "InitialCorruptCheck";
const AFTER_COMPACTION: &str = "CompactHashCheck";

/// Comparing replicas in the background.
#[derive(Args, Clone, Debug)]
pub struct ReplicaCheckArgs {
    /// Interval between throttled background consistency checks of all replicas; 0 disables periodic checks
    #[arg(long, alias = "experimental-corrupt-check-time", value_name = "DURATION", default_value = "24h", allow_hyphen_values = true, value_parser = pause)]
    pub corrupt_check_time: Duration,

    /// Also check replica consistency after a store restarts
    #[arg(long, hide_short_help = true, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false", action = ArgAction::Set, value_parser = BoolishValueParser::new())]
    pub experimental_initial_corrupt_check: bool,

    /// Also check replica consistency after a compaction
    #[arg(long, hide_short_help = true, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false", action = ArgAction::Set, value_parser = BoolishValueParser::new())]
    pub experimental_compact_hash_check_enabled: bool,

    /// Minimum interval before a consistency check triggered by a compaction
    #[arg(long, hide_short_help = true, alias = "experimental-compact-hash-check-time", value_name = "DURATION", default_value = "1m", allow_hyphen_values = true, value_parser = pause)]
    pub compact_hash_check_time: Duration,

    /// InitialCorruptCheck=true and CompactHashCheck=true check replica consistency after a restart and after a compaction; other gates are
    /// ignored
    #[arg(long, hide_short_help = true, value_name = "GATES", allow_hyphen_values = true)]
    pub feature_gates: Option<String>,
}

impl ReplicaCheckArgs {
    /// The meaning of the flags together. A feature gate overrides the older flag.
    pub fn schedule(&self) -> CheckSchedule {
        let gate = |wanted: &str| {
            let mut gates = self.feature_gates.as_deref().unwrap_or_default().rsplit(',').filter_map(known_gate);
            gates.find_map(|(name, is_on)| (name == wanted).then_some(is_on))
        };
        let after_compaction = gate(AFTER_COMPACTION).unwrap_or(self.experimental_compact_hash_check_enabled);
        CheckSchedule {
            interval: DurationFlag(self.corrupt_check_time).unless_zero(),
            after_start: gate(AFTER_START).unwrap_or(self.experimental_initial_corrupt_check),
            after_compaction: after_compaction.then_some(self.compact_hash_check_time),
        }
    }
}

/// Names the feature gates that have no effect.
pub fn remark(matches: &ArgMatches) -> Option<SettingRemark> {
    let gates = matches.try_get_one::<String>("feature_gates").ok()??;
    let others: Vec<&str> = gates.split(',').filter(|gate| !gate.is_empty() && known_gate(gate).is_none()).collect();
    let why = format!("braid supports only {AFTER_START} and {AFTER_COMPACTION}, each true or false");
    (!others.is_empty()).then(|| SettingRemark::note(format!("ignored: --feature-gates {}: {why}", others.join(","))))
}

/// Reads `Name=true`, if braid has that gate.
fn known_gate(gate: &str) -> Option<(&str, bool)> {
    let (name, value) =
        gate.split_once('=').filter(|(name, _)| [AFTER_START, AFTER_COMPACTION].contains(&name.trim()))?;
    match value.trim().to_ascii_lowercase().as_str() {
        "true" | "t" | "1" => Some((name.trim(), true)),
        "false" | "f" | "0" => Some((name.trim(), false)),
        _ => None,
    }
}

/// Reads a duration. A negative one counts as 0.
fn pause(text: &str) -> Result<Duration, String> {
    text.trim().parse().map(|DurationFlag(time)| time)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::{Command, parse_with};

    /// The schedule of a server with `flags`, and the number of its remarks.
    fn read(flags: &str) -> (CheckSchedule, usize) {
        let line = ["braid", "server"].into_iter().chain(flags.split_whitespace()).map(Into::into);
        let Command::Server(args) = parse_with(line, &Default::default()).unwrap().command else { panic!("{flags}") };
        (args.replica_check.schedule(), args.process.remarks.len())
    }

    #[test]
    fn old_and_new_flags_of_etcd_set_the_schedule() {
        let minutes = |count: u64| Some(Duration::from_secs(count * 60));
        let daily = CheckSchedule { interval: minutes(24 * 60), ..Default::default() };
        assert_eq!(read(""), (daily, 0));
        assert_eq!(read("--corrupt-check-time 0s"), (CheckSchedule::default(), 0));
        assert_eq!(read("--experimental-corrupt-check-time=5m").0.interval, minutes(5));
        let all = CheckSchedule { after_start: true, after_compaction: minutes(1), ..daily };
        assert_eq!(read("--experimental-initial-corrupt-check --experimental-compact-hash-check-enabled"), (all, 0));
        assert_eq!(
            read("--feature-gates=InitialCorruptCheck=true,LeaseCheckpoint=true,CompactHashCheck=true"),
            (all, 1)
        );
        assert_eq!(read("--experimental-initial-corrupt-check --feature-gates=InitialCorruptCheck=false"), (daily, 0));
    }
}
