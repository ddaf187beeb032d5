//! Generates clients and servers from all files of `proto/etcd` and `proto/braid`. This needs no protoc.
//!
//! 1. The braid files come first. They refer to etcd's messages by their path in this crate, so that braid's messages can use them from any
//!    module.
//! 2. The etcd files come last: their output replaces whatever step 1 wrote for the packages that it only imports.
//!
//! Every `bytes` field is a `bytes::Bytes`: a key or value read from a connection is shared, not copied.

use std::error::Error;
use std::path::{Path, PathBuf};
use std::{env, fs, io};

/// Import root of all files.
const ROOT: &str = "proto";

/// etcd's wire packages. Each is a module of `crate::etcd`.
const ETCD_PACKAGES: [&str; 5] = ["mvccpb", "authpb", "etcdserverpb", "v3lockpb", "v3electionpb"];

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed={ROOT}");
    let braid = proto_files("braid")?;
    if !braid.is_empty() {
        // Few messages have phases or audits, and all would have to carry their size.
        let mut builder = builder()
            .boxed(".braid.RegionResponse.phases")
            .boxed(".braid.DecideRequest.last_agent")
            .boxed(".braid.HashRequest.audit")
            .boxed(".braid.HashedPiece.audit");
        for package in ETCD_PACKAGES {
            builder = builder.extern_path(format!(".{package}"), format!("crate::etcd::{package}"));
        }
        builder.compile_fds(protox::compile(braid, [ROOT])?)?;
    }
    let mut admin = protox::Compiler::new([ROOT])?;
    admin.include_imports(true).open_file("braid/admin.proto")?;
    let out = PathBuf::from(env::var("OUT_DIR")?);
    fs::write(out.join("admin_descriptors.bin"), admin.encode_file_descriptor_set())?;
    let mut etcd = protox::Compiler::new([ROOT])?;
    etcd.include_imports(true).open_files(proto_files("etcd")?)?;
    fs::write(out.join("etcd_descriptors.bin"), etcd.encode_file_descriptor_set())?;
    builder().compile_fds(etcd.include_source_info(true).file_descriptor_set())?;
    Ok(())
}

fn builder() -> tonic_prost_build::Builder {
    tonic_prost_build::configure().bytes(".").build_client(true).build_server(true)
}

/// The `.proto` files of one directory under the import root, sorted; none if the directory does not exist.
fn proto_files(dir: &str) -> io::Result<Vec<PathBuf>> {
    let dir = Path::new(ROOT).join(dir);
    if !dir.exists() {
        return Ok(Vec::new());
    }
    let mut files = Vec::new();
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        if path.extension().is_some_and(|extension| extension == "proto") {
            files.push(path);
        }
    }
    files.sort();
    Ok(files)
}
