//! What a process of a cluster does.

/// The role of a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProcessRole {
    /// `braid server`, or etcd: all of the others.
    Server,
    /// `braid proxy`.
    Proxy,
    /// `braid placement`.
    Placement,
    /// `braid store`.
    Store,
}

impl ProcessRole {
    /// Whether it does the work of `other`.
    pub fn includes(self, other: Self) -> bool {
        self == other || self == Self::Server
    }

    /// braid's command for it.
    pub(super) fn command(self) -> &'static str {
        match self {
            Self::Server => "server",
            Self::Proxy => "proxy",
            Self::Placement => "placement",
            Self::Store => "store",
        }
    }

    /// The name of a process, counted from 1 within its role.
    pub fn name(self, number: usize) -> String {
        match self {
            Self::Server => format!("n{number}"),
            _ => format!("{}-{number}", self.command()),
        }
    }
}
