//! The flags of `braid admin usage`.

use braid_command::key_text::PrefixArg;
use clap::Args;

/// `braid admin usage`.
#[derive(Args, Clone, Debug)]
pub struct UsageArgs {
    /// Only keys with this prefix; \xNN for non-printable bytes [default: all keys]
    #[arg(value_name = "PREFIX")]
    pub prefix: Option<PrefixArg>,
    /// Levels below PREFIX to list separately; each level ends with a slash, and 0 gives only the total
    #[arg(long, value_name = "LEVELS", default_value_t = 1)]
    pub depth: u8,
    /// Also show the uncompressed size of keys and their history, and sort by it; reads all of them, and requires the role root or braid-monitor
    #[arg(long)]
    pub bytes: bool,
    /// Maximum number of prefixes to list [default: all]
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..))]
    pub limit: Option<u32>,
}
