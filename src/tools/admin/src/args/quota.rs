//! The flags of `braid admin quota` and `braid admin limit`.

use clap::Subcommand;

use super::size::size;
use super::types::KeyArg;

/// `braid admin quota`.
#[derive(Subcommand, Clone, Debug)]
pub enum QuotaCommand {
    /// Lists the quotas with their usage
    List,
    /// Sets the quota of a prefix; from that size on, puts under it are rejected
    Set {
        /// The prefix, which must not overlap that of another quota; \xNN for non-printable bytes
        #[arg(value_name = "PREFIX")]
        prefix: KeyArg,
        /// Limit on the compressed size of one replica, including history, such as 8GiB; 0 rejects all puts
        #[arg(long, value_name = "BYTES", value_parser = size::<u64>(0..=i64::MAX), required_unless_present = "name")]
        bytes: Option<u64>,
        /// The quota's label in metrics and alerts, which need no login; "" removes it [default: unchanged, or a hash of the prefix]
        #[arg(long, value_name = "NAME")]
        name: Option<String>,
        /// Do not ask for confirmation if the limit would block the prefix at once
        #[arg(long)]
        yes: bool,
    },
    /// Removes the quota of a prefix
    Remove {
        /// The prefix, as shown by `quota list`
        #[arg(value_name = "PREFIX")]
        prefix: KeyArg,
    },
}

/// `braid admin limit`.
#[derive(Subcommand, Clone, Debug)]
pub enum LimitCommand {
    /// Lists the limits
    List,
    /// Sets the limit of a user; further requests wait, except for watches and keep-alives
    Set {
        /// The user's name, which for a certificate is its common name
        #[arg(value_name = "USER")]
        limited_user: String,
        /// Requests in progress at each proxy; ranges, writes and reads of single keys are counted separately
        #[arg(long, value_name = "COUNT")]
        requests: u32,
    },
    /// Removes the limit of a user
    Remove {
        /// The user, as shown by `limit list`
        #[arg(value_name = "USER")]
        limited_user: String,
    },
}
