//! Converts gRPC requests to the store's types.

use super::status::Failure;
use annulus_proto::v1::{DeleteRequest, PutRequest, Quorum};
use annulus_redis::database::Database;
use annulus_redis::siblings;
use annulus_redis::store::{Causality, Consistency, Write};
use bytes::Bytes;
use dynamo::object::{Context, Payload, pack_string};

/// Returns the stored form of a key. Every gRPC key is in database 0, even if it looks like the stored form of a key in another
/// database.
pub(super) fn to_stored_key(key: &Bytes) -> Bytes {
    Database::default().stored_key(key)
}

/// Converts a request's quorum to consistency options.
pub(super) fn consistency(quorum: Option<Quorum>) -> Result<Consistency, Failure> {
    let quorum = quorum.unwrap_or_default();
    let replicas = u8::try_from(quorum.replicas)
        .map_err(|_| Failure::invalid("quorum.replicas: a preference list has at most 255 members"))?;
    // Zero selects the cluster's default.
    let replicas = (replicas > 0).then_some(replicas);
    Ok(Consistency { read: replicas, write: replicas, strict: quorum.strict, ..Consistency::default() })
}

/// Converts a put request to a write.
pub(super) fn put_write(request: &PutRequest, now_ms: u64) -> Result<Write, Failure> {
    let causality = match (request.overwrite, request.context.is_empty()) {
        (true, false) => {
            return Err(Failure::invalid("overwrite and context are mutually exclusive: set only one"));
        }
        (true, true) => Causality::Overwrite,
        (false, _) => Causality::Context(decode_context(&request.context)?),
    };
    let expires_at_ms = match request.ttl_ms {
        0 => None,
        ttl_ms => Some(now_ms.checked_add(ttl_ms).ok_or_else(|| Failure::invalid("ttl_ms is too large"))?),
    };
    // A string is escaped if it starts with the marker that identifies a stored collection.
    Ok(Write { payload: Payload::Bytes(pack_string(request.value.clone())), expires_at_ms, causality })
}

/// Converts a delete request to a write.
pub(super) fn delete_write(request: &DeleteRequest) -> Result<Write, Failure> {
    let causality = match request.context.is_empty() {
        true => Causality::Overwrite,
        false => Causality::Context(decode_context(&request.context)?),
    };
    Ok(Write { payload: Payload::Tombstone, expires_at_ms: None, causality })
}

pub(super) fn decode_context(bytes: &Bytes) -> Result<Context, Failure> {
    siblings::parse_context(bytes).map_err(|error| Failure::invalid(format!("context: {error}")))
}
