//! Collections of any size, stored as trees of pages with a separate key for each page.
//!
//! A small collection is a single page inside the object of its key. A larger one stores its other pages under hidden keys in the
//! same hash slot. This module does no I/O: a tree reports which pages it needs, and the caller supplies them.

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
