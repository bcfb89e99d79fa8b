//! The execution of transactions: programs of commands and scripts, which run against a snapshot of their keys.

pub(crate) mod command;
pub(crate) mod functions;
pub(crate) mod legacy;
mod libraries;
pub(crate) mod messages;
pub(crate) mod program;
pub(crate) mod script;
pub(crate) mod scripts;
pub(crate) mod snapshot_store;
pub(crate) mod sweep;
