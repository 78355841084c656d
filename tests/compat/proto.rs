//! The `wharf.v1` API is append-only. `wharf.v1.binpb` is the last release's descriptor set without comments.

use std::collections::BTreeSet;

use prost::Message;
use prost_types::{DescriptorProto, EnumDescriptorProto, FileDescriptorSet};

const RELEASED: &[u8] = include_bytes!("20fd5e06/wharf.v1.binpb");

/// One line for each RPC, message, field and enum value, with all that generated code and the wire format depend on.
fn declarations(descriptors: &[u8]) -> BTreeSet<String> {
    let mut lines = BTreeSet::new();
    for file in FileDescriptorSet::decode(descriptors).expect("decode the descriptor set").file {
        // Generated modules are named after their file.
        let scope = format!("{} {}", file.name(), file.package());
        for service in &file.service {
            lines.extend(service.method.iter().map(|rpc| {
                let types = (rpc.client_streaming(), rpc.input_type(), rpc.server_streaming(), rpc.output_type());
                format!("{scope}.{}/{} {types:?}", service.name(), rpc.name())
            }));
        }
        add_types(&scope, &file.message_type, &file.enum_type, &mut lines);
    }
    lines
}

fn add_types(scope: &str, messages: &[DescriptorProto], enums: &[EnumDescriptorProto], lines: &mut BTreeSet<String>) {
    for declared in enums {
        let values = declared.value.iter();
        lines.extend(values.map(|value| format!("{scope}.{}.{} = {}", declared.name(), value.name(), value.number())));
    }
    for message in messages {
        let scope = format!("{scope}.{}", message.name());
        lines.extend(message.field.iter().map(|field| {
            let oneof = field.oneof_index.map(|index| message.oneof_decl[index as usize].name());
            let shape = (field.label(), field.r#type(), field.type_name(), oneof, field.json_name());
            format!("{scope}.{} = {} {shape:?}", field.name(), field.number())
        }));
        add_types(&scope, &message.nested_type, &message.enum_type, lines);
        lines.insert(scope);
    }
}

#[test]
fn every_released_declaration_is_unchanged() {
    let current = declarations(wharf::proto::DESCRIPTOR_SET);
    let released = declarations(RELEASED);
    assert!(released.len() > 500, "only {} declarations were read", released.len());
    let lost: Vec<_> = released.difference(&current).collect();
    assert!(lost.is_empty(), "removed or changed: {lost:#?}");
}
