//! The flags of `braid admin member`.

use clap::Subcommand;

/// `braid admin member`.
#[derive(Subcommand, Clone, Debug)]
pub enum MemberCommand {
    /// Lists the members: which ones respond, lead, vote and lag; works without a leader, too
    List,
    /// Cancels the removal of a member by `etcdctl member remove`, as long as it has not left
    CancelRemoval {
        /// Its name or id, as shown by `member list`
        #[arg(value_name = "MEMBER")]
        member: String,
    },
}
