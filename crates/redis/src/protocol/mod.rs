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

/// A node that shuts down may end the replies to a sidecar's subscriber with a *handover*, which starts with this byte. A line follows
/// with the number of requests that it has answered, from the first subscription command on. The rest is a request that continues the
/// subscriptions on another node. That node replies `+OK`, and counts from the following request.
///
/// For a sidecar of version 3, the line continues with the outcomes of those requests that change a setting, such as `SELECT`. In
/// `@7 +2 -5`, the request at index 2 has succeeded, and that at index 5 has failed.
///
/// If the line is empty, the rest replaces the first unanswered request of a connection that has not subscribed.
pub const HANDOVER: u8 = b'@';
/// Maximum size of a [`HANDOVER`].
pub const HANDOVER_BYTES_MAX: usize = 8 << 20;

/// The Redis version whose commands and replies Annulus follows and reports. Clients enable features by version. If Annulus
/// reported less than 7.4, some clients would disable client-side caching. If it reported 8.0, clients would expect modules and
/// vector sets.
pub(crate) const REDIS_VERSION: &str = "7.4.5";
