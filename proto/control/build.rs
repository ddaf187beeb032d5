//! Generates the messages of the control plane. They refer to the messages that they import by their paths in `braid-proto`.

use std::error::Error;

#[allow(dead_code, reason = "each of the two build scripts uses a part")]
#[path = "../generate.rs"]
mod generate;

use generate::{CONTROL_FILES, SHARED_FILES, braid_builder, parse, write_descriptors};

/// Import root of all files.
const ROOT: &str = "../proto";

fn main() -> Result<(), Box<dyn Error>> {
    let mut builder = braid_builder("::braid_proto");
    let mut descriptors = parse(ROOT, &CONTROL_FILES)?.include_source_info(true).file_descriptor_set();
    for file in descriptors.file.iter_mut().filter(|file| SHARED_FILES.contains(&file.name())) {
        file.service.clear();
        let messages = file.message_type.iter().map(|message| message.name());
        for name in messages.chain(file.enum_type.iter().map(|enumeration| enumeration.name())) {
            builder = builder.extern_path(format!(".braid.{name}"), format!("::braid_proto::pb::{name}"));
        }
    }
    builder.compile_fds(descriptors)?;
    write_descriptors(&parse(ROOT, &["braid/admin.proto"])?, "admin_descriptors")
}
