//! Structure of all messages and gRPC methods, of metastore and of etcd, from their protobuf
//! descriptors.

use std::{collections::BTreeMap, sync::LazyLock};

use metastore::proto::FILE_DESCRIPTOR_SET;
use prost::Message;
use prost_types::{
    DescriptorProto, EnumDescriptorProto, FieldDescriptorProto, FileDescriptorSet,
    field_descriptor_proto::{Label, Type},
};

/// All messages, enumerations and methods, by name.
#[derive(Debug, Default)]
pub struct Shapes {
    messages: BTreeMap<String, Vec<Field>>,
    enums: BTreeMap<String, Vec<(String, i32)>>,
    /// Methods of all services.
    pub methods: Vec<Method>,
}

/// Field of a message.
#[derive(Debug, Clone)]
pub struct Field {
    /// Name in the `.proto` file.
    pub name: String,
    /// Field number.
    pub number: u32,
    /// Type of the value.
    pub kind: Kind,
    /// Whether the field is repeated.
    pub repeated: bool,
    /// Index of the `oneof` that the field belongs to.
    pub oneof: Option<i32>,
}

impl Field {
    /// Returns whether proto3 omits the field when it is zero or empty.
    pub fn is_omitted_when_zero(&self) -> bool {
        !self.repeated && self.oneof.is_none()
    }
}

/// Type of a field.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Kind {
    /// Boolean.
    Bool,
    /// 32-bit integer, signed or unsigned.
    Narrow,
    /// 64-bit integer, signed or unsigned.
    Wide,
    /// Enumeration with this name.
    Enum(String),
    /// String.
    Text,
    /// Bytes.
    Bytes,
    /// Message with this name.
    Message(String),
}

/// Method of a service.
#[derive(Debug, Clone)]
pub struct Method {
    /// `/package.Service/Method`
    pub path: String,
    /// Name of the request message.
    pub input: String,
}

/// Structure of all messages, decoded once.
pub static SHAPES: LazyLock<Shapes> = LazyLock::new(|| {
    let set = FileDescriptorSet::decode(FILE_DESCRIPTOR_SET).expect("compiled into the program");
    let mut shapes = Shapes::default();
    for file in &set.file {
        let package = file.package();
        file.message_type.iter().for_each(|message| shapes.take(package, message));
        file.enum_type.iter().for_each(|choices| shapes.take_enum(package, choices));
        for service in &file.service {
            for method in &service.method {
                shapes.methods.push(Method {
                    path: format!("/{package}.{}/{}", service.name(), method.name()),
                    input: method.input_type().trim_start_matches('.').to_owned(),
                });
            }
        }
    }
    shapes
});

impl Shapes {
    /// Returns the fields of a message.
    ///
    /// # Panics
    /// When there is no such message, which is a bug in this program.
    pub fn fields(&self, message: &str) -> &[Field] {
        self.messages.get(message).unwrap_or_else(|| panic!("there is no message {message}"))
    }

    /// Returns the names and numbers of an enumeration.
    ///
    /// # Panics
    /// As [`Shapes::fields`].
    pub fn choices(&self, name: &str) -> &[(String, i32)] {
        self.enums.get(name).unwrap_or_else(|| panic!("there is no enumeration {name}"))
    }

    fn take(&mut self, scope: &str, message: &DescriptorProto) {
        let name = format!("{scope}.{}", message.name());
        message.nested_type.iter().for_each(|nested| self.take(&name, nested));
        message.enum_type.iter().for_each(|choices| self.take_enum(&name, choices));
        self.messages.insert(name, message.field.iter().map(field).collect());
    }

    fn take_enum(&mut self, scope: &str, choices: &EnumDescriptorProto) {
        let values = choices.value.iter().map(|value| (value.name().to_owned(), value.number()));
        self.enums.insert(format!("{scope}.{}", choices.name()), values.collect());
    }
}

fn field(field: &FieldDescriptorProto) -> Field {
    let named = || field.type_name().trim_start_matches('.').to_owned();
    let kind = match field.r#type() {
        Type::Bool => Kind::Bool,
        Type::Int32 | Type::Uint32 => Kind::Narrow,
        Type::Int64 | Type::Uint64 => Kind::Wide,
        Type::Enum => Kind::Enum(named()),
        Type::String => Kind::Text,
        Type::Bytes => Kind::Bytes,
        Type::Message => Kind::Message(named()),
        other => panic!("no message has fields of type {other:?} yet: {}", field.name()),
    };
    Field {
        name: field.name().to_owned(),
        number: field.number().unsigned_abs(),
        kind,
        repeated: field.label() == Label::Repeated,
        oneof: field.oneof_index,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_enumerations_and_methods_are_known() {
        let fields = SHAPES.fields("etcdserverpb.TxnRequest");
        assert_eq!(fields.len(), 3);
        assert!(fields[0].repeated);
        assert_eq!(fields[0].kind, Kind::Message("etcdserverpb.Compare".to_owned()));
        assert!(SHAPES.fields("metastore.v1.Command").iter().all(|it| it.name != "nothing"));
        assert_eq!(SHAPES.choices("etcdserverpb.AlarmType").len(), 3);
        assert!(SHAPES.methods.len() > 50, "{}", SHAPES.methods.len());
        assert!(SHAPES.methods.iter().any(|it| it.path == "/etcdserverpb.KV/Range"));
    }
}
