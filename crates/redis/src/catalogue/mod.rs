//! Metadata of all supported commands: arguments, keys, flags, categories and subcommands.

pub(crate) mod categories;
pub(crate) mod changed_keys;
pub(crate) mod events;
pub(crate) mod help;
pub(crate) mod keys;
pub(crate) mod sort_options;
pub(crate) mod subcommands;
pub(crate) mod table;
