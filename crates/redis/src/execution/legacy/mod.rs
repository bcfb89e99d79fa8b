//! Commands and scripts across hash slots on rings of data level 4 and below, where they are not atomic. Versions up to 0.5.0
//! support only those levels.
//!
//! At level 5, this module starts no new operations. It only completes transfers that were in flight when the level was raised.

pub(crate) mod across_slots;
pub(crate) mod backups;
pub(crate) mod transfer;
