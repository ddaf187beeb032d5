//! What `ACCEPT-LOSS` may give up in the directory of a placement member: the latest entries, but never older rows.
//!
//! A missing row would read as a default, such as "authentication is disabled", and the member would differ from the others for good. So
//! the database must be exactly the result of some prefix of the raft log, and the raft log must continue from there.
//!
//! | Damage                                 | The member                                                                   |
//! |----------------------------------------|------------------------------------------------------------------------------|
//! | the newest write-ahead log             | applies the lost writes again, if the raft log still has their entries       |
//! | the `MANIFEST`                         | rebuilds it, if the files that `LENGTHS` lists are all there and readable    |
//! | anything else in `kv/`                 | does not start                                                               |

use std::fs;
use std::path::Path;

use braid_rows::{DB, WalCheck};
use braid_world::durable;

use super::checks::EngineChecks;
use crate::error::OpenError;
use crate::meta::{PeerState, RegionState};

/// Exists in the database's directory from the first step of a repair until [`verify`] has passed. No start uses the database meanwhile,
/// because a repaired database opens without an error whatever it lacks.
const UNVERIFIED: &str = "UNVERIFIED";

/// Whether the database in `kv` was repaired, and may lack rows.
pub fn is_unverified(kv: &Path) -> bool {
    kv.join(UNVERIFIED).exists()
}

/// Repairs the database of the host in `dir`, which does not open because of `what`. [`verify`] must follow once it is open.
pub fn repair(dir: &Path, what: &str) -> Result<(), OpenError> {
    let (kv, io) = (dir.join("kv"), |error| OpenError::io(dir, error));
    if !kv.exists() || names_table(what) {
        return Err(OpenError::rows_lost(dir, what));
    }
    let is_resumed = DB::is_half_salvaged(&kv);
    let needs_salvage = is_resumed || !WalCheck::has_intact_manifest(&kv).map_err(io)?;
    if needs_salvage && !is_resumed {
        // A salvage does not miss absent files, and replays the writes that follow damaged ones.
        WalCheck::run_without_manifest(&kv).map_err(|logs| OpenError::rows_lost(dir, format!("{what}; {logs}")))?;
    }
    durable::replace(&kv, UNVERIFIED, "UNVERIFIED.new", b"").map_err(io)?;
    match needs_salvage {
        true => DB::salvage(&kv).map_err(|error| OpenError::engine(dir, error))?,
        false => WalCheck::accept_loss_in_newest_log(&kv).map_err(io)?,
    }
    match DB::table_lost_in_salvage(&kv).map_err(io)? {
        Some(table) => Err(OpenError::rows_lost(dir, format!("kv/lost/{table} cannot be read"))),
        None => Ok(()),
    }
}

/// Whether RocksDB's error `what` is about a table file.
pub fn names_table(what: &str) -> bool {
    what.contains(".sst")
}

/// Fails unless the raft log has the entries that the database of the host in `dir` lacks. Only the end of the raft log may be lost.
pub fn verify(dir: &Path, engines: &EngineChecks<'_>, states: &[(u64, RegionState)]) -> Result<(), OpenError> {
    let (kv, lost) = (dir.join("kv"), |what: String| OpenError::rows_lost(dir, what));
    let is_repaired = is_unverified(&kv);
    let is_known = |id: &u64| states.iter().any(|(known, _)| known == id);
    if is_repaired && states.is_empty()
        || engines.log.regions().iter().any(|id| !is_known(id) && engines.log.span(*id).is_some())
    {
        return Err(lost("the database lacks the state of the placement group".to_owned()));
    }
    for (id, _) in states.iter().filter(|(_, state)| state.state() == PeerState::Normal) {
        let applied = engines.apply_state(*id).map_err(lost)?.applied_index;
        let span = engines.log.span(*id);
        if let Some((first, _)) = span.filter(|(first, _)| *first > applied + 1) {
            return Err(lost(format!("the database ends at entry {applied}, and the raft log begins at {first}")));
        }
        // A repaired database may be as old as its last flush, so the member cannot continue from it alone.
        let commit = engines.log.raft_state(*id).ok().flatten().map(|state| state.commit);
        let replays = match span {
            Some((_, last)) if last > applied => engines.region(*id),
            None if commit.is_none_or(|commit| commit > applied) => Err("it has no entries".to_owned()),
            _ => Ok(()),
        };
        if is_repaired && let Err(what) = replays {
            return Err(lost(format!("the raft log cannot replace the lost writes of the database: {what}")));
        }
    }
    if is_repaired {
        fs::remove_file(kv.join(UNVERIFIED))
            .and_then(|()| durable::sync_dir(&kv))
            .map_err(|error| OpenError::io(dir, error))?;
    }
    Ok(())
}
