//! The flags of `braid top`.

use clap::Args;

use super::AdminConnectArgs;

/// `braid top`.
#[derive(Args, Clone, Debug)]
pub struct TopArgs {
    #[command(flatten)]
    pub way: AdminConnectArgs,

    /// Print both screens once, as plain text, and exit with the codes of braid admin health; the default without a terminal
    #[arg(long)]
    pub once: bool,
}
