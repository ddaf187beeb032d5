//! The commands of `braid admin` about the last hour.

use braid_command::duration::duration;
use braid_proto::pb::Period;
use clap::{Args, Subcommand};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use super::store::StoreSelector;

/// The most slow requests or events in one answer.
pub const LIMIT_MAX: u32 = 1_000;

/// The commands about the last hour.
#[derive(Subcommand, Clone, Debug)]
pub enum RecentCommand {
    /// Shows requests, errors and latency of the last hour, and likely causes of slowness
    Calls(PeriodArgs),
    /// Lists slow requests with a latency breakdown
    Slow {
        #[command(flatten)]
        list: RecentListArgs,
        /// Only calls of this gRPC method, such as Put
        #[arg(long, value_name = "NAME")]
        method: Option<String>,
        /// List the slowest first, instead of the newest
        #[arg(long)]
        slowest: bool,
    },
    /// Shows the sources of load: the busiest clients, users, prefixes, keys and watches
    Load {
        #[command(flatten)]
        period: PeriodArgs,
        /// Maximum number of entries per list
        #[arg(long, value_name = "COUNT", default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..))]
        limit: u32,
    },
    /// Lists elections, splits, merges, moves, store state changes, compactions and backups
    Events(RecentListArgs),
    /// Shows CPU, memory, disk and network of all processes, or of one store in detail
    Vitals {
        /// Store name or id, as shown by `store list`
        #[arg(value_name = "STORE")]
        store: Option<StoreSelector>,
        /// The period of its history.
        #[command(flatten)]
        period: PeriodArgs,
    },
}

/// A part of the last hour.
#[derive(Args, Clone, Copy, Debug)]
pub struct PeriodArgs {
    /// Length of the period, such as 5m; only events are kept for longer than an hour [default: 1h; for load 30s]
    #[arg(long, value_name = "DURATION", value_parser = seconds)]
    last: Option<u32>,
    /// End of the period: a time such as 2030-01-31T12:00:00Z [default: now]
    #[arg(long, value_name = "TIME", value_parser = unix_ms)]
    until: Option<u64>,
}

/// Which entries to list.
#[derive(Args, Clone, Debug)]
pub struct RecentListArgs {
    #[command(flatten)]
    pub period: PeriodArgs,
    /// Only entries for this store, by name or id
    #[arg(long, value_name = "STORE")]
    pub store: Option<StoreSelector>,
    /// Maximum number of entries
    #[arg(long, value_name = "COUNT", default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..=i64::from(LIMIT_MAX)))]
    pub limit: u32,
}

impl From<PeriodArgs> for Period {
    fn from(args: PeriodArgs) -> Self {
        Self { seconds: args.last.unwrap_or(0), until_ms: args.until.unwrap_or(0) }
    }
}

fn seconds(text: &str) -> Result<u32, &'static str> {
    let seconds = duration(text).and_then(|time| u32::try_from(time.as_secs()).ok());
    seconds.filter(|seconds| *seconds > 0).ok_or("specify a duration of at least 1s, such as 5m")
}

fn unix_ms(text: &str) -> Result<u64, &'static str> {
    let time = OffsetDateTime::parse(text, &Rfc3339).ok();
    let ms = time.and_then(|time| u64::try_from(time.unix_timestamp_nanos() / 1_000_000).ok());
    ms.filter(|ms| *ms > 0).ok_or("specify a time such as 2030-01-31T12:00:00Z")
}
