//! The wire protocol: parses and encodes requests, and encodes replies and errors.

pub(crate) mod error;
pub(crate) mod inline;
pub(crate) mod output;
pub(crate) mod parse;
pub(crate) mod reply;
mod request;
pub(crate) mod unsupported;

pub use request::{encode_request, write_request};

/// A node's last reply to a sidecar after `CLIENT KILL`. It tells the sidecar not to fail over to another node.
pub const KILLED: &[u8] = b"-KILLED\r\n";

/// The Redis version whose commands and replies Annulus follows and reports. Clients enable features by version: some use
/// client-side caching only from 7.4, and from 8.0 they expect modules and vector sets.
pub(crate) const REDIS_VERSION: &str = "7.4.5";
