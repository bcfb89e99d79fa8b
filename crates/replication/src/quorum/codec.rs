//! Objects as replicas exchange them. An empty byte string means that the key is absent.

use annulus_store::RequestError;
use bytes::Bytes;
use dynamo::object::{CodecError, Object};

/// Decodes an object, which is empty if the key is absent.
pub(crate) fn decode_object(object: Bytes) -> Result<Object, CodecError> {
    Object::decode_or_absent(object)
}

/// The inverse of [`decode_object`].
pub(crate) fn encode_object(object: &Object) -> Bytes {
    if object.is_empty() { Bytes::new() } else { object.encode() }
}

/// Returns the error for stored or received data that cannot be decoded.
pub(crate) fn decode_error(error: impl std::fmt::Display) -> RequestError {
    RequestError::Storage(error.to_string())
}
