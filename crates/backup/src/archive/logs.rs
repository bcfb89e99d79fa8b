//! The interface through which an archiver reads the nodes' logs of changed keys. A *position* is an offset in one node's log.

use crate::cluster::{Cluster, MemberStatus};
use async_trait::async_trait;
use bytes::Bytes;
use dynamo::preference::MemberIndex;
use dynamo::ring::RingView;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use uuid::Uuid;

/// A cluster whose nodes log changed keys. Errors describe why a request failed.
#[async_trait]
pub trait KeyLogs: Cluster {
    /// Lets a member trim its log up to `cursor`, and returns its status. `archived_epoch` is the ring's epoch in the newest segment.
    async fn poll_log(
        &self,
        view: &RingView,
        member: MemberIndex,
        cursor: Cursor,
        archived_epoch: u64,
    ) -> Result<LogStatus, String>;

    /// Counts the keys of all databases, or returns `None` if too few members respond.
    async fn count_keys(&self) -> Option<u64>;

    /// Returns a page of the keys that changed between a position and a snapshot. It may also list later changes.
    async fn read_log(&self, member: MemberIndex, snapshot: u64, position: u64) -> Result<LogPage, String>;

    /// Returns the encoded objects of the first keys in a snapshot, in order, and at least one. A missing object is empty.
    async fn read_objects(
        &self,
        member: MemberIndex,
        snapshot: u64,
        keys: Vec<Bytes>,
    ) -> Result<Vec<Bytes>, String>;
}

/// A point in the history of a log. Positions repeat after a volume is rolled back to a snapshot, but marks do not.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mark {
    /// Random ID of the process that wrote up to the position.
    pub run: u64,
    /// The position.
    pub position: u64,
}

/// How much of a member's log has been archived.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Cursor {
    /// The position from which the next round reads. `None` if the member has not taken part since the last gap.
    pub position: Option<u64>,
    /// The archive may contain the changes up to this mark.
    pub seen: Mark,
    /// When part of the log was found to be lost, if writes from that part may not have been archived yet.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lost_at_ms: Option<u64>,
    /// Whether the member is leaving, and all its writes are archived.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_drained: bool,
}

/// A member's response to a poll.
#[derive(Clone, Debug, Default)]
pub struct LogStatus {
    /// Its ring, hints and size.
    pub member: MemberStatus,
    /// The log has every change from this position on.
    pub first: u64,
    /// Later snapshots contain all changes before this mark.
    pub end: Mark,
    /// Whether the log lacks the mark that the cursor has seen.
    pub is_rolled_back: bool,
    /// The members that could store writes in a ring that is newer than the newest segment.
    pub writers: BTreeSet<Uuid>,
}

/// A page of a log.
#[derive(Clone, Debug, Default)]
pub struct LogPage {
    /// Stored keys, possibly with duplicates.
    pub keys: Vec<Bytes>,
    /// The position of the next page, if there is one.
    pub next: Option<u64>,
    /// A mark after all changes in the snapshot.
    pub end: Mark,
    /// The timestamp of each database's last `FLUSHDB`, as of the snapshot.
    pub flushed_until: Vec<u64>,
}
