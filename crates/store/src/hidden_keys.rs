//! Recognizes the internal keys of function libraries, and of *transfers*: moves of a value between hash slots below data level 5.

use crate::database::Database;
use bytes::Bytes;
use dynamo::object::Object;

/// The key of the index of function libraries. It is also the hash tag in the keys of their code: `{functions}<SHA-1>`.
pub const INDEX_KEY: &str = "functions";
/// The age of a transfer's intent, in milliseconds, after which the node that started it is presumed to have failed.
const RECOVERY_DELAY_MS: u64 = 10_000;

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

/// The kinds of a transfer's internal keys, which are invisible to clients.
#[derive(Clone, Copy)]
#[repr(u8)]
pub enum HiddenKey {
    /// Records the command.
    Intent = b'n',
    /// Holds the value.
    Content = b'c',
    /// Records the outcome in the destination slot.
    Mark = b'm',
    /// The intent of a completed transfer, retained under a name that starts with a backup number.
    Retained = b'k',
}

impl HiddenKey {
    /// Whether a stored key is of this kind.
    pub fn is(self, stored: &[u8]) -> bool {
        Database::of_key(stored) == Database::TRANSFERS && stored.last() == Some(&(self as u8))
    }
}

/// Returns when an intent is due for recovery: its transfer must then be completed.
/// For a [retained](retained_for_backup) intent, returns when to check whether a backup still needs it. Returns `None` if the object
/// is not an intent.
#[must_use]
pub fn transfer_due_at_ms(stored: &[u8], object: &Object) -> Option<u64> {
    let is_intent = HiddenKey::Intent.is(stored) || HiddenKey::Retained.is(stored);
    let written = object.max_timestamp().filter(|_| is_intent && object.visible_ignoring_expiry().is_some())?;
    Some(written.millis() + RECOVERY_DELAY_MS)
}

/// Whether this key is a mark, which records that a transfer has reached its destination slot.
#[must_use]
pub fn is_transfer_mark(stored: &[u8]) -> bool {
    HiddenKey::Mark.is(stored)
}

/// If this key is a retained intent, returns the number of the newest backup for which it is retained. Backups are numbered in order.
#[must_use]
pub fn retained_for_backup(stored: &[u8]) -> Option<u64> {
    parse_retained_key(stored).map(|(backup, _)| backup)
}

/// Parses the key of a retained intent into the number of the newest backup and the transfer's ID.
pub fn parse_retained_key(stored: &[u8]) -> Option<(u64, u64)> {
    let (_, name) = stored.split_last().filter(|_| HiddenKey::Retained.is(stored))?;
    let (name, id) = name.split_last_chunk()?;
    Some((u64::from_be_bytes(*name.last_chunk()?), u64::from_be_bytes(*id)))
}

/// Whether this key is a content key, which holds a value that a transfer has taken from its source.
pub fn is_moved_value(stored: &[u8]) -> bool {
    HiddenKey::Content.is(stored)
}
