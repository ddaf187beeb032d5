//! Generates the messages of etcd, and those of braid that all roles share.

use std::error::Error;

#[allow(dead_code, reason = "each of the two build scripts uses a part")]
mod generate;

use generate::{SHARED_FILES, braid_builder, builder, parse, write_descriptors};

/// Import root of all files.
const ROOT: &str = "proto";
const ETCD_FILES: [&str; 5] =
    ["etcd/auth.proto", "etcd/election.proto", "etcd/kv.proto", "etcd/lock.proto", "etcd/rpc.proto"];

fn main() -> Result<(), Box<dyn Error>> {
    braid_builder("crate").compile_fds(parse(ROOT, &SHARED_FILES)?.include_source_info(true).file_descriptor_set())?;
    // etcd's files come last: their output replaces what was written above for the packages that braid's files import.
    let mut etcd = parse(ROOT, &ETCD_FILES)?;
    write_descriptors(&etcd, "etcd_descriptors")?;
    builder().compile_fds(etcd.include_source_info(true).file_descriptor_set())?;
    Ok(())
}
