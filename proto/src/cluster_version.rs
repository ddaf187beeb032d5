//! Releases, the cluster's version, and the gate that new behaviour asks (docs/decisions/cluster-version.md).
//!
//! A *release* is the major and minor number of a program's version. The *cluster version* is the oldest release that may take part in a
//! cluster. During an upgrade it stays at the previous release, so that a downgrade remains possible. Code that the previous release could
//! not follow runs only if [`ClusterVersion::allows`] its [`Gate`].

use std::fmt;

/// The major and minor number of a version. Patch releases count as the same release.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Release {
    pub major: u16,
    pub minor: u16,
}

impl Release {
    /// The release of this program.
    pub const CURRENT: Self = Self::new(0, 8);
    /// The release before it, from which a rolling upgrade works.
    pub const PREVIOUS: Self = Self::new(0, 7);

    pub const fn new(major: u16, minor: u16) -> Self {
        Self { major, minor }
    }

    /// The release of a version such as `0.7`, `0.7.1` or `0.7.0+1a2b3c4d5`.
    pub fn parse(version: &str) -> Option<Self> {
        let mut numbers = version.split('.').map(str::parse);
        Some(Self::new(numbers.next()?.ok()?, numbers.next()?.ok()?))
    }

    /// Whether `self` is the release directly after `other`. Any last minor release may precede the next major one.
    pub fn follows(self, other: Self) -> bool {
        match self.minor.checked_sub(1) {
            Some(minor) => other == Self { minor, ..self },
            None => self.major.checked_sub(1) == Some(other.major),
        }
    }

    /// Whether the two releases are at most one apart.
    pub fn is_neighbour(self, other: Self) -> bool {
        self == other || self.follows(other) || other.follows(self)
    }

    /// The number that stands for this release in messages and rows.
    pub fn to_wire(self) -> u32 {
        u32::from(self.major) << 16 | u32::from(self.minor)
    }

    /// The release that a message or a row states; `None` if the field is not set.
    pub fn from_wire(number: u32) -> Option<Self> {
        (number != 0).then_some(Self::new((number >> 16) as u16, number as u16))
    }
}

impl fmt::Display for Release {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}.{}", self.major, self.minor)
    }
}

/// The oldest release that may take part in a cluster. It never falls.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ClusterVersion(pub Release);

impl ClusterVersion {
    /// The version of a cluster that this program creates, and the highest one that it supports.
    pub const CURRENT: Self = Self(Release::CURRENT);
    /// The lowest version at which this program runs. It raises a lower one to this version when it starts, so it needs no older gate.
    pub const PREVIOUS: Self = Self(Release::PREVIOUS);
    /// The version of a cluster that has not stored one, because a release up to 0.6 created it.
    pub const INITIAL: Self = Self(Release::new(0, 6));

    /// Whether every process of the cluster supports what is behind `gate`, now and after any restart.
    pub fn allows(self, gate: Gate) -> bool {
        self.0 >= gate.release()
    }

    /// Whether a process of `release` may take part: the cluster's own release, or the next one.
    pub fn admits(self, release: Release) -> bool {
        release == self.0 || release.follows(self.0)
    }

    pub fn to_wire(self) -> u32 {
        self.0.to_wire()
    }

    /// The version that a message or a row states; [`Self::INITIAL`] if the field is not set.
    pub fn from_wire(number: u32) -> Self {
        Release::from_wire(number).map_or(Self::INITIAL, Self)
    }
}

impl fmt::Display for ClusterVersion {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(formatter)
    }
}

/// What a release has added that its predecessor cannot follow. Code that exists only for that predecessor names the gate, in a call or in
/// a comment, so that the next release can find and delete it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Gate {
    Since0_8,
}

impl Gate {
    /// The first release that supports what is behind the gate.
    pub const fn release(self) -> Release {
        match self {
            Self::Since0_8 => Release::new(0, 8),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn release(text: &str) -> Release {
        Release::parse(text).expect("a version")
    }

    #[test]
    fn the_constants_follow_the_version_of_the_crate() {
        assert_eq!(Release::CURRENT, release(env!("CARGO_PKG_VERSION")));
        assert!(Release::CURRENT.follows(Release::PREVIOUS));
    }

    #[test]
    fn a_release_is_the_first_two_numbers_of_a_version() {
        for version in ["0.10", "0.10.3", "0.10.0+1a2b3c4d5", "0.10.0-rc.1"] {
            assert_eq!(release(version).to_string(), "0.10");
        }
        assert!(release("0.10") > release("0.9"));
        assert_eq!(["", "7", "0.x", "0.70000", "test"].map(Release::parse), [None; 5]);
        assert_eq!(Release::from_wire(release("3.12").to_wire()), Some(release("3.12")));
        assert_eq!(ClusterVersion::from_wire(0), ClusterVersion::INITIAL);
    }

    #[test]
    fn a_cluster_admits_its_own_release_and_the_next_one() {
        let admitted = |version| {
            let releases = ["0.5", "0.6", "0.7", "0.8", "0.9", "1.0", "1.1", "2.0"].into_iter();
            releases.filter(|text| ClusterVersion(release(version)).admits(release(text))).collect::<Vec<_>>()
        };
        assert_eq!(admitted("0.7"), ["0.7", "0.8", "1.0"]);
        assert_eq!(admitted("1.0"), ["1.0", "1.1", "2.0"]);
        assert!(release("0.7").is_neighbour(release("0.6")) && !release("0.5").is_neighbour(release("0.7")));
    }

    #[test]
    fn a_gate_opens_with_the_version_of_its_release() {
        assert!(!ClusterVersion::PREVIOUS.allows(Gate::Since0_8));
        assert!(ClusterVersion::CURRENT.allows(Gate::Since0_8));
    }
}
