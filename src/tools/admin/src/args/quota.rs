//! The flags of `braid admin quota`.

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
        #[arg(long, value_name = "BYTES", value_parser = size::<u64>(0..=i64::MAX))]
        bytes: u64,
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
