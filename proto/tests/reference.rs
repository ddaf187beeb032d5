//! Generates the manual's page of the admin gRPC API from the proto files and their comments.

use std::collections::BTreeMap;

use braid_scripts::reference::{check, escape, sentence, table};
use protox::prost_reflect::{
    EnumDescriptor, FieldDescriptor, FileDescriptor, Kind, MessageDescriptor, MethodDescriptor, ServiceDescriptor,
};

/// The services that only `braid admin`, `braid top` and the console call at client ports, with their files.
const SERVICES: [(&str, &str); 3] = [
    ("braid.Admin", "braid/admin.proto"),
    ("braid.Inspect", "braid/admin.proto"),
    ("braid.Bundle", "braid/bundle.proto"),
];

const INTRODUCTION: &str = "\
# Admin gRPC API

[`braid admin`](commands.md) calls these services at a client port. For scripts, its [JSON output](../operations/admin-json.md) is simpler.
To call the services from a program, generate a client from the proto files, with `proto/proto` as the import path:

```sh
grpcurl -plaintext -import-path proto/proto -proto braid/admin.proto 127.0.0.1:2379 braid.Admin/StoreList
```

- With [authentication](../operations/users.md), most calls need the role `braid-admin` or `root`. [Ports](../operations/ports.md) lists which.
- If a response has the field `failed` and that is not empty, the request was not executed. The text says why, and what to do.
- Messages stay [compatible](../contributing.md#compatibility) with the previous and the next release.

";

#[test]
fn the_reference_has_every_admin_method_and_message() {
    let mut compiler = protox::Compiler::new(["proto"]).unwrap();
    compiler.include_source_info(true).open_files(SERVICES.map(|(_, file)| file)).unwrap();
    let pool = compiler.descriptor_pool();
    let (mut page, mut types) = (INTRODUCTION.to_owned(), BTreeMap::new());
    for (name, _) in SERVICES {
        let service = pool.get_service_by_name(name).expect(name);
        page += &service_section(&service);
        for message in service.methods().flat_map(|method| [method.input(), method.output()]) {
            add_sections(&Kind::Message(message), &mut types);
        }
    }
    page += "## Messages and enums\n\n";
    page.extend(types.into_values());
    check("admin-api.md", &page);
}

fn service_section(service: &ServiceDescriptor) -> String {
    let file = service.parent_file();
    let row = |method: MethodDescriptor| {
        let request = method.input();
        let own = comment(&file, method.path());
        let about = if own.is_empty() { comment(&request.parent_file(), request.path()) } else { own };
        let side = |is_stream: bool, message: MessageDescriptor| {
            format!("{}{}", if is_stream { "stream of " } else { "" }, type_name(&Kind::Message(message)))
        };
        let messages =
            [side(method.is_client_streaming(), request), side(method.is_server_streaming(), method.output())];
        [format!("`{}`", method.name()), messages.join(" → "), about]
    };
    let methods = table(["Method", "Request and response", "Description"], service.methods().map(row));
    let (name, file) = (service.full_name(), file.name());
    format!("## Service `{name}`\n\nDefined in [`{file}`](../../proto/proto/{file}).\n\n{methods}")
}

/// Adds the section of a message or an enum under its name, and the sections of all types that it contains.
fn add_sections(kind: &Kind, sections: &mut BTreeMap<String, String>) {
    match kind {
        Kind::Enum(values) => {
            sections.insert(short_name(values.full_name()).to_owned(), enum_section(values));
        }
        Kind::Message(message) => {
            let name = short_name(message.full_name()).to_owned();
            if message.is_map_entry() || sections.insert(name, message_section(message)).is_none() {
                for field in message.fields() {
                    add_sections(&field.kind(), sections);
                }
            }
        }
        _ => {}
    }
}

fn message_section(message: &MessageDescriptor) -> String {
    let file = message.parent_file();
    let row = |field: FieldDescriptor| {
        [format!("`{}` = {}", field.name(), field.number()), field_type(&field), comment(&file, field.path())]
    };
    let fields = table(["Field", "Type", "Description"], message.fields().map(row));
    let body = if fields.is_empty() { "No fields.\n\n" } else { fields.as_str() };
    section(message.full_name(), &comment(&file, message.path()), body)
}

fn enum_section(values: &EnumDescriptor) -> String {
    let file = values.parent_file();
    let rows =
        values.values().map(|value| [format!("`{}` = {}", value.name(), value.number()), comment(&file, value.path())]);
    section(values.full_name(), &comment(&file, values.path()), &table(["Value", "Description"], rows))
}

fn section(full_name: &str, about: &str, body: &str) -> String {
    let gap = if about.is_empty() { "" } else { "\n\n" };
    format!("### {}\n\n{about}{gap}{body}", short_name(full_name))
}

fn field_type(field: &FieldDescriptor) -> String {
    let kind = field.kind();
    if let Some(entry) = kind.as_message().filter(|message| message.is_map_entry()) {
        let (key, value) = (entry.map_entry_key_field().kind(), entry.map_entry_value_field().kind());
        return format!("map from {} to {}", type_name(&key), type_name(&value));
    }
    let name = type_name(&kind);
    match field.containing_oneof() {
        Some(oneof) if oneof.is_synthetic() => format!("optional {name}"),
        Some(oneof) => format!("{name}, in oneof `{}`", oneof.name()),
        None if field.is_list() => format!("repeated {name}"),
        None => name,
    }
}

/// The name of a scalar, or a link to the section of a message or an enum.
fn type_name(kind: &Kind) -> String {
    let name = match kind {
        Kind::Message(message) => short_name(message.full_name()),
        Kind::Enum(values) => short_name(values.full_name()),
        scalar => return format!("{scalar:?}"),
    };
    format!("[{name}](#{})", name.replace('.', "").to_lowercase())
}

fn short_name(full_name: &str) -> &str {
    full_name.strip_prefix("braid.").unwrap_or(full_name)
}

/// The comments above and behind the element at `path`, as one line of Markdown.
fn comment(file: &FileDescriptor, path: &[i32]) -> String {
    let source = file.file_descriptor_proto().source_code_info.as_ref().expect("compiled with source info");
    let Some(location) = source.location.iter().find(|location| location.path == path) else { return String::new() };
    sentence(&escape(&format!("{} {}", location.leading_comments(), location.trailing_comments())))
}
