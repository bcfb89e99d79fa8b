//! `ANNULUS GET`, an extension that has no Redis equivalent. It returns all *siblings* of a key: the values of concurrent writes, as
//! in Dynamo.

use crate::keyspace::{Store, kind_name};
use crate::protocol::error::CommandError;
use crate::protocol::reply::Reply;
use bytes::Bytes;
use dynamo::object::{Payload, Value, strip_marker, unpack_tree};

/// Whether the arguments are those of `ANNULUS GET`.
pub(crate) fn is_get(arguments: &[Bytes]) -> bool {
    arguments.len() == 3 && arguments[1].eq_ignore_ascii_case(b"get")
}

/// `ANNULUS GET key`: returns the key's type, its siblings, and its causal context (version vector). Omits siblings that are
/// collections, such as lists or hashes, or chunked strings.
pub(crate) async fn get(store: &Store<'_>, key: &Bytes) -> Result<Reply, CommandError> {
    let found = store.read(key).await?;
    // A collection is stored as a tree.
    let is_collection =
        |value: &Value| matches!(&value.payload, Payload::Bytes(value) if unpack_tree(value).is_some());
    let values = found.object().current_siblings().filter(|value| !is_collection(value));
    let siblings = values.map(|value| {
        Reply::Map(vec![
            (
                Reply::Word("value"),
                match &value.payload {
                    // A stored value may start with a type marker, which is not part of the client's value.
                    Payload::Bytes(bytes) => Reply::Bulk(strip_marker(bytes)),
                    Payload::Tombstone => Reply::Null,
                },
            ),
            (Reply::Word("timestamp"), Reply::Text(value.timestamp.to_string())),
            (Reply::Word("expires-at-ms"), value.expires_at_ms.map_or(Reply::Null, Reply::number)),
        ])
    });
    // The type is that of the value which other commands see.
    let kind = found.visible().map_or("none", |visible| kind_name(visible.kind));
    Ok(Reply::Map(vec![
        (Reply::Word("type"), Reply::Word(kind)),
        (Reply::Word("siblings"), Reply::Array(siblings.collect())),
        (Reply::Word("context"), Reply::Bulk(found.object().context().encode())),
    ]))
}
