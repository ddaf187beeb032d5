//! The types of faults.

use std::fmt;
use std::str::FromStr;

use serde::Serialize;

/// One type of fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum FaultType {
    /// Kill a member with kill -9, and start it again after a while.
    Kill,
    /// Stop a member for a while with SIGSTOP, with its connections open.
    Pause,
    /// Terminate a member with SIGTERM, and start it again at once.
    Restart,
    /// Split a region in two.
    Split,
    /// Give a region another leader.
    TransferLeader,
    /// Move a replica of a region to another store.
    MovePeer,
    /// Run a member with an empty directory for a while, sometimes also a second one, and then with its own directory again.
    EmptyFolder,
    /// Fill a member's disk for a while, completely or nearly.
    FullDisk,
    /// Lose what one member sends to another for a while; the other direction works.
    Cut,
    /// Lose everything between two processes for a while; both reach all others.
    BrokenLink,
    /// Make every write to a member's disk wait for a while.
    HungDisk,
    /// Separate a store from all members of placement for a while; it reaches other stores.
    NoPlacement,
}

impl FaultType {
    /// All types.
    pub const ALL: [Self; 12] = [
        Self::Kill,
        Self::Pause,
        Self::Restart,
        Self::Split,
        Self::TransferLeader,
        Self::MovePeer,
        Self::EmptyFolder,
        Self::FullDisk,
        Self::Cut,
        Self::BrokenLink,
        Self::HungDisk,
        Self::NoPlacement,
    ];

    /// The default faults. The others take long, or need members that are started in a special way.
    pub const USUAL: [Self; 6] =
        [Self::Kill, Self::Pause, Self::Restart, Self::Split, Self::TransferLeader, Self::MovePeer];

    pub fn name(self) -> &'static str {
        match self {
            Self::Kill => "kill",
            Self::Pause => "pause",
            Self::Restart => "restart",
            Self::Split => "split",
            Self::TransferLeader => "transfer-leader",
            Self::MovePeer => "move-peer",
            Self::EmptyFolder => "empty-folder",
            Self::FullDisk => "full-disk",
            Self::Cut => "cut",
            Self::BrokenLink => "broken-link",
            Self::HungDisk => "hung-disk",
            Self::NoPlacement => "no-placement",
        }
    }

    /// Whether processes must connect to each other through relays for it.
    pub fn needs_relays(self) -> bool {
        matches!(self, Self::Cut | Self::BrokenLink | Self::NoPlacement)
    }

    /// Whether it is aimed at leaders. The members for other faults are drawn.
    pub fn is_stall(self) -> bool {
        matches!(self, Self::BrokenLink | Self::HungDisk | Self::NoPlacement)
    }

    /// Whether it uses braid's admin service. Others affect processes.
    pub fn uses_admin_service(self) -> bool {
        matches!(self, Self::Split | Self::TransferLeader | Self::MovePeer)
    }
}

impl fmt::Display for FaultType {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl FromStr for FaultType {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let names = || Self::ALL.map(Self::name).join(", ");
        Self::ALL
            .into_iter()
            .find(|fault| fault.name() == text)
            .ok_or_else(|| format!("{text:?} is not one of {}", names()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn faults_are_read_by_their_names() {
        for fault in FaultType::ALL {
            assert_eq!(fault.name().parse(), Ok(fault));
        }
        assert!("murder".parse::<FaultType>().unwrap_err().contains("transfer-leader"));
    }
}
