//! The execution of transactions: programs of commands and scripts, which run against a snapshot of their keys.

pub(crate) mod legacy;
pub(crate) mod runner;
pub(crate) mod sweep;
