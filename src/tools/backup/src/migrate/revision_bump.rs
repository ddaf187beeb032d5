//! Keeps the old side from assigning revisions that clients have seen on the new side. Their watches would miss those changes in silence.
//!
//! etcd's revision rises only by writes, so these revisions are used up by puts of the move's own key. If the two sides have different
//! changes at any of them, the old side is also compacted beyond them: watches then end with "compacted", and clients read again.

use anyhow::{Context as _, Result};
use braid_command::client::CommandClient;

use super::clusters::{self, OLD};
use super::replay::{Diverged, compact, void};
use super::state_dir::ClosedRevisions;
use crate::backup::say;

/// Brings the old side, which accepts the move's writes, beyond what clients have seen. Idempotent.
pub async fn bump_past_seen(old: &CommandClient, seen: ClosedRevisions) -> Result<()> {
    // A watch continues at the next revision, and ends only if that is below the compacted one.
    let beyond = seen.new + 2;
    let at = clusters::now(old).await.context(OLD)?.revision;
    // After an interrupted command, it is not known who has written since.
    let mut differs = seen.is_lost || at != seen.old;
    if at < beyond {
        say(format_args!("the old side skips to revision {beyond}, beyond those that clients have seen"));
        match void(old, at, beyond).await {
            Err(why) if why.is::<Diverged>() => differs = true,
            skipped => skipped?,
        }
    }
    if differs { compact(old, beyond).await } else { Ok(()) }
}
