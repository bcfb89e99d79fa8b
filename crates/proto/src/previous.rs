//! Everything that this release needs to serve beside the previous one, during a rolling upgrade or a rollback.
//!
//! Empty this module after each release. Each item then shows, as a compile error, which code has become needless.

use crate::PROTOCOL;
use crate::v1::NodeStatus;

/// The version of the previous release.
pub const VERSION: &str = "0.11.0";

/// Whether a node with this status runs this release or the previous one, which reports no protocol number.
#[must_use]
pub fn is_supported_status(status: &NodeStatus) -> bool {
    status.protocol >= PROTOCOL || status.version == VERSION
}
