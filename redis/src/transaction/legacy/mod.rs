//! Commands and scripts over several hash slots on rings of data level 4 and below, where they are not atomic.
//!
//! At level 5 nothing here starts. Transfers that were in flight when the level was raised are still finished.

pub(crate) mod across_slots;
pub(crate) mod backups;
pub(crate) mod transfer;
