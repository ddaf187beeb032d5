//! Compares both conversions with those of `prost-reflect`, for random messages of every type in both APIs.

use braid_scripts::rng::TestRng;
use prost::Message as _;
use prost_reflect::prost_types::{DescriptorProto, FileDescriptorSet};
use prost_reflect::{
    DescriptorPool, DynamicMessage, Kind, MessageDescriptor, ReflectMessage as _, SerializeOptions, Value,
};
use serde_json::Value as Json;

use crate::{JsonScanner, JsonWriter, Schema, read};

const ROUNDS: usize = 50;
const DEPTH: usize = 3;

#[test]
fn etcds_messages_convert_as_in_the_library() {
    compare_all(Schema::etcd(), braid_proto::etcd::FILE_DESCRIPTOR_SET);
}

#[test]
fn admin_messages_convert_as_in_the_library() {
    compare_all(Schema::admin(), braid_control::admin::FILE_DESCRIPTOR_SET);
}

fn compare_all(schema: &Schema, descriptors: &[u8]) {
    let mut files = FileDescriptorSet::decode(descriptors).expect("descriptors");
    files.file.iter_mut().flat_map(|file| &mut file.message_type).for_each(turn_maps_into_lists);
    let (pool, mut rng) = (DescriptorPool::from_file_descriptor_set(files).expect("descriptors"), TestRng::new(7));
    for descriptor in pool.all_messages() {
        (0..ROUNDS).for_each(|_| compare(schema, &message(&descriptor, DEPTH, &mut rng)));
    }
}

/// The gateway writes a map as the list of its entries.
fn turn_maps_into_lists(message: &mut DescriptorProto) {
    message.options = None;
    message.nested_type.iter_mut().for_each(turn_maps_into_lists);
}

fn compare(schema: &Schema, message: &DynamicMessage) {
    let (descriptor, encoded) = (message.descriptor(), message.encode_to_vec());
    let (name, id) = (descriptor.full_name(), schema.message(descriptor.full_name()).expect("a known type"));
    let of_library = |proto_names| {
        let options = SerializeOptions::new().use_proto_field_name(proto_names);
        message.serialize_with_options(serde_json::value::Serializer, &options).expect("JSON")
    };

    let mut text = Vec::new();
    assert!(!JsonWriter::new(schema, id, &encoded).next(&mut text, usize::MAX));
    assert_eq!(with_floats(serde_json::from_slice(&text).expect("JSON")), with_floats(of_library(true)), "{name}");
    assert_eq!(JsonScanner::default().next(&text, true).expect("JSON"), Some(0..text.len()), "{name}");

    let (mut writer, mut parts) = (JsonWriter::new(schema, id, &encoded), Vec::new());
    while {
        let more = parts.len() + 1;
        writer.next(&mut parts, more)
    } {}
    assert_eq!(parts, text, "{name}, written in parts");

    for text in [text, of_library(false).to_string().into_bytes()] {
        let back = read(schema, id, &text).unwrap_or_else(|error| panic!("{name}: {error}"));
        let back = DynamicMessage::decode(descriptor.clone(), &back[..]).expect("a message");
        assert_eq!(back.encode_to_vec(), encoded, "{name}: {}", String::from_utf8_lossy(&text));
    }
}

/// `1` and `1.0` are the same number.
fn with_floats(json: Json) -> Json {
    match json {
        Json::Number(number) => number.as_f64().into(),
        Json::Array(items) => items.into_iter().map(with_floats).collect(),
        Json::Object(fields) => fields.into_iter().map(|(name, value)| (name, with_floats(value))).collect(),
        other => other,
    }
}

/// Of the fields of a oneof, the last one that is set counts.
fn message(descriptor: &MessageDescriptor, depth: usize, rng: &mut TestRng) -> DynamicMessage {
    let mut message = DynamicMessage::new(descriptor.clone());
    for field in descriptor.fields() {
        let kind = field.kind();
        if rng.one_in(3) || depth == 0 && kind.as_message().is_some() {
            continue;
        }
        let value = match field.is_list() {
            true => Value::List((0..rng.roll(4)).map(|_| value(&kind, depth, rng)).collect()),
            false => value(&kind, depth, rng),
        };
        message.set_field(&field, value);
    }
    message
}

fn value(kind: &Kind, depth: usize, rng: &mut TestRng) -> Value {
    // Of any width, also 0 and negative.
    let number = if rng.one_in(8) { 0 } else { (rng.draw() as i64 >> rng.roll(64)) as u64 };
    match kind {
        Kind::Bool => Value::Bool(rng.one_in(2)),
        Kind::Int32 => Value::I32(number as i32),
        Kind::Int64 => Value::I64(number as i64),
        Kind::Uint32 => Value::U32(number as u32),
        Kind::Uint64 | Kind::Fixed64 => Value::U64(number),
        Kind::Double => Value::F64(f64::from(number as i32) / 8.0),
        Kind::String => Value::String((0..rng.roll(8)).map(|_| character(rng)).collect()),
        Kind::Bytes => {
            // A large message is written step by step.
            let length = if rng.one_in(2_000) { 70_000 } else { rng.roll(8) };
            Value::Bytes(rng.bytes(length).into())
        }
        Kind::Enum(values) => {
            let numbers: Vec<i32> = values.values().map(|value| value.number()).chain([777]).collect();
            Value::EnumNumber(rng.choose(&numbers))
        }
        Kind::Message(descriptor) => Value::Message(message(descriptor, depth - 1, rng)),
        other => panic!("the gateway does not convert {other:?}"),
    }
}

/// Often one that JSON escapes.
fn character(rng: &mut TestRng) -> char {
    char::from_u32((rng.below(0x11_0000) >> rng.roll(16)) as u32).unwrap_or('"')
}
