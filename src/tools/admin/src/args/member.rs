//! The flags of `braid admin member`.

use clap::Subcommand;

/// `braid admin member`.
#[derive(Subcommand, Clone, Debug)]
pub enum MemberCommand {
    /// Lists the members with their reachability, role and lag; also works without a leader
    List,
    /// Cancels a pending `etcdctl member remove`, if the member has not left yet
    CancelRemoval {
        /// Member name or id, as shown by `member list`
        #[arg(value_name = "MEMBER")]
        member: String,
    },
}
