//! Everything that this release needs to serve beside the previous one, during a rolling upgrade or a rollback.
//!
//! Empty this module after each release. Each item then shows, as a compile error, which code has become needless.
//!
//! The crates below this one cannot call it. These of their items go at the same time:
//!
//! * `annulus_pki::PREVIOUS_SIDECAR_PROTOCOL`
//! * `annulus_redis::previous`, for leaders that lack listings and flushes in transactions
//! * `dynamo::object::Change::AddMembers`, and `created_at_level` in the ring document

use crate::PROTOCOL;
use crate::v1::{
    Failure, Hello, NodeStatistics, NodeStatus, PullRequest, Request, SnapshotReply, request::Operation,
};

/// The version of the previous release.
pub const VERSION: &str = "0.11.0";

/// Whether a node with this status runs this release or the previous one, which reports no protocol number.
#[must_use]
pub fn is_supported_status(status: &NodeStatus) -> bool {
    status.protocol >= PROTOCOL || status.version == VERSION
}

/// Whether a node accepts a peer with this handshake. Only `supports_figures` distinguishes the previous release from earlier ones.
///
/// A peer with a higher protocol number is accepted, because only that peer knows whether it can serve beside this release.
#[must_use]
pub fn is_supported_hello(hello: &Hello) -> bool {
    hello.protocol >= PROTOCOL || hello.supports_figures
}

/// Whether an accepted peer with this handshake knows an operation.
#[must_use]
pub fn understands(hello: &Hello, operation: &Operation) -> bool {
    hello.protocol >= PROTOCOL || !matches!(operation, Operation::CancelTransaction(_))
}

// Each of the following functions returns a message with the fields that only the previous release reads. Without them, it would
// treat this node as one of a still earlier release.

/// Returns the base of a handshake.
#[must_use]
pub fn hello() -> Hello {
    Hello {
        supports_gc_lead: true,
        supports_slow_heartbeats: true,
        supports_large_frames: true,
        supports_wait_queues: true,
        supports_change_subscriptions: true,
        supports_occupied_slots: true,
        supports_transfer_recovery: true,
        supports_keyspace_events: true,
        supports_slot_locks: true,
        supports_read_leases: true,
        supports_expired_events: true,
        supports_list_clients: true,
        supports_read_clock: true,
        supports_ranking: true,
        supports_patches: true,
        supports_has_subscribers: true,
        supports_hot_keys: true,
        supports_groups: true,
        supports_scripts: true,
        supports_debts: true,
        supports_leaving_runs: true,
        supports_marks: true,
        supports_figures: true,
        ..Hello::default()
    }
}

/// Returns the base of a request that expects a reply.
#[inline]
#[must_use]
pub fn request() -> Request {
    Request { supports_lease_holders: true, ..Request::default() }
}

/// Returns the base of the failure of a forwarded request.
#[must_use]
pub fn failure() -> Failure {
    Failure { reply_not_stored: Some(false), ..Failure::default() }
}

/// Returns the base of a request for a page of items.
#[must_use]
pub fn pull_request() -> PullRequest {
    PullRequest { accepts_large_reply: true, ..PullRequest::default() }
}

/// Returns the base of the reply to a step of a snapshot.
#[must_use]
pub fn snapshot_reply() -> SnapshotReply {
    SnapshotReply { supports_hold: true, ..SnapshotReply::default() }
}

/// Returns the base of the statistics that were requested for a database.
#[must_use]
pub fn statistics(database: u32) -> NodeStatistics {
    NodeStatistics { database, ..NodeStatistics::default() }
}

/// Returns the base of the status of a node that serves.
#[must_use]
pub fn status() -> NodeStatus {
    NodeStatus { level: 6, keeps_refused_hints_for_quorum: true, ..NodeStatus::default() }
}
