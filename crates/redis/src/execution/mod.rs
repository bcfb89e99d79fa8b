//! Executes transactions. Each is submitted as a *program*: a sequence of commands and scripts that runs against a snapshot of its
//! keys.

pub(crate) mod legacy;
pub(crate) mod runner;
pub(crate) mod sweep;
