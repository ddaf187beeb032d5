//! Ids and counters as newtypes. They print themselves in a short form, which makes logs easy to read: `r7`, `s3`, `p12`, `@1042`.

use std::fmt;

macro_rules! id {
    ($(#[$doc:meta])* $name:ident($inner:ty), $text:literal) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
        pub struct $name(pub $inner);

        impl $name {
            /// The value that stands for none.
            pub const INVALID: Self = Self(0);

            pub fn is_valid(self) -> bool {
                self.0 != 0
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, $text, self.0)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(self, f)
            }
        }
    };
}

id!(
    /// A region: one raft group over one range of internal keys. Never reused.
    RegionId(u64), "r{}"
);
id!(
    /// A store: a process that holds peers. Never reused; a wiped store gets a new one.
    StoreId(u64), "s{}"
);

impl RegionId {
    /// Which of `count` threads or connections the region belongs to. Not the remainder: peers take their ids from the same counter, so
    /// those of regions are often four apart.
    pub fn spread_over(self, count: usize) -> usize {
        let fraction = self.0.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32;
        ((fraction * count as u64) >> 32) as usize
    }
}

impl StoreId {
    /// `n3 (s1)`: first its name, which people have chosen and which need not have the same number. Without a name only `s1`.
    pub fn with_name(self, name: &str) -> String {
        if name.is_empty() { self.to_string() } else { format!("{name} ({self})") }
    }
}

id!(
    /// A peer: one replica of one region. Ids come from placement, increase, and are never reused.
    PeerId(u64), "p{}"
);
id!(
    /// A cluster. The id is drawn once at bootstrap, and checked on every connection between processes.
    ClusterId(u64), "{:016x}"
);
id!(
    /// A raft term.
    Term(u64), "t{}"
);
id!(
    /// Counts the starts of a process on its data directory. Late messages from an earlier start have a lower number.
    Incarnation(u64), "i{}"
);
id!(
    /// The epoch of a sequencer. It increases each time a member takes over as sequencer.
    SequencerEpoch(u64), "q{}"
);

/// etcd's revision. The empty cluster is at 1 and the first write gets 2.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Revision(pub i64);

impl Revision {
    /// The revision of a cluster before its first write.
    pub const INITIAL: Self = Self(1);

    pub fn next(self) -> Self {
        Self(self.0 + 1)
    }
}

impl fmt::Display for Revision {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "@{}", self.0)
    }
}

impl fmt::Debug for Revision {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}
