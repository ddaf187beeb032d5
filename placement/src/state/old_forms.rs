//! The forms in which placement has stored its state at cluster version 0.6. They keep newer state inside older entries and rows:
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
//! [`read`] translates old entries and rows to the typed state. It stays, because stored data of every release must open.

pub mod read;
#[cfg(test)]
mod tests;

/// The format of rows in these forms.
pub const FORMAT: u32 = 1;

const BACKUP_STATE_PREFIX: &str = "backup-state ";
const NOTE_PREFIX: &str = "note ";
const UPGRADE_HELD: &str = "upgrade-held";
const UPGRADE_FINALIZING: &str = "upgrade-finalizing";
const UPGRADE_READY_PREFIX: &str = "note upgrade-ready ";
