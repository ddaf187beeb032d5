//! The messages in the proto files: etcd's, and those of braid's admin API.
//!
//! Fields are copied from `prost-reflect`'s descriptors once, because each look at those changes a counter that all threads share.

use std::sync::LazyLock;

use braid_control::admin;
use braid_proto::etcd;
use prost::encoding::WireType;
use prost_reflect::{
    self as reflect, Cardinality, DescriptorPool, EnumDescriptor, FieldDescriptor, MessageDescriptor, MethodDescriptor,
};

use crate::routes::GatewayRoute;

/// A message type: its index in the schema.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MessageId(usize);

/// All messages and methods.
#[derive(Debug)]
pub struct Schema {
    messages: Vec<MessageSchema>,
    enums: Vec<EnumDescriptor>,
    methods: Vec<MethodSchema>,
}

#[derive(Debug)]
struct MethodSchema {
    /// `/package.Service/Method`.
    path: String,
    request: MessageId,
    response: MessageId,
    is_client_streaming: bool,
    is_server_streaming: bool,
}

#[derive(Debug)]
pub struct MessageSchema {
    /// The full name.
    name: String,
    /// In the order of the proto file, which is also the order in JSON.
    pub fields: Vec<FieldSchema>,
    pub oneofs: Vec<String>,
}

#[derive(Debug)]
pub struct FieldSchema {
    /// As in the proto file. Used for output.
    pub name: String,
    /// The same in camel case, which is also accepted.
    pub json_name: String,
    pub number: u32,
    /// The type of its value.
    pub kind: FieldKind,
    /// How one value is encoded, also in a packed list.
    pub wire_type: WireType,
    pub repeated: bool,
    /// The index of its oneof in the message.
    pub oneof: Option<usize>,
}

/// The type of a value. These messages have no others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FieldKind {
    Bool,
    Int32,
    Int64,
    Uint32,
    Uint64,
    Fixed64,
    Double,
    String,
    Bytes,
    Enum(usize),
    Message(MessageId),
}

impl Schema {
    pub fn etcd() -> &'static Self {
        static ETCD: LazyLock<Schema> = LazyLock::new(|| Schema::new(etcd::FILE_DESCRIPTOR_SET));
        &ETCD
    }

    /// The schema of braid's admin API. Maps are lists of `key` and `value`, as in protobuf's encoding.
    pub fn admin() -> &'static Self {
        static ADMIN: LazyLock<Schema> = LazyLock::new(|| Schema::new(admin::FILE_DESCRIPTOR_SET));
        &ADMIN
    }

    fn new(descriptors: &[u8]) -> Self {
        let pool = DescriptorPool::decode(descriptors).expect("the build has written them");
        let mut methods = Vec::new();
        for service in pool.services() {
            methods.extend(service.methods().map(|method| MethodSchema::new(&method)));
        }
        let messages = pool.all_messages().map(|message| MessageSchema::new(&message)).collect();
        Self { messages, enums: pool.all_enums().collect(), methods }
    }

    /// The message with this full name, `package.Message`.
    pub fn message(&self, name: &str) -> Option<MessageId> {
        let has_name = |message: &MessageSchema| message.name == name;
        self.messages.iter().position(has_name).map(MessageId)
    }

    /// The method with this gRPC path.
    pub fn method(&'static self, path: &str) -> Option<GatewayRoute> {
        self.methods().find(|route| route.method == path)
    }

    /// All methods, sorted by file and service.
    pub fn methods(&'static self) -> impl Iterator<Item = GatewayRoute> {
        self.methods.iter().map(move |method| GatewayRoute {
            schema: self,
            method: &method.path,
            request: method.request,
            response: method.response,
            is_client_streaming: method.is_client_streaming,
            is_server_streaming: method.is_server_streaming,
        })
    }

    pub(crate) fn of(&self, id: MessageId) -> &MessageSchema {
        &self.messages[id.0]
    }

    pub(crate) fn enumeration(&self, id: usize) -> &EnumDescriptor {
        &self.enums[id]
    }
}

impl MessageId {
    fn of(message: &MessageDescriptor) -> Self {
        Self(index(message.parent_pool().all_messages(), message))
    }
}

fn index<T: PartialEq>(mut all: impl Iterator<Item = T>, wanted: &T) -> usize {
    all.position(|known| known == *wanted).expect("a descriptor is in its parent")
}

impl MethodSchema {
    fn new(method: &MethodDescriptor) -> Self {
        Self {
            path: format!("/{}/{}", method.parent_service().full_name(), method.name()),
            request: MessageId::of(&method.input()),
            response: MessageId::of(&method.output()),
            is_client_streaming: method.is_client_streaming(),
            is_server_streaming: method.is_server_streaming(),
        }
    }
}

impl MessageSchema {
    fn new(message: &MessageDescriptor) -> Self {
        let declared = message.descriptor_proto().field.iter();
        let fields = declared.filter_map(|field| message.get_field_by_name(field.name()));
        Self {
            name: message.full_name().to_owned(),
            fields: fields.map(|field| FieldSchema::new(&field)).collect(),
            oneofs: message.oneofs().map(|oneof| oneof.full_name().to_owned()).collect(),
        }
    }
}

impl FieldSchema {
    fn new(field: &FieldDescriptor) -> Self {
        let kind = match field.kind() {
            reflect::Kind::Bool => FieldKind::Bool,
            reflect::Kind::Int32 => FieldKind::Int32,
            reflect::Kind::Int64 => FieldKind::Int64,
            reflect::Kind::Uint32 => FieldKind::Uint32,
            reflect::Kind::Uint64 => FieldKind::Uint64,
            reflect::Kind::Fixed64 => FieldKind::Fixed64,
            reflect::Kind::Double => FieldKind::Double,
            reflect::Kind::String => FieldKind::String,
            reflect::Kind::Bytes => FieldKind::Bytes,
            reflect::Kind::Enum(values) => FieldKind::Enum(index(field.parent_pool().all_enums(), &values)),
            reflect::Kind::Message(message) => FieldKind::Message(MessageId::of(&message)),
            other => unreachable!("no message here has a field of type {other:?}"),
        };
        Self {
            name: field.name().to_owned(),
            json_name: field.json_name().to_owned(),
            number: field.number(),
            kind,
            wire_type: field.kind().wire_type(),
            repeated: field.cardinality() == Cardinality::Repeated,
            oneof: field.containing_oneof().map(|oneof| index(field.parent_message().oneofs(), &oneof)),
        }
    }
}

impl FieldKind {
    /// Go's name for it.
    pub fn name(self) -> &'static str {
        match self {
            Self::Bool => "bool",
            Self::Int32 => "int32",
            Self::Int64 => "int64",
            Self::Uint32 => "uint32",
            Self::Uint64 => "uint64",
            Self::Fixed64 => "fixed64",
            Self::Double => "double",
            Self::String => "string",
            Self::Bytes => "bytes",
            Self::Enum(_) => "enum",
            Self::Message(_) => "message",
        }
    }
}
