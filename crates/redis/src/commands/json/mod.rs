//! The `JSON.*` commands. `read` returns parts of documents, `write` sets and deletes nodes, and `update` modifies numbers,
//! Booleans, strings and arrays.
//!
//! With a JSONPath, most commands return an array with a result for each match, which is null if the match has the wrong type. With a
//! legacy path, a read returns the result for the first match, and an update that for the last.

mod arguments;
pub(crate) mod read;
pub(crate) mod update;
pub(crate) mod write;
