//! The file with a process's inherited access lists, which apply after a restart even while no member answers.

use std::path::Path;
use std::{fs, io};

use braid_common::file_checksum;
use braid_world::durable;

use super::DataDir;

/// A `braid.Guards` message.
pub const FILE: &str = "guards";
const TEMPORARY_FILE: &str = "guards.new";

/// The contents of the file; empty if there is none. In a new directory, it is left from a start that never joined a cluster, and is
/// deleted.
pub fn load(data_dir: &DataDir) -> io::Result<Vec<u8>> {
    let path = data_dir.path().join(FILE);
    let read = match data_dir.identity() {
        Some(_) => fs::read(path).and_then(|file| Ok(file_checksum::verify_message(&file)?.to_vec())),
        None => fs::remove_file(path).map(|()| Vec::new()),
    };
    read.or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(Vec::new()) } else { Err(error) })
}

pub fn write(data_dir: &Path, contents: &[u8]) -> io::Result<()> {
    durable::replace(data_dir, FILE, TEMPORARY_FILE, &file_checksum::seal_message(contents))
}
