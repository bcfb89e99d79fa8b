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

/// The byte that a node sends to a sidecar of version 4, between two replies, to show that it is still executing a long command.
pub const HEARTBEAT: u8 = b'?';

/// The first byte of a *handover*. A node that shuts down may send a handover as its last output to a subscriber
/// that is connected through a sidecar.
///
/// This byte is followed by a line with the number of requests that the node has answered, counted from the first
/// subscription command. The rest of the handover is a request that continues the subscriptions on another node.
/// The new node replies `+OK`, and starts its own count with the following request.
///
/// The line continues with the outcomes of those requests that change a setting, such as `SELECT`. In
/// `@7 +2 -5`, the request at index 2 has succeeded, and that at index 5 has failed.
///
/// For a connection that has not subscribed, the line is empty. The request in the handover then replaces the
/// connection's first unanswered request.
pub const HANDOVER: u8 = b'@';
/// Maximum size of a [`HANDOVER`].
pub const HANDOVER_BYTES_MAX: usize = 8 << 20;

/// The Redis version whose commands and replies Annulus follows and reports. Clients enable features by version. If Annulus
/// reported less than 7.4, some clients would disable client-side caching. If it reported 8.0, clients would expect modules and
/// vector sets.
pub(crate) const REDIS_VERSION: &str = "7.4.5";
