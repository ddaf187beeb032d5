//! `--heartbeat-interval` and `--election-timeout`, with etcd's meanings.

use std::time::Duration;

use braid_proto::election_timing::{ElectionTiming, HEARTBEAT, TIMEOUT};
use clap::Args;

use super::etcd::SettingRemark;

/// etcd's longest election timeout.
const TIMEOUT_MAX: Duration = Duration::from_secs(50);
/// The longest heartbeat interval: five of them fit into the longest timeout.
const HEARTBEAT_MAX: Duration = Duration::from_secs(10);

/// When servers replace a leader that they do not hear.
#[derive(Args, Clone, Copy, Debug)]
pub struct ElectionArgs {
    /// Heartbeat interval in milliseconds; set it to the highest round-trip time between servers
    #[arg(long, value_name = "MS", default_value_t = HEARTBEAT.as_millis() as u64, allow_hyphen_values = true, value_parser = milliseconds)]
    pub heartbeat_interval: u64,

    /// Election timeout in milliseconds; set it to ten times the highest round-trip time, identically on all servers
    #[arg(long, value_name = "MS", default_value_t = TIMEOUT.as_millis() as u64, allow_hyphen_values = true, value_parser = milliseconds)]
    pub election_timeout: u64,
}

fn milliseconds(text: &str) -> Result<u64, String> {
    let number = braid_proto::user_input::whole_number(text).and_then(|number| u64::try_from(number).ok());
    number.ok_or_else(|| format!("{text:?} must be a whole number of milliseconds, without a unit"))
}

impl ElectionArgs {
    /// The meaning of both flags together, and a message if other times are used than the given ones.
    pub fn read(self) -> (ElectionTiming, Vec<SettingRemark>) {
        let given = [self.heartbeat_interval, self.election_timeout];
        let [heartbeat, timeout] = given.map(Duration::from_millis);
        let used = ElectionTiming::new(heartbeat.min(HEARTBEAT_MAX), timeout.min(TIMEOUT_MAX));
        let [heartbeat, timeout] = [used.heartbeat(), used.timeout()].map(|time| time.as_millis() as u64);
        let remark = || {
            SettingRemark::note(format!(
                "adjusted to --heartbeat-interval={heartbeat} and --election-timeout={timeout}. The timeout \
                 must be at least 1000, at least five heartbeat intervals, and at most 50000; the interval must \
                 be at least 100"
            ))
        };
        (used, (given != [heartbeat, timeout]).then(remark).into_iter().collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::{Command, parse};

    fn read(flags: &str) -> ([u128; 2], Vec<SettingRemark>) {
        let line = ["braid", "store", "--placement-endpoints=http://h:1"].into_iter().chain(flags.split_whitespace());
        let cli = parse(line.map(Into::into)).expect("flags that braid has");
        let Command::Store(args) = cli.command else { panic!("another command") };
        let (elections, remarks) = args.process.elections.read();
        ([elections.heartbeat(), elections.timeout()].map(|time| time.as_millis()), remarks)
    }

    #[test]
    fn the_defaults_are_etcds_and_longer_times_are_used_as_given() {
        assert_eq!(read(""), ([100, 1_000], vec![]));
        assert_eq!(read("--heartbeat-interval=100 --election-timeout=1000"), ([100, 1_000], vec![]));
        assert_eq!(read("--heartbeat-interval=250 --election-timeout=50000"), ([250, 50_000], vec![]));
        assert_eq!(read("--heartbeat-interval=1000 --election-timeout=10000"), ([1_000, 10_000], vec![]));
    }

    #[test]
    fn only_whole_milliseconds_are_read() {
        for (text, expect) in [("1000", 1_000), (" +1000 ", 1_000)] {
            assert_eq!(milliseconds(text), Ok(expect), "{text:?}");
        }
        assert!(["soon", "", "-1", "100ms"].iter().all(|text| milliseconds(text).is_err()));
    }

    #[test]
    fn impossible_times_are_replaced_with_a_message() {
        for (flags, used) in [
            ("--heartbeat-interval=10 --election-timeout=100", [100, 1_000]),
            ("--election-timeout=999", [100, 1_000]),
            ("--heartbeat-interval=99", [100, 1_000]),
            ("--heartbeat-interval=0 --election-timeout=0", [100, 1_000]),
            ("--heartbeat-interval=300", [300, 1_500]),
            ("--election-timeout=60000", [100, 50_000]),
            ("--heartbeat-interval=18446744073709551615", [10_000, 50_000]),
        ] {
            let (times, remarks) = read(flags);
            assert_eq!(times, used, "{flags}");
            let text = &remarks.first().expect(flags).text;
            let start = format!("adjusted to --heartbeat-interval={} and --election-timeout={}", used[0], used[1]);
            assert!(text.starts_with(&start), "{text}");
        }
    }
}
