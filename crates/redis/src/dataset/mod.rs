//! Exports and imports the keys and function libraries of a store as [RDB items](crate::rdb::Item), for backups, restores and
//! live migration.
//!
//! * `keys` converts between keys and RDB items, in both directions.
//! * `current` reads, lists and deletes the current keys, for tools that synchronize the store with another server.
//! * `entries` copies stored keys without converting them, for a continuous archive.
//! * `siblings` reads and writes the concurrent values of a key.
//! * `large` splits the write of a large value into several transactions.

mod current;
mod entries;
mod keys;
mod large;
mod restore_state;
mod siblings;

pub use annulus_store::flush_times::{flush_time, merge_flush_times, without_flushed};
pub use annulus_store::hidden_keys::is_archived;
pub use current::{
    Key, KeyPage, has_keys, has_more_keys_than, read_keys, remove, remove_all, remove_libraries, scan_keys,
};
pub use entries::{Entry, flush_database, group_entries, is_plain, may_have_siblings, put_entries};
pub use keys::{
    ItemConverter, PutError, is_large_bit_array, put, put_difference, put_if_absent, put_if_unchanged,
    put_libraries, read_chunked_string, version_of,
};
pub use restore_state::{
    RESTORE_MARKER, SWEEP_CHECK_INTERVAL, flag_slot, is_restoring_archive, is_slot_flagged, metadata, set_metadata,
};
pub use siblings::{has_siblings, newest_live, put_siblings, read_object};
