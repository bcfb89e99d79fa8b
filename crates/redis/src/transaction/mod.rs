//! The building blocks of a transaction. The modules `scripting` and `execution` build on these modules:
//!
//! * `command` executes one command of a program.
//! * `messages` defines the parts of a program, and its result.
//! * `program` defines the kinds of program, and their encoding.
//! * `snapshot_store` is the in-memory snapshot of the keys against which a program runs.
//! * `watch` hashes the state of a key, to check that a watched key is unchanged.

pub(crate) mod command;
pub(crate) mod messages;
#[cfg(test)]
mod newer_commands;
pub(crate) mod program;
pub(crate) mod snapshot_store;
pub(crate) mod watch;
