//! Recognizes the internal keys of function libraries.

use crate::database::Database;
use bytes::Bytes;

/// The key of the index of function libraries. It is also the hash tag in the keys of their code: `{functions}<SHA-1>`.
pub const INDEX_KEY: &str = "functions";

/// Whether a stored key belongs in an archive. Other internal keys, such as commit records, must not reach another cluster.
#[must_use]
pub fn is_archived(stored: &[u8]) -> bool {
    match Database::of_key(stored) {
        Database::PAGES => true,
        // Comparing the tag first avoids allocations for commit records, which are frequent.
        Database::SCRIPTS if dynamo::token::hash_tag(stored) == Some(INDEX_KEY.as_bytes()) => {
            Database::SCRIPTS.stored_key(&INDEX_KEY.into()) == stored
                || is_library(&Bytes::copy_from_slice(stored))
        }
        database => database.is_client_database(),
    }
}

/// Whether a stored key holds the code of a library.
pub fn is_library(stored: &Bytes) -> bool {
    let (database, key) = Database::decode_key(stored);
    database == Database::SCRIPTS && key.starts_with(format!("{{{INDEX_KEY}}}").as_bytes())
}
