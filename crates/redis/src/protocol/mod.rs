//! The wire protocol: parses and encodes requests, and encodes replies and errors.

pub(crate) mod error;
pub(crate) mod inline;
pub(crate) mod output;
pub(crate) mod parse;
pub(crate) mod reply;
mod request;
pub(crate) mod unsupported;

pub use request::{encode_request, write_request};

/// When `CLIENT KILL` closes a connection from a sidecar (the proxy in an application's pod), the node sends this reply last.
/// The reply tells the sidecar not to fail over to another node.
pub const KILLED: &[u8] = b"-KILLED\r\n";

/// The Redis version whose commands and replies Annulus follows and reports. Clients enable features by version. If Annulus
/// reported less than 7.4, some clients would disable client-side caching. If it reported 8.0, clients would expect modules and
/// vector sets.
pub(crate) const REDIS_VERSION: &str = "7.4.5";
