//! The head of a collection, which is stored in the object of the collection's key.

use bytes::Bytes;
use dynamo::object::{Object, Payload, unpack_tree};
use prost::Message;

/// The root pages of a collection, and the numbers from which the keys of its other pages are derived.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Head {
    /// Distinguishes this collection's pages from those of other collections. Zero if it has only root pages.
    #[prost(fixed64, tag = "1")]
    pub(crate) id: u64,
    /// The number to assign to the next new page.
    #[prost(uint64, tag = "2")]
    pub(crate) next_number: u64,
    /// The root page of each tree.
    #[prost(bytes = "bytes", repeated, tag = "3")]
    pub(crate) roots: Vec<Bytes>,
    /// Additional metadata, specific to the data type.
    #[prost(bytes = "bytes", tag = "4")]
    pub(crate) metadata: Bytes,
}

/// Returns the IDs of the collections whose pages an object references. Each of its siblings may be such a collection.
pub fn referenced_collections(object: &Object) -> impl Iterator<Item = u64> + '_ {
    let trees = object.siblings().filter_map(|(_, value)| match &value.payload {
        Payload::Bytes(value) => unpack_tree(value),
        Payload::Tombstone => None,
    });
    trees.filter_map(|tree| Head::decode(tree).ok()).map(|head| head.id).filter(|&id| id > 0)
}
