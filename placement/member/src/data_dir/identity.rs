//! `identity.toml`: states what a data directory belongs to.
//!
//! Read at every start. Replaced atomically (temporary file, fsync, rename, fsync of the directory). The first line is a checksum of the
//! others, except for `store-id`: operators delete and restore that line, and the store's own `IDENT` confirms it.
//!
//! | Format | Has | Opened by |
//! |---|---|---|
//! | 1 | no version | every release; only releases up to 0.7 write it |
//! | 2 | `min-release` and `cluster-version` | `min-release` and later |

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use braid_common::file_checksum;
use braid_common::version_tracker::VersionState;
use braid_proto::cluster_version::{ClusterVersion, Release};
use braid_proto::id::{ClusterId, StoreId};
use braid_proto::user_input::likely_mistake;
use braid_world::durable;
use serde::{Deserialize, Serialize};
use thiserror::Error;

pub const IDENTITY_FILE: &str = "identity.toml";
/// Its name while it is being written.
pub const TEMPORARY_FILE: &str = "identity.toml.tmp";
/// The newest format of data directories. This program reads all formats up to it.
pub const FORMAT: u32 = 2;
/// The format of a directory that releases up to 0.6 may open.
const FIRST_FORMAT: u32 = 1;

const HEADER: &str =
    "# Written by braid. It ties this directory to one process of one cluster: do not edit or copy it.\n";

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum DataDirRole {
    /// A whole cluster.
    Dev,
    /// Placement, store and proxy.
    Server,
    Placement,
    Store,
}

impl DataDirRole {
    fn name(self) -> &'static str {
        match self {
            Self::Dev => "dev",
            Self::Server => "server",
            Self::Placement => "placement",
            Self::Store => "store",
        }
    }
}

/// The identity that a process claims. Fields that it cannot know yet are `None` and are not compared.
#[derive(Clone, Debug)]
pub struct IdentityClaim {
    pub role: DataDirRole,
    /// `--name`.
    pub name: String,
    /// The cluster, if the flags determine it.
    pub cluster_id: Option<ClusterId>,
    /// The member's id in the placement group, if the process is a member.
    pub member_id: Option<u64>,
    /// The store's id, once placement has assigned one.
    pub store_id: Option<StoreId>,
    /// Number of stores in the process (`dev` only).
    pub stores: Option<u32>,
}

impl IdentityClaim {
    /// A process that knows none of its ids yet.
    pub fn new(role: DataDirRole, name: &str) -> Self {
        Self { role, name: name.to_owned(), cluster_id: None, member_id: None, store_id: None, stores: None }
    }
}

/// The identity stored in a directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub struct DataDirIdentity {
    format: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    min_release: Option<ReleaseText>,
    #[serde(skip_serializing_if = "Option::is_none")]
    cluster_version: Option<ReleaseText>,
    role: DataDirRole,
    name: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    cluster_id: Option<HexId>,
    #[serde(skip_serializing_if = "Option::is_none")]
    member_id: Option<HexId>,
    #[serde(skip_serializing_if = "Option::is_none")]
    store_id: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    stores: Option<u32>,
}

/// A release, written like `"0.7"`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
struct ReleaseText(Release);

impl From<ReleaseText> for String {
    fn from(release: ReleaseText) -> Self {
        release.0.to_string()
    }
}

impl TryFrom<String> for ReleaseText {
    type Error = String;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        Release::parse(&text).map(Self).ok_or_else(|| format!("{text:?} is not a release"))
    }
}

/// A 64-bit id as 16 hexadecimal digits, because TOML's numbers are signed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub(super) struct HexId(pub u64);

impl From<HexId> for String {
    fn from(id: HexId) -> Self {
        format!("{:016x}", id.0)
    }
}

impl TryFrom<String> for HexId {
    type Error = std::num::ParseIntError;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        u64::from_str_radix(&text, 16).map(Self)
    }
}

/// Why the identity of a directory prevents a process from using it.
#[derive(Debug, Error)]
pub enum IdentityError {
    #[error("cannot read {path}: {source}", path = path.display())]
    Read { path: PathBuf, source: io::Error },
    #[error(
        "{path} is damaged ({what}); restore it from a copy, or move the directory away so that a new one is created; without other \
         servers, this creates an empty cluster, into which you can restore a backup",
        path = path.display()
    )]
    Damaged { path: PathBuf, what: String },
    #[error(
        "{path} is damaged ({what}); copy it from another member; if there is none, delete it, and start with the --initial-cluster and \
         --initial-cluster-token of the first start",
        path = path.display()
    )]
    DamagedMembers { path: PathBuf, what: String },
    #[error(
        "the data directory {path} has format {found}, this braid supports {FORMAT}; start it with the newer version that created it",
        path = path.display()
    )]
    Newer { path: PathBuf, found: u32 },
    #[error(
        "the data directory {path} is closed to braid {current}, because its cluster has been upgraded and finalized; start it with braid \
         {min_release} or later",
        path = path.display(),
        current = Release::CURRENT
    )]
    Closed { path: PathBuf, min_release: Release },
    #[error(
        "the data directory {path} belongs to `braid {found}`, not to `braid {asked}`; run that command, or specify another --data-dir",
        path = path.display()
    )]
    Role { path: PathBuf, found: &'static str, asked: &'static str },
    #[error(
        "the data directory {path} belongs to {found:?}, not to {asked:?}; correct --name or --data-dir",
        path = path.display()
    )]
    Name { path: PathBuf, found: String, asked: String },
    #[error("--name is {asked:?}, which {oddity}; correct it, or the file that sets it")]
    Mistyped { asked: String, oddity: &'static str },
    #[error(
        "the data directory {path} belongs to cluster {found:016x}, but this process would join cluster {asked:016x}; correct {flags} or \
         --data-dir",
        path = path.display()
    )]
    Cluster { path: PathBuf, found: u64, asked: u64, flags: &'static str },
    #[error(
        "the data directory {path} belongs to member {found:016x}, but --initial-cluster makes this process member {asked:016x}; correct \
         --initial-cluster or --data-dir",
        path = path.display()
    )]
    Member { path: PathBuf, found: u64, asked: u64 },
    #[error(
        "the data directory {path} belongs to store {found}, but its replicas are missing: restore the store's subdirectory, for example \
         by mounting its disk; if it is lost, delete the store-id line from {IDENTITY_FILE} to join as a new store; if it was the only \
         store, restore a backup into an empty data directory",
        path = path.display()
    )]
    Store { path: PathBuf, found: StoreId },
    #[error(
        "the data directory {path} was created with --stores {found}; use that value, or specify another --data-dir",
        path = path.display()
    )]
    Stores { path: PathBuf, found: u32 },
}

impl DataDirIdentity {
    /// Reads the identity from `data_dir`; `None` if the directory is new.
    pub fn read(data_dir: &Path) -> Result<Option<Self>, IdentityError> {
        read_text(&data_dir.join(IDENTITY_FILE))?.map(|text| Self::parse(&text, data_dir)).transpose()
    }

    fn parse(text: &str, data_dir: &Path) -> Result<Self, IdentityError> {
        let damaged = |what: String| IdentityError::Damaged { path: data_dir.join(IDENTITY_FILE), what };
        // The format is checked first, because a newer file may contain anything else.
        let table: toml::Table = text.parse().map_err(|error: toml::de::Error| damaged(one_line(&error)))?;
        match table.get("format").and_then(toml::Value::as_integer) {
            Some(found) if (i64::from(FIRST_FORMAT)..=i64::from(FORMAT)).contains(&found) => {}
            Some(found) if found > i64::from(FORMAT) => {
                let found = u32::try_from(found).unwrap_or(u32::MAX);
                return Err(IdentityError::Newer { path: data_dir.to_owned(), found });
            }
            _ => return Err(damaged("the format field is missing".to_owned())),
        }
        let min_release = table.get("min-release").and_then(toml::Value::as_str).and_then(Release::parse);
        if let Some(min_release) = min_release.filter(|oldest| *oldest > Release::CURRENT) {
            return Err(IdentityError::Closed { path: data_dir.to_owned(), min_release });
        }
        file_checksum::verify_lines(checked_lines(text)).map_err(|error| damaged(error.to_string()))?;
        let identity: Self = table.try_into().map_err(|error: toml::de::Error| damaged(one_line(&error)))?;
        let has_version = identity.format > FIRST_FORMAT;
        match [identity.min_release, identity.cluster_version].map(|field| field.is_some()) == [has_version; 2] {
            true => Ok(identity),
            false => Err(damaged("its format, min-release and cluster-version do not match".to_owned())),
        }
    }

    /// The identity of a new directory. Its name is permanent, so names that look like mistakes are rejected.
    pub fn first(claim: IdentityClaim) -> Result<Self, IdentityError> {
        match likely_mistake(&claim.name) {
            Some(oddity) => Err(IdentityError::Mistyped { asked: claim.name, oddity }),
            None => Ok(Self::of(claim)),
        }
    }

    fn of(claim: IdentityClaim) -> Self {
        Self {
            format: FIRST_FORMAT,
            min_release: None,
            cluster_version: None,
            role: claim.role,
            name: claim.name,
            cluster_id: claim.cluster_id.map(|id| HexId(id.0)),
            member_id: claim.member_id.map(HexId),
            store_id: claim.store_id.map(|id| id.0),
            stores: claim.stores,
        }
    }

    /// The cluster version that was saved when the identity was read.
    pub(crate) fn version(&self) -> VersionState {
        let both = self.cluster_version.zip(self.min_release);
        both.map(|(version, oldest)| VersionState { version: ClusterVersion(version.0), min_release: oldest.0 })
            .unwrap_or(VersionState::at(ClusterVersion::INITIAL))
    }

    /// The same identity with `state`.
    pub(super) fn with_version(self, state: VersionState) -> Self {
        Self {
            format: FORMAT,
            min_release: Some(ReleaseText(state.min_release)),
            cluster_version: Some(ReleaseText(state.version.0)),
            ..self
        }
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    pub fn cluster_id(&self) -> Option<ClusterId> {
        self.cluster_id.map(|id| ClusterId(id.0))
    }

    pub fn store_id(&self) -> Option<StoreId> {
        self.store_id.map(StoreId)
    }

    /// Number of stores of a `dev` directory.
    pub fn stores(&self) -> Option<u32> {
        self.stores
    }

    /// Compares the identity with a claim. Returns the identity with anything that the claim adds.
    pub fn admit(&self, claim: IdentityClaim, data_dir: &Path) -> Result<Self, IdentityError> {
        let path = || data_dir.to_owned();
        if self.role != claim.role {
            let (found, asked) = (self.role.name(), claim.role.name());
            return Err(IdentityError::Role { path: path(), found, asked });
        }
        if self.name != claim.name {
            return Err(IdentityError::Name { path: path(), found: self.name.clone(), asked: claim.name });
        }
        if let (Some(found), Some(ClusterId(asked))) = (self.cluster_id, claim.cluster_id)
            && found.0 != asked
        {
            let flags = match self.role {
                DataDirRole::Store => "--placement-endpoints",
                _ => {
                    "--initial-cluster (if the data directory has no members.toml, copy it from another member, or start once with the \
                     original value), --initial-cluster-token"
                }
            };
            return Err(IdentityError::Cluster { path: path(), found: found.0, asked, flags });
        }
        if let (Some(found), Some(asked)) = (self.member_id, claim.member_id)
            && found.0 != asked
        {
            return Err(IdentityError::Member { path: path(), found: found.0, asked });
        }
        if let (Some(found), Some(asked)) = (self.store_id, claim.store_id)
            && found != asked.0
        {
            return Err(IdentityError::Store { path: path(), found: StoreId(found) });
        }
        if let (Some(found), Some(asked)) = (self.stores, claim.stores)
            && found != asked
        {
            return Err(IdentityError::Stores { path: path(), found });
        }
        let claimed = Self::of(claim);
        Ok(Self {
            cluster_id: self.cluster_id.or(claimed.cluster_id),
            member_id: self.member_id.or(claimed.member_id),
            store_id: self.store_id.or(claimed.store_id),
            stores: self.stores.or(claimed.stores),
            ..self.clone()
        })
    }

    /// Writes the identity to `data_dir` atomically.
    pub fn write(&self, data_dir: &Path) -> io::Result<()> {
        let text = format!("{HEADER}{}", toml::to_string(self).map_err(io::Error::other)?);
        let checksum = file_checksum::line_for(checked_lines(&text));
        durable::replace(data_dir, IDENTITY_FILE, TEMPORARY_FILE, (checksum + &text).as_bytes())
    }
}

/// The lines of the file that its checksum covers.
fn checked_lines(text: &str) -> impl Iterator<Item = &str> {
    text.lines().filter(|line| !line.is_empty() && !line.starts_with("store-id"))
}

/// Whether the text file `name` in `data_dir` exists without a checksum, as releases up to 0.6 have written it.
pub(super) fn lacks_checksum(data_dir: &Path, name: &str) -> Result<bool, IdentityError> {
    Ok(read_text(&data_dir.join(name))?.is_some_and(|text| !text.lines().any(file_checksum::is_checksum_line)))
}

/// The text of a file; `None` if it does not exist.
pub(super) fn read_text(path: &Path) -> Result<Option<String>, IdentityError> {
    match fs::read_to_string(path) {
        Ok(text) => Ok(Some(text)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) if error.kind() == io::ErrorKind::InvalidData => {
            Err(IdentityError::Damaged { path: path.to_owned(), what: "not valid UTF-8".to_owned() })
        }
        Err(source) => Err(IdentityError::Read { path: path.to_owned(), source }),
    }
}

/// The error in a TOML text, in one line.
pub(super) fn one_line(error: &toml::de::Error) -> String {
    error.message().replace('\n', " ")
}
