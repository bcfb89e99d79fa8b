//! The interface through which a backup reads a cluster.

use async_trait::async_trait;
use bytes::Bytes;
use dynamo::preference::MemberIndex;
use dynamo::ring::RingView;
use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::sync::Arc;
use uuid::Uuid;

/// A cluster to read from. Errors are human-readable descriptions of why a request failed.
#[async_trait]
pub trait Cluster: Send + Sync + 'static {
    /// Returns the current ring.
    fn ring(&self) -> Option<Arc<RingView>>;

    /// Queries a member's status.
    async fn member_status(&self, member: MemberIndex) -> Result<MemberStatus, String>;

    /// Exports a member's data for some hash slots of one partition, at a single point in time. The export contains every write
    /// that the member has acknowledged, and each transaction completely or not at all. It fails if the member's preference lists
    /// differ from those in `view`. With a snapshot ID, it reads that snapshot instead of the current data.
    async fn export(
        &self,
        view: &RingView,
        member: MemberIndex,
        slots: RangeInclusive<u16>,
        snapshot: Option<u64>,
    ) -> Result<Box<dyn Pages>, String>;

    /// Asks a member to execute one step for the snapshot with this ID, which is taken in the ring `view`.
    async fn snapshot(
        &self,
        view: &RingView,
        member: MemberIndex,
        id: u64,
        step: SnapshotStep,
    ) -> Result<(), String>;

    /// See [`BackupRegistry::begin`](annulus_redis::BackupRegistry::begin).
    async fn begin_backup(&self) -> Result<u64, String>;

    /// See [`BackupRegistry::renew`](annulus_redis::BackupRegistry::renew).
    async fn renew_backup(&self, number: u64) -> Result<bool, String>;

    /// See [`BackupRegistry::end`](annulus_redis::BackupRegistry::end).
    async fn end_backup(&self, number: u64) -> Result<(), String>;

    /// Returns the current time, in milliseconds since the Unix epoch.
    fn now_ms(&self) -> u64;
}

/// A step in the lifecycle of a node's snapshot. The first three take a [`Cut`](crate::Cut), and fail if the ring has changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SnapshotStep {
    /// Reject new intents for a short time, and wait for the outcome of those already accepted.
    Pause,
    /// Take the snapshot, during that pause.
    Take,
    /// End the pause. Fails if it has already expired.
    Confirm,
    /// Retain the snapshot for longer. Fails if it was dropped, or never confirmed.
    Renew,
    /// End the pause, and drop the snapshot.
    Release,
}

/// The status that a member reports.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemberStatus {
    /// The members for which it stores hints.
    pub hint_targets: BTreeSet<Uuid>,
    /// Number of keys in the partitions that it owns.
    pub keys_owned: u64,
    /// Size of its data, in bytes.
    pub bytes: u64,
}

/// A member's export, read page by page.
#[async_trait]
pub trait Pages: Send {
    /// Returns the next keys in their stored form, with their objects, in ring order. Returns `None` at the end.
    async fn next_page(&mut self) -> Result<Option<Vec<(Bytes, Bytes)>>, String>;

    /// Returns the objects of `keys` at the export's point in time, in the given order. Keys that did not exist are omitted. Call
    /// it only after the last page.
    async fn get(&mut self, keys: Vec<Bytes>) -> Result<Vec<(Bytes, Bytes)>, String>;
}
