//! The internal keys of *transfers*: below data level 5, commands such as `RENAME` moved a value between hash slots in several
//! steps. A ring that was stopped between two steps still has these keys.

use crate::database::Database;
use dynamo::object::Object;

/// The kinds of a transfer's keys. The kind is the last byte of the key.
#[derive(Clone, Copy)]
#[repr(u8)]
pub enum TransferKey {
    /// Records the command, in the source's slot.
    Intent = b'n',
    /// Holds the value, in the source's slot.
    Content = b'c',
    /// Records the outcome, in the destination's slot.
    Mark = b'm',
    /// The intent of a completed transfer, whose content was retained for a backup.
    Retained = b'k',
}

impl TransferKey {
    /// Whether a stored key is of this kind, and has not been deleted.
    #[must_use]
    pub fn exists(self, stored: &[u8], object: &Object) -> bool {
        Database::of_key(stored) == Database::TRANSFERS
            && stored.last() == Some(&(self as u8))
            && object.visible_ignoring_expiry().is_some()
    }
}

/// Whether an object records a transfer that must be finished.
#[must_use]
pub fn is_unfinished_transfer(stored: &[u8], object: &Object) -> bool {
    TransferKey::Intent.exists(stored, object) || TransferKey::Retained.exists(stored, object)
}

/// Whether an object must be kept even after its expiry. Without its mark, a completed transfer would be undone, and its value
/// would exist twice.
#[must_use]
pub fn outlives_its_expiry(stored: &[u8], object: &Object) -> bool {
    TransferKey::Mark.exists(stored, object)
}
