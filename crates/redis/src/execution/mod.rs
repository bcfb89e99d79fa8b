//! Executes transactions. Each is submitted as a *program*: a sequence of commands and scripts that runs against a snapshot of its
//! keys.
//!
//! `runner` executes programs. `sweep` deletes expired hash fields and the unused parts of large collections. `old` finishes the
//! commands that were in flight in a ring below data level 5.

pub(crate) mod old;
pub(crate) mod runner;
pub(crate) mod sweep;
