//! Converts between JSON and protobuf messages (ProtoJSON), using the API's descriptors.

use std::sync::LazyLock;

use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use http::header;
use prost::Message;
use prost_reflect::{
    DescriptorPool, DynamicMessage, MessageDescriptor, MethodDescriptor, ReflectMessage, SerializeOptions,
};
use prost_types::FileDescriptorSet;
use tonic::Code;
use wharf_base::input::BYTE_ORDER_MARK;
use wharf_base::proto::DESCRIPTOR_SET;
use wharf_base::proto::text::escape_json;
use wharf_base::types::limits;

use super::error::Error;

/// Larger messages are converted on a blocking thread.
const INLINE_BYTES: usize = 8 << 10;

/// The public API, and the error details that `google.rpc.Status` can hold.
pub static POOL: LazyLock<DescriptorPool> = LazyLock::new(|| {
    let mut pool = DescriptorPool::decode(DESCRIPTOR_SET).expect("the build made valid descriptors");
    let rpc = FileDescriptorSet::decode(tonic_types::pb::FILE_DESCRIPTOR_SET).expect("tonic's descriptors are valid");
    let details = rpc.file.into_iter().filter(|file| file.name().ends_with("error_details.proto"));
    pool.add_file_descriptor_protos(details).expect("the error details depend only on well-known types");
    pool
});

pub fn methods() -> impl Iterator<Item = MethodDescriptor> {
    POOL.services().flat_map(|service| service.methods().collect::<Vec<_>>())
}

pub fn is_unary(method: &MethodDescriptor) -> bool {
    !method.is_client_streaming() && !method.is_server_streaming()
}

pub fn response(json: Vec<u8>) -> Response {
    ([(header::CONTENT_TYPE, "application/json")], json).into_response()
}

/// JSON to protobuf. An empty body is an empty message.
pub async fn parse(descriptor: MessageDescriptor, body: Bytes) -> Result<Bytes, Error> {
    convert_by_size(body.len(), move || {
        let text = body.strip_prefix(BYTE_ORDER_MARK).unwrap_or(&body).trim_ascii();
        if text.is_empty() {
            return Ok(Bytes::new());
        }
        check_shape(text)?;
        let is_action = matches!(descriptor.name(), "ChangePackagesRequest" | "PurgePackagesRequest");
        let (mut json, mut track) = (serde_json::Deserializer::from_slice(text), serde_path_to_error::Track::new());
        let message = DynamicMessage::deserialize(
            descriptor.clone(),
            serde_path_to_error::Deserializer::new(&mut json, &mut track),
        );
        let message = message.and_then(|message| json.end().map(|()| message)).map_err(|error| {
            if !error.is_data() {
                return Error::bad_field("body", error);
            }
            let path = track.path();
            let form = super::expected::form(descriptor, &path).map(|form| format!("; use {form}")).unwrap_or_default();
            let path = path.to_string();
            Error::bad_field(if path == "." { "body" } else { &path }, format!("{error}{form}"))
        })?;
        if is_action {
            super::filter::check_not_empty(&message.descriptor(), text)?;
        }
        Ok(message.encode_to_vec().into())
    })
    .await
}

/// Protobuf to JSON, including fields that have their default value.
pub async fn render(descriptor: MessageDescriptor, message: Bytes) -> Result<Vec<u8>, Error> {
    convert_by_size(message.len(), move || {
        let has_filters = descriptor.name() == "GroupFailuresResponse";
        let message = DynamicMessage::decode(descriptor, message).map_err(internal)?;
        let mut json = serde_json::Serializer::new(Vec::new());
        message
            .serialize_with_options(&mut json, &SerializeOptions::new().skip_default_fields(false))
            .map_err(internal)?;
        let json = match has_filters {
            true => super::filter::omit_empty_lists(&json.into_inner()).map_err(internal)?,
            false => String::from_utf8(json.into_inner()).map_err(internal)?,
        };
        Ok(escape_json(json).into_bytes())
    })
    .await
}

pub fn internal(error: impl std::fmt::Display) -> Error {
    Error::new(Code::Internal, "INTERNAL", format!("cannot convert a message: {error}"))
}

async fn convert_by_size<T: Send + 'static>(
    bytes: usize,
    convert: impl FnOnce() -> Result<T, Error> + Send + 'static,
) -> Result<T, Error> {
    if bytes <= INLINE_BYTES { convert() } else { tokio::task::spawn_blocking(convert).await.map_err(internal)? }
}

/// Bounds the stack and the memory that parsing takes: `{}` is two bytes of text, but a whole message.
fn check_shape(text: &[u8]) -> Result<(), Error> {
    let (mut depth, mut values, mut in_string, mut bytes) = (0_usize, 0, false, text.iter());
    while let Some(byte) = bytes.next() {
        match (byte, in_string) {
            (b'"', _) => in_string = !in_string,
            (b'\\', true) => drop(bytes.next()),
            (b'{' | b'[', false) => depth += 1,
            (b'}' | b']', false) => depth = depth.saturating_sub(1),
            (b',', false) => values += 1,
            _ => {}
        }
        if depth > limits::MAX_JSON_DEPTH {
            return Err(Error::bad_field(
                "body",
                format!("is nested more than {} levels deep", limits::MAX_JSON_DEPTH),
            ));
        }
        if values >= limits::MAX_JSON_VALUES {
            let limit = limits::MAX_JSON_VALUES;
            return Err(Error::too_large(format!(
                "the request has more than {limit} JSON values. Send smaller batches"
            )));
        }
    }
    Ok(())
}
