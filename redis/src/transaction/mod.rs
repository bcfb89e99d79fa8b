//! What is carried out in one step: programs of commands, and scripts, over the keys that were read.

pub(crate) mod across_slots;
pub(crate) mod backups;
pub(crate) mod command;
pub(crate) mod functions;
mod libraries;
pub(crate) mod messages;
pub(crate) mod program;
pub(crate) mod script;
pub(crate) mod scripts;
pub(crate) mod snapshot_store;
pub(crate) mod sweep;
pub(crate) mod transfer;
