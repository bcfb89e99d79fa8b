//! Executes transactions. Each is submitted as a *program*: a sequence of commands and scripts that runs against a snapshot of its
//! keys.
//!
//! `runner` executes programs. `legacy` executes commands across hash slots below data level 5, without atomicity. `sweep` deletes
//! expired hash fields and the unused parts of large collections.

pub(crate) mod legacy;
pub(crate) mod runner;
pub(crate) mod sweep;
