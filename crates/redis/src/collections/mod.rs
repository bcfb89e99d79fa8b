//! Redis collections (hashes, sets, lists and so on) of any size, stored as B+trees. A *page* is one node of such a tree.
//!
//! The value of the collection's key is the `Head`, which contains the root pages. A small collection needs no other pages. A
//! larger collection stores each further page under its own key, which is in the same hash slot and is hidden from clients.
//!
//! In a tree, each set member or hash field is prefixed with a hash of its name (`hash_prefixed`). That hash is the scan cursor.
//!
//! This module does no I/O: a tree reports which pages it needs, and the caller supplies them.

mod hash_prefixed;
mod head;
mod node;
mod page_key;
mod tree;

pub(crate) use hash_prefixed::{cursor_of, first_key_at_cursor, hash_prefixed, name_of};
pub(crate) use head::Head;
pub use head::referenced_collections;
pub(crate) use node::{Entry, MissingPages, PageRef};
pub(crate) use page_key::key_in_slot;
pub use page_key::{PageKey, is_page};
pub(crate) use tree::Tree;
