//! Executes commands and scripts whose keys are in several hash slots, at data level 4 and below. At those levels, such commands are
//! not atomic. Annulus versions up to 0.5.0 support no higher level.
//!
//! At level 5, this module starts no new operations. It only completes the *transfers* that were in flight when the level was raised.
//! A transfer is a command, such as `RENAME`, that moves a value from one slot to another. `backups` tracks the running backups: while
//! one is running, a transfer retains a copy of the value, so that the backup cannot miss it.

pub(crate) mod across_slots;
pub(crate) mod backups;
pub(crate) mod transfer;
