//! The names of backups: `CLUSTER/TIME-REVISION-full`, or `CLUSTER/TIME-REVISION-after-REVISION` for the changes since another one. If both
//! revisions are the same, no key has changed, but users, roles or settings have. A listing of names is enough to choose among thousands of
//! backups.

use std::fmt;

use time::format_description::FormatItem;
use time::macros::format_description;
use time::{OffsetDateTime, PrimitiveDateTime};

use crate::manifest::Moment;

const TIME: &[FormatItem<'_>] = format_description!("[year][month][day]T[hour][minute][second]Z");

/// One backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct BackupName {
    pub cluster: u64,
    /// The newest revision in it.
    pub revision: i64,
    /// The backup has the changes after this revision; 0 means a full backup.
    pub after: i64,
    /// When all of it had happened, in seconds since 1970, rounded up.
    pub time: i64,
}

impl BackupName {
    /// Whether it depends on no other backup.
    pub fn is_full(self) -> bool {
        self.after == 0
    }

    /// Whether it has only the users, roles and settings of a later time than other backups of the same revision.
    pub fn is_without_keys(self) -> bool {
        self.after == self.revision
    }

    pub fn end(self) -> Moment {
        Moment { time: self.time, revision: self.revision, read_by: None }
    }

    /// Parses the name of a directory; `None` if it is not a backup.
    pub fn parse(cluster: &str, dir: &str) -> Option<Self> {
        let cluster = cluster_of(cluster)?;
        let (time, rest) = dir.split_once('-')?;
        let time = PrimitiveDateTime::parse(time, TIME).ok()?.assume_utc().unix_timestamp();
        let (revision, kind) = rest.split_once('-')?;
        let after = match kind {
            "full" => 0,
            kind => kind.strip_prefix("after-")?.parse().ok().filter(|after| *after > 0)?,
        };
        let name = Self { cluster, revision: revision.parse().ok()?, after, time };
        // Only the canonical form is accepted, so every backup has one name.
        (name.revision >= after.max(1) && name.dir_name() == dir).then_some(name)
    }

    /// Like [`Self::parse`], for a name whose letters another program or file system may have changed to upper or lower case.
    pub fn parse_in_any_case(cluster: &str, dir: &str) -> Option<Self> {
        let (time, rest) = dir.split_once('-')?;
        Self::parse(cluster, &format!("{}-{}", time.to_ascii_uppercase(), rest.to_ascii_lowercase()))
    }

    /// The last part of its name.
    pub fn dir_name(self) -> String {
        let time = format_time_by(self.time, TIME);
        match self.after {
            0 => format!("{time}-{}-full", self.revision),
            after => format!("{time}-{}-after-{after}", self.revision),
        }
    }
}

impl fmt::Display for BackupName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}/{}", self.cluster, self.dir_name())
    }
}

/// The id of the cluster whose backups are in the directory with this name; `None` if it is another directory.
pub fn cluster_of(dir: &str) -> Option<u64> {
    u64::from_str_radix(dir, 16).ok().filter(|_| dir.len() == 16 && !dir.starts_with('+'))
}

/// A time in the format for people and for `--at`.
pub fn format_time(seconds: i64) -> String {
    format_time_by(seconds, format_description!("[year]-[month]-[day]T[hour]:[minute]:[second]Z"))
}

fn format_time_by(seconds: i64, format: &[FormatItem<'_>]) -> String {
    let time = OffsetDateTime::from_unix_timestamp(seconds).unwrap_or(OffsetDateTime::UNIX_EPOCH);
    time.format(format).unwrap_or_else(|_| seconds.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_come_back_and_others_are_none() {
        let full = BackupName { cluster: 0xab, revision: 1042, after: 0, time: 1_797_775_200 };
        let later = BackupName { revision: 2000, after: 1042, time: full.time + 3_600, ..full };
        assert_eq!(full.to_string(), "00000000000000ab/20261220T140000Z-1042-full");
        assert_eq!(later.to_string(), "00000000000000ab/20261220T150000Z-2000-after-1042");
        let users = BackupName { after: later.revision, ..later };
        assert!(users.is_without_keys() && !full.is_without_keys() && !later.is_without_keys());
        for name in [full, later, users] {
            assert_eq!(BackupName::parse("00000000000000ab", &name.dir_name()), Some(name));
            for dir in [name.dir_name(), name.dir_name().to_lowercase(), name.dir_name().to_uppercase()] {
                assert_eq!(BackupName::parse_in_any_case("00000000000000AB", &dir), Some(name), "{dir}");
            }
        }
        assert_eq!(format_time(full.time), "2026-12-20T14:00:00Z");
        for wrong in
            ["", "lost+found", "20261220T140000Z-1042", "20261220T140000Z-01042-full", "20261220T140000Z-7-after-9"]
        {
            assert_eq!(BackupName::parse("00000000000000ab", wrong), None, "{wrong}");
        }
        assert_eq!(BackupName::parse("+0000000000000ab", &full.dir_name()), None);
        assert_eq!(BackupName::parse("ab", &full.dir_name()), None);
    }
}
