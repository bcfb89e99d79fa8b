//! The interface through which a backup reads a cluster.

use async_trait::async_trait;
use bytes::Bytes;
use dynamo::preference::MemberIndex;
use dynamo::ring::RingView;
use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;
use uuid::Uuid;

/// A cluster to read from. Errors are human-readable descriptions of why a request failed.
#[async_trait]
pub trait Cluster: Send + Sync + 'static {
    /// Returns the current ring.
    fn ring(&self) -> Option<Arc<RingView>>;

    /// Queries a member's status.
    async fn member_status(&self, member: MemberIndex) -> Result<MemberStatus, String>;

    /// Exports a member's data for some hash slots of one partition, at a single point in time. The export contains every write
    /// that the member has acknowledged, and each transaction completely or not at all. The export fails if the preference lists
    /// in the member's ring differ from those in `view`. If `snapshot` is set, the export reads that snapshot, not the current data.
    async fn export(
        &self,
        view: &RingView,
        member: MemberIndex,
        slots: RangeInclusive<u16>,
        snapshot: Option<u64>,
    ) -> Result<Box<dyn Pages>, String>;

    /// Asks a member to execute one step for the snapshot `id`. `view` is the ring that was current when the snapshot was started.
    /// `holds_writes` applies to the steps that take the snapshot: the member then briefly acknowledges no later write.
    async fn snapshot(
        &self,
        view: &RingView,
        member: MemberIndex,
        id: u64,
        step: SnapshotStep,
        holds_writes: bool,
    ) -> Result<StepReply, String>;

    /// Returns the timestamp of each database's last `FLUSHDB`. It includes every flush that was acknowledged before the call.
    async fn flush_times(&self) -> Vec<u64>;

    /// Returns the cluster's time, in milliseconds since the Unix epoch.
    fn now_ms(&self) -> u64;
}

/// A step in the lifecycle of a node's snapshot. `Pause`, `Take` and `Confirm` fail if the ring has changed. Together they
/// produce a [`Cut`](crate::Cut): one snapshot on each node, such that each transaction is included completely or not at all.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SnapshotStep {
    /// Briefly reject new *intents* (the prepared writes of transactions across hash slots), and wait until the intents that were
    /// already accepted are committed or aborted.
    Pause,
    /// Take the snapshot, during that pause.
    Take,
    /// Like `Pause`, for the short-lived snapshot of an archiver.
    PauseForArchive,
    /// Like `Take`. The snapshot replaces the archiver's previous one, and never a backup's.
    TakeForArchive,
    /// End the hold and the pause. Fails if the pause has already timed out.
    Confirm,
    /// Retain the snapshot for longer. Fails if the snapshot was dropped, or if `Confirm` never succeeded.
    Renew,
    /// End the pause, and drop the snapshot.
    Release,
}

/// A member's reply to a [`SnapshotStep`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StepReply {
    /// Its hold lasts until this long after the request arrived, unless a later step ends it.
    pub held: Duration,
    /// The members for which it stores hints.
    pub hint_targets: BTreeSet<Uuid>,
    /// Its time after the step, in milliseconds since the Unix epoch.
    pub now_ms: u64,
    /// The timestamp of each database's last `FLUSHDB`, as of its snapshot.
    pub flushed_until: Vec<u64>,
}

/// The status that a member reports.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemberStatus {
    /// Epoch of its ring.
    pub epoch: u64,
    /// The members for which it stores hints.
    pub hint_targets: BTreeSet<Uuid>,
    /// Number of keys in the partitions for which it is first in the preference list.
    pub keys_owned: u64,
    /// Size of its data, in bytes.
    pub bytes: u64,
}

/// A member's export, read page by page.
#[async_trait]
pub trait Pages: Send {
    /// Returns the next keys with their objects, in token order. The keys are in their stored form, which also encodes the database.
    /// Returns `None` at the end.
    async fn next_page(&mut self) -> Result<Option<Vec<(Bytes, Bytes)>>, String>;

    /// Returns the objects of `keys` at the export's point in time, in the given order. Keys that did not exist are omitted. Call
    /// this method only after the last page.
    async fn get(&mut self, keys: Vec<Bytes>) -> Result<Vec<(Bytes, Bytes)>, String>;
}
