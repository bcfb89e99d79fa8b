//! The cluster as a backup sees it.

use async_trait::async_trait;
use bytes::Bytes;
use dynamo::preference::MemberIndex;
use dynamo::ring::RingView;
use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::sync::Arc;
use uuid::Uuid;

/// A cluster to be read. Errors say in words why something was not answered.
#[async_trait]
pub trait Cluster: Send + Sync + 'static {
    /// The ring in force.
    fn ring(&self) -> Option<Arc<RingView>>;

    /// What a member says of itself.
    async fn look(&self, member: MemberIndex) -> Result<MemberStatus, String>;

    /// What a member holds of some hash slots of one partition, all of it as it is now: every write that it has acknowledged
    /// before, and of a transaction all or nothing. Refused if the member has other lists than `view` says. With the ID of a
    /// snapshot, it is read as it was then.
    async fn export(
        &self,
        view: &RingView,
        member: MemberIndex,
        slots: RangeInclusive<u16>,
        snapshot: Option<u64>,
    ) -> Result<Box<dyn Pages>, String>;

    /// Has a member execute a step for the snapshot with this ID, which is taken in the ring `view`.
    async fn snapshot(
        &self,
        view: &RingView,
        member: MemberIndex,
        id: u64,
        step: SnapshotStep,
    ) -> Result<(), String>;

    /// See [`Backups::begin`](annulus_redis::Backups::begin).
    async fn begin_backup(&self) -> Result<u64, String>;

    /// See [`Backups::renew`](annulus_redis::Backups::renew).
    async fn renew_backup(&self, number: u64) -> Result<bool, String>;

    /// See [`Backups::end`](annulus_redis::Backups::end).
    async fn end_backup(&self, number: u64) -> Result<(), String>;

    /// The time, in milliseconds since 1970.
    fn now_ms(&self) -> u64;
}

/// A step in the life of a node's snapshot. The first three take a [`Cut`](crate::Cut), and fail if the ring has changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SnapshotStep {
    /// Refuse new intents for a short time, and wait for the outcome of those that were accepted.
    Pause,
    /// Take the snapshot, within that pause.
    Take,
    /// End the pause. Fails if it was over already.
    Confirm,
    /// Retain the snapshot for longer. Fails if it was dropped, or never confirmed.
    Renew,
    /// End the pause, and drop the snapshot.
    Release,
}

/// What a member says of itself.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemberStatus {
    /// Members that it keeps writes for, since they were away.
    pub keeps_for: BTreeSet<Uuid>,
    /// Keys of the partitions that it owns.
    pub keys_owned: u64,
    /// Bytes that it holds.
    pub bytes: u64,
}

/// What a member holds, page by page.
#[async_trait]
pub trait Pages: Send {
    /// The next keys, as they are stored, with their objects, in the order of the ring; `None`: that was all.
    async fn next_page(&mut self) -> Result<Option<Vec<(Bytes, Bytes)>>, String>;

    /// The objects that these keys had at the same moment, in this order, without those that were not there. To be asked for once
    /// there are no more pages.
    async fn get(&mut self, keys: Vec<Bytes>) -> Result<Vec<(Bytes, Bytes)>, String>;
}
