//! Loads parts into the new side, one at a time, while the caller reads the next changes.
//!
//! A part whose call is interrupted may have reached only some regions. `follow` then reads those changes again from the old side. In case
//! that side is lost, the last part is also kept in the state directory, so that a take-over opens no half of a transaction.

use std::collections::VecDeque;
use std::{fs, io};

use anyhow::{Context as _, Result};
use braid_command::client::EndpointSession;
use braid_control::pb::{RestoreEnd, RestorePart};
use braid_proto::pb::RestoredTxn;
use prost::Message as _;
use tokio::task::JoinSet;
use tonic::Status;

use super::import::Import;
use super::interruption::Interruption;
use super::state_dir::MigrationDir;
use crate::restore::parts::PartBuilder;

/// The file with the last part: its CRC-32C, then the part, whose end is the revision that it completes. It is not synced.
const LAST_PART: &str = "last-part";

pub struct PartLoader<'a> {
    import: &'a Import,
    session: &'a EndpointSession,
    /// At most one call. Its result is the revision up to which the data is then complete.
    in_flight: JoinSet<Result<i64, Status>>,
}

impl<'a> PartLoader<'a> {
    pub fn new(import: &'a Import, session: &'a EndpointSession) -> Self {
        Self { import, session, in_flight: JoinSet::new() }
    }

    pub fn is_busy(&self) -> bool {
        !self.in_flight.is_empty()
    }

    /// Starts to load `part`, which follows the revision `loaded`, and completes `revision`.
    pub fn start(&mut self, loaded: i64, part: RestorePart, revision: i64) {
        let call = self.import.load(self.session, loaded, part);
        self.in_flight.spawn(async move { call.await.map(|()| revision) });
    }

    /// Waits for the part. Returns the revision up to which the data is complete. Cancel-safe.
    pub async fn done(&mut self) -> Result<i64, Interruption> {
        let joined = self.in_flight.join_next().await.context("no part is being loaded")?;
        joined.map_err(anyhow::Error::from)?.map_err(Interruption::New)
    }
}

/// Keeps a part that is about to be loaded, and that completes `revision`.
pub fn keep(state_dir: &MigrationDir, part: &RestorePart, revision: i64) -> Result<()> {
    let body =
        RestorePart { end: Some(RestoreEnd { revision, ..RestoreEnd::default() }), ..part.clone() }.encode_to_vec();
    let path = state_dir.path(LAST_PART);
    let written = fs::write(&path, [&crc32c::crc32c(&body).to_le_bytes(), &body[..]].concat());
    written.with_context(|| format!("cannot write {}", path.display()))
}

/// What [`keep`] was given last; `None` if the file is missing or was not written completely.
pub fn kept(state_dir: &MigrationDir) -> Result<Option<(RestorePart, i64)>> {
    let path = state_dir.path(LAST_PART);
    let bytes = match fs::read(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        read => read.with_context(|| format!("cannot read {}", path.display()))?,
    };
    let whole = bytes.split_first_chunk().filter(|(check, body)| u32::from_le_bytes(**check) == crc32c::crc32c(body));
    let Some((_, body)) = whole else { return Ok(None) };
    let mut part = RestorePart::decode(body).with_context(|| format!("{} is damaged", path.display()))?;
    Ok(part.end.take().map(|end| (part, end.revision)))
}

/// Groups transactions into steps, each with the revision up to which the data is complete after it.
pub fn steps(txns: Vec<RestoredTxn>) -> VecDeque<(RestorePart, i64)> {
    let (mut steps, mut parts, mut newest) = (VecDeque::new(), PartBuilder::default(), 0);
    for RestoredTxn { revision, changes } in txns {
        for change in changes {
            steps.extend(parts.add(revision, change).map(|part| (part, revision - 1)));
        }
        newest = revision;
    }
    steps.extend(parts.rest().map(|part| (part, newest)));
    steps
}

#[cfg(test)]
mod tests {
    use braid_proto::etcd::mvccpb::KeyValue;
    use braid_proto::pb::RestoredChange;

    use super::*;

    #[test]
    fn last_part_is_read_back_only_if_it_is_whole() {
        let dir = tempfile::tempdir().expect("a directory");
        let state_dir = MigrationDir::open(dir.path()).expect("a new one");
        assert_eq!(kept(&state_dir).expect("no file"), None);
        let txns = vec![RestoredTxn { revision: 7, changes: vec![RestoredChange::default()] }];
        let part = RestorePart { txns, ..RestorePart::default() };
        keep(&state_dir, &part, 7).expect("it is written");
        assert_eq!(kept(&state_dir).expect("it is read"), Some((part, 7)));
        let bytes = fs::read(state_dir.path(LAST_PART)).expect("the file");
        for length in 0..bytes.len() {
            fs::write(state_dir.path(LAST_PART), &bytes[..length]).expect("it is written");
            assert_eq!(kept(&state_dir).expect("it is read"), None, "{length} bytes");
        }
    }

    #[test]
    fn a_step_reaches_up_to_what_the_next_one_begins_with() {
        let large = RestoredChange {
            kv: Some(KeyValue { value: vec![0; 16 << 20].into(), ..KeyValue::default() }),
            ..RestoredChange::default()
        };
        let small = RestoredChange::default();
        let txn = |revision, changes| RestoredTxn { revision, changes };
        let all =
            vec![txn(3, vec![large.clone()]), txn(7, vec![small.clone(), large, small.clone()]), txn(8, vec![small])];
        let ends: Vec<i64> = steps(all).into_iter().map(|(_, up_to)| up_to).collect();
        assert_eq!(ends, [6, 6, 8]);
        assert!(steps(Vec::new()).is_empty());
    }
}
