//! The building blocks of a transaction: the messages that describe a program and its result, the snapshot that it runs
//! against, and the execution of one command. The modules `scripting` and `execution` build on them.

pub(crate) mod command;
pub(crate) mod messages;
pub(crate) mod snapshot_store;
pub(crate) mod watch;
