//! Rejects a `PackageFilter` of a later version. Protobuf ignores unknown fields, which would select more packages.

use std::any::TypeId;

use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use tonic::Status;

use super::codec::{MALFORMED, malformed};
use super::v1;

/// The number of the filter in every request that has one.
const FILTER: u32 = 1;
const LAST_KNOWN_FIELD: u32 = 18;

pub fn refuse_unknown_fields<U: 'static>(mut request: &[u8]) -> Result<(), Status> {
    let filtered = [
        TypeId::of::<v1::SearchPackagesRequest>(),
        TypeId::of::<v1::CountPackagesRequest>(),
        TypeId::of::<v1::GroupFailuresRequest>(),
        TypeId::of::<v1::ChangePackagesRequest>(),
    ];
    while filtered.contains(&TypeId::of::<U>()) && !request.is_empty() {
        let (FILTER, WireType::LengthDelimited, mut filter) = next_field(&mut request)? else { continue };
        decode_varint(&mut filter).map_err(malformed)?;
        while !filter.is_empty() {
            let (number, ..) = next_field(&mut filter)?;
            if number > LAST_KNOWN_FIELD {
                return Err(Status::internal(format!(
                    "{MALFORMED}: this node does not know field {number} of `filter`; upgrade it"
                )));
            }
        }
    }
    Ok(())
}

/// Returns the number, the wire type and the encoded value.
fn next_field<'a>(message: &mut &'a [u8]) -> Result<(u32, WireType, &'a [u8]), Status> {
    let (number, wire_type) = decode_key(message).map_err(malformed)?;
    let value = *message;
    skip_field(wire_type, number, message, DecodeContext::default()).map_err(malformed)?;
    Ok((number, wire_type, &value[..value.len() - message.len()]))
}

#[cfg(test)]
mod tests {
    use prost::Message;

    use super::*;
    use crate::proto::DESCRIPTOR_SET;
    use crate::proto::codec::decode_bounded;

    #[test]
    fn a_filter_with_a_later_field_is_rejected() {
        let files = prost_types::FileDescriptorSet::decode(DESCRIPTOR_SET).unwrap().file;
        let message =
            files.iter().flat_map(|file| &file.message_type).find(|message| message.name() == "PackageFilter");
        assert!(message.unwrap().field.iter().map(|field| field.number() as u32).eq(1..=LAST_KNOWN_FIELD));
        let with_field = |number| {
            let (mut filter, mut request) = (Vec::new(), Vec::new());
            prost::encoding::uint64::encode(number, &7, &mut filter);
            prost::encoding::bytes::encode(FILTER, &filter, &mut request);
            decode_bounded::<v1::ChangePackagesRequest>(request.into())
        };
        assert_eq!(with_field(LAST_KNOWN_FIELD).unwrap().filter.unwrap().max_revision, 7);
        assert!(with_field(LAST_KNOWN_FIELD + 1).unwrap_err().message().contains("does not know field 19"));
    }
}
