//! The wire protocol: parses requests, and encodes replies and errors.

pub(crate) mod error;
pub(crate) mod inline;
pub(crate) mod output;
pub(crate) mod parse;
pub(crate) mod reply;
pub(crate) mod unsupported;

/// The Redis version whose commands and replies Annulus follows and reports. Clients enable features by version: some use
/// client-side caching only from 7.4, and from 8.0 they expect modules and vector sets.
pub(crate) const REDIS_VERSION: &str = "7.4.5";
