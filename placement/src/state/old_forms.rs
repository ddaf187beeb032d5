//! The forms in which releases up to 0.6 store state. A member of those releases stops at an entry or a row that it does not know, so they
//! keep newer state inside older entries and rows:
//!
//! | State | Old form |
//! |---|---|
//! | Holds on history, a restore's checkpoint | A paused scheduler named `backup-state `, and `StoredBackupState` in base64 |
//! | The planner's notes | Paused schedulers named `note spreading`, `note strength STORE 0.64`, `note leader REGION STORE` and `note move REGION BY STORE,STORE LEADER` |
//! | `PendingUpgrade` | Paused schedulers named `upgrade-held`, `upgrade-finalizing` and `note upgrade-ready SECONDS` |
//! | Quotas | Settings named `quota "PREFIX"` |
//! | Proxies | `FoundCluster.old_proxy` and `StoredCluster.old_proxies` |
//! | `ClosedBy` | Two alarms in the member list (`braid_control::alarm`) |
//! | An eviction of leaders | The label `evict-leaders=true`, if an administrator has set it |
//!
//! Only release 0.7 writes `PendingUpgrade` in these forms. A member of 0.6.0 keeps the names, but its leader deletes every note that it
//! does not know. So a hold survives a downgrade, and the time until the automatic rise starts again.
//!
//! [`read`] translates old entries and rows to the typed state. It stays, because stored data of every release must open. [`write`]
//! translates back while the cluster version is 0.6.

pub mod read;
#[cfg(test)]
mod tests;
pub mod write;

/// The format of the rows of a cluster of version 0.6.
pub const FORMAT: u32 = 1;

const BACKUP_STATE_PREFIX: &str = "backup-state ";
const NOTE_PREFIX: &str = "note ";
const UPGRADE_HELD: &str = "upgrade-held";
const UPGRADE_FINALIZING: &str = "upgrade-finalizing";
const UPGRADE_READY_PREFIX: &str = "note upgrade-ready ";
