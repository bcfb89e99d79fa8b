//! OBJECT: reports the encoding that Redis would use for a key, and how often the key is accessed.

use crate::catalogue::help;
use crate::collections::{Entry, name_of};
use crate::keyspace::Store;
use crate::protocol::error::CommandError;
use crate::protocol::parse::integer;
use crate::protocol::reply::Reply;
use crate::types::collection::{Collection, Direction};
use crate::types::encoding::sorted_set;
use bytes::Bytes;
use dynamo::object::Kind;

/// Maximum number of members in a Redis intset.
const INTSET_MEMBERS_MAX: u64 = 512;
/// Maximum number of members of a set or sorted set that Redis stores as a listpack.
const LISTPACK_MEMBERS_MAX: u64 = 128;
/// Maximum number of fields of a hash that Redis stores as a listpack.
const LISTPACK_FIELDS_MAX: u64 = 512;
/// Maximum length in bytes of each member, field name or field value in a listpack.
const LISTPACK_ELEMENT_BYTES_MAX: usize = 64;
/// Maximum size in bytes of a list that Redis stores as a single listpack.
const LISTPACK_LIST_BYTES_MAX: usize = 8 << 10;
/// Maximum length in bytes of a string that Redis embeds in its object header.
const EMBEDDED_BYTES_MAX: usize = 44;
/// A collection consists of one or more B+trees. The tree with this index has one entry for each element.
const ELEMENTS_TREE: usize = 0;

/// `OBJECT ENCODING | REFCOUNT | FREQ key`
pub(crate) async fn object(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let subcommand = arguments[1].to_ascii_lowercase();
    match (subcommand.as_slice(), &arguments[2..]) {
        (b"encoding", [key]) => {
            let found = store.read(key).await?;
            // `visible` returns the value that clients see, or `None` if the key is missing, deleted or expired.
            let Some(visible) = found.visible() else { return Ok(Reply::Null) };
            let encoding = match visible.kind {
                Kind::String => string_encoding(&visible.string()),
                Kind::Stream => "stream",
                Kind::ChunkedString | Kind::Json | Kind::Bloom => "raw",
                kind => collection_encoding(Collection::from_read(store, key, kind, &found)?, kind).await?,
            };
            Ok(Reply::Bulk(Bytes::from(encoding)))
        }
        (b"refcount", [key]) => Ok(store.read(key).await?.visible().map_or(Reply::Null, |_| Reply::Integer(1))),
        (b"freq", [key]) => match store.read(key).await?.visible() {
            None => Ok(Reply::Null),
            Some(_) => frequency(store, key).await,
        },
        (b"idletime", _) => Err(CommandError::Unsupported {
            command: String::from("object idletime"),
            reason: "is not available: access times are approximate, and only LRU eviction records them",
        }),
        _ => help::or_unknown("OBJECT", arguments),
    }
}

/// Returns a logarithmic counter of the key's recent requests, as `redis-cli --hotkeys` expects. It is zero unless the key is among the
/// cluster's busiest.
async fn frequency(store: &Store<'_>, key: &Bytes) -> Result<Reply, CommandError> {
    const STEPS_PER_DOUBLING: f64 = 12.0;
    let reason = "is not available in a transaction or a script";
    let unsupported = || CommandError::Unsupported { command: String::from("object freq"), reason };
    let busiest = store.inner.cluster().ok_or_else(unsupported)?.hot_keys().busiest().await;
    let stored_key = store.stored_key(key);
    let rate = busiest.keys.iter().find(|found| found.key == stored_key).map_or(0, |found| found.usage.requests());
    // The conversion saturates at 255.
    Ok(Reply::Integer((((1.0 + rate as f64).log2() * STEPS_PER_DOUBLING) as u8).into()))
}

/// Returns the encoding that Redis would choose for a string by default.
fn string_encoding(string: &Bytes) -> &'static str {
    match string.len() {
        _ if integer(string).is_some() => "int",
        ..=EMBEDDED_BYTES_MAX => "embstr",
        _ => "raw",
    }
}

/// Returns the encoding that Redis would choose for a list, set, sorted set or hash by default.
async fn collection_encoding(mut collection: Collection<'_>, kind: Kind) -> Result<&'static str, CommandError> {
    let large_encoding = match kind {
        Kind::List => "quicklist",
        Kind::SortedSet => "skiplist",
        _ => "hashtable",
    };
    let has_expiring_fields = collection.field_expiry.is_some();
    let length = collection.len();
    // No compact encoding holds more elements than an intset. Lists are limited by size instead.
    if kind != Kind::List && length > INTSET_MEMBERS_MAX {
        return Ok(large_encoding);
    }
    let mut list_bytes = 0;
    let mut longest_bytes = 0;
    let mut all_integers = kind == Kind::Set;
    // `entry.key` contains a member or a field name, and `entry.value` is a list element or a field's value.
    // `visit` returns whether to continue with the next element.
    let visit = |_, entry: Entry| {
        let name = if kind == Kind::SortedSet { sorted_set::decode_member(&entry).0 } else { name_of(&entry.key) };
        list_bytes += entry.value.len() + 1;
        longest_bytes = longest_bytes.max(name.len()).max(entry.value.len());
        all_integers &= integer(&name).is_some();
        Ok(if kind == Kind::List {
            list_bytes <= LISTPACK_LIST_BYTES_MAX
        } else {
            longest_bytes <= LISTPACK_ELEMENT_BYTES_MAX
        })
    };
    collection.search(ELEMENTS_TREE, 0..length, Direction::Forward, visit).await?;
    let is_small = match kind {
        Kind::List => list_bytes <= LISTPACK_LIST_BYTES_MAX,
        Kind::Hash => length <= LISTPACK_FIELDS_MAX && longest_bytes <= LISTPACK_ELEMENT_BYTES_MAX,
        _ => length <= LISTPACK_MEMBERS_MAX && longest_bytes <= LISTPACK_ELEMENT_BYTES_MAX,
    };
    Ok(if all_integers {
        "intset"
    } else if is_small && has_expiring_fields {
        "listpackex"
    } else if is_small {
        "listpack"
    } else {
        large_encoding
    })
}
