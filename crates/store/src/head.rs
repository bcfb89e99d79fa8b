//! The *head* of a collection (a set, hash, list, sorted set or stream) is the value that is stored under the collection's own key.
//!
//! A collection consists of one or more B+trees, whose nodes are called *pages*. The head contains the root pages. Every other page is
//! stored under a hidden key, which is derived from the collection's ID and the page's number.

use bytes::Bytes;
use dynamo::object::{Object, Payload, unpack_tree};
use prost::Message;

/// The head of a collection.
#[derive(Clone, PartialEq, Message)]
pub struct Head {
    /// The collection's ID, which is part of the keys of its pages. Zero if the collection has only root pages.
    #[prost(fixed64, tag = "1")]
    pub id: u64,
    /// The number to assign to the next new page.
    #[prost(uint64, tag = "2")]
    pub next_number: u64,
    /// The root page of each tree.
    #[prost(bytes = "bytes", repeated, tag = "3")]
    pub roots: Vec<Bytes>,
    /// Additional metadata, specific to the data type.
    #[prost(bytes = "bytes", tag = "4")]
    pub metadata: Bytes,
    /// The root page of a last tree that is still being built from the others.
    #[prost(bytes = "bytes", optional, tag = "5")]
    pub unfinished_root: Option<Bytes>,
    /// Identifies the state in which a client has left a hash, if only expired fields have been deleted since. Every other change of the
    /// head drops this field.
    #[prost(fixed64, optional, tag = "6")]
    pub swept_from: Option<u64>,
}

/// The first field of a [`Head`], which is cheaper to decode than all of them.
#[derive(Clone, PartialEq, Message)]
struct HeadId {
    #[prost(fixed64, tag = "1")]
    id: u64,
}

/// Returns the IDs of the collections whose pages an object references. There may be several, because each of the object's
/// siblings (concurrent values) may be a head.
pub fn referenced_collections(object: &Object) -> impl Iterator<Item = u64> + '_ {
    // `unpack_tree` returns the encoded head, or `None` for any other kind of value.
    let encoded_heads = object.siblings().filter_map(|(_, value)| match &value.payload {
        Payload::Bytes(value) => unpack_tree(value),
        Payload::Tombstone => None,
    });
    encoded_heads.filter_map(|encoded| HeadId::decode(encoded).ok()).map(|head| head.id).filter(|&id| id > 0)
}
