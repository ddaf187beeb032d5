//! What the build scripts of `braid-proto` and `braid-control` share. They generate clients and servers without protoc.
//!
//! All `.proto` files have one import root, and braid's files have one package. Each file of braid belongs to one of the two crates. Every
//! `bytes` field is a `bytes::Bytes`: a key or value read from a connection is shared, not copied.

use std::error::Error;
use std::path::{Path, PathBuf};
use std::{env, fs};

/// The files of `braid-proto`: what stores send or receive, and how processes join. They import none of [`CONTROL_FILES`].
pub const SHARED_FILES: [&str; 11] = [
    "braid/braid.proto",
    "braid/credential.proto",
    "braid/events.proto",
    "braid/guards.proto",
    "braid/insight.proto",
    "braid/members.proto",
    "braid/pace.proto",
    "braid/placement.proto",
    "braid/quota.proto",
    "braid/slow.proto",
    "braid/vitals.proto",
];

/// The files of `braid-control`.
pub const CONTROL_FILES: [&str; 7] = [
    "braid/admin.proto",
    "braid/backup.proto",
    "braid/bundle.proto",
    "braid/placement_state.proto",
    "braid/restore.proto",
    "braid/upgrade.proto",
    "braid/users.proto",
];

/// etcd's wire packages. Each is a module of `braid_proto::etcd`.
const ETCD_PACKAGES: [&str; 5] = ["mvccpb", "authpb", "etcdserverpb", "v3lockpb", "v3electionpb"];

/// Parses `files` below `root` with their imports, and tells cargo to run the script again only if one of them changes.
pub fn parse(root: &str, files: &[&str]) -> Result<protox::Compiler, Box<dyn Error>> {
    let mut compiler = protox::Compiler::new([root])?;
    compiler.include_imports(true).open_files(files)?;
    for file in compiler.files() {
        println!("cargo:rerun-if-changed={}", Path::new(root).join(file.name()).display());
    }
    Ok(compiler)
}

/// Saves the parsed files as an encoded `FileDescriptorSet` without comments, for `include_file_descriptor_set!(name)`.
pub fn write_descriptors(compiler: &protox::Compiler, name: &str) -> Result<(), Box<dyn Error>> {
    let path = PathBuf::from(env::var("OUT_DIR")?).join(format!("{name}.bin"));
    Ok(fs::write(path, compiler.encode_file_descriptor_set())?)
}

pub fn builder() -> tonic_prost_build::Builder {
    tonic_prost_build::configure().bytes(".").build_client(true).build_server(true)
}

/// A builder for braid's files. `proto_crate` is the path of `braid-proto` in the generated code.
pub fn braid_builder(proto_crate: &str) -> tonic_prost_build::Builder {
    // Few messages have phases or audits, and all would have to carry their size.
    let builder = builder()
        .boxed(".braid.RegionResponse.phases")
        .boxed(".braid.DecideRequest.last_agent")
        .boxed(".braid.RestoreRequest.keys")
        .boxed(".braid.HashRequest.audit")
        .boxed(".braid.HashedPiece.audit");
    ETCD_PACKAGES.into_iter().fold(builder, |builder, package| {
        builder.extern_path(format!(".{package}"), format!("{proto_crate}::etcd::{package}"))
    })
}
