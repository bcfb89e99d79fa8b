//! Redis collections (hashes, sets, lists and so on) of any size, stored as B+trees. A *page* is one node of such a tree.
//!
//! The value of the collection's key is the `Head`, which contains the root pages. A small collection needs no other pages. A
//! larger collection stores each further page under its own key, which is in the same hash slot and is hidden from clients.
//!
//! In a tree, each set member or hash field is prefixed with a hash of its name (`hash_prefixed`). That hash is the scan cursor.
//!
//! This module does no I/O: a tree reports which pages it needs, and the caller supplies them.

mod hash_prefixed;
mod items;
mod node;
mod tree;

pub use annulus_store::{Head, PageKey, is_page, key_in_slot, referenced_collections};
pub(crate) use hash_prefixed::{cursor_of, first_key_at_cursor, hash_prefixed, name_of};
pub(crate) use items::Entry;
pub(crate) use node::{MissingPages, PageRef};
pub(crate) use tree::Tree;
