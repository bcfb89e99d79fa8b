//! A simulated disk and storage engine that loses unsynced data on power loss.
//!
//! Commits are appended to a log segment and then synced, like a journal on a file system. When a segment is full, a new segment file
//! is created, which is durable only after its directory is synced too. A process crash preserves all written data. A power loss
//! discards the unsynced commits, although the oldest few may survive.

use annulus_replication::storage::{
    DiskSpace, Engine, EngineError, Keyspace, MemoryKeyspaces, Mutation, Page, ScanRange,
};
use bytes::Bytes;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Commits in one segment of the log.
const SEGMENT_COMMITS: usize = 64;

/// A callback for every commit that is written.
pub type OnCommit = Arc<dyn Fn(&[Mutation]) + Send + Sync>;

/// A disk with an engine's data.
pub struct Disk {
    state: Mutex<State>,
    on_commit: OnCommit,
    read_time_max: Duration,
    /// The number of reads so far. A hash of this number determines the duration of the next read.
    reads: AtomicU64,
}

struct State {
    /// The data that the engine reads.
    written: MemoryKeyspaces,
    /// The data that survives a power loss.
    synced: MemoryKeyspaces,
    /// Commits that were written and not synced, oldest first.
    unsynced: Vec<Vec<Mutation>>,
    /// Number of commits in the current segment.
    segment_commits: usize,
    /// Whether the directory entry of the current segment is durable.
    is_segment_entry_durable: bool,
    space: DiskSpace,
    commit_failures_left: u32,
    /// Whether failing commits are written despite the error.
    failed_commits_are_written: bool,
    sync_policy: SyncPolicy,
    fault: Option<DiskFault>,
}

/// A lasting fault of a disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskFault {
    /// Each commit takes this much longer.
    SlowCommits(Duration),
    /// Each read that misses the node's caches takes this long.
    SlowReads(Duration),
    /// Each commit fails.
    CommitErrors,
    /// Each read of a single object fails.
    ReadErrors,
}

/// Which syncs the engine performs. A correct engine performs all of them.
#[derive(Clone, Copy, Debug)]
pub struct SyncPolicy {
    /// Whether a commit is synced before it returns.
    pub syncs: bool,
    /// Whether the directory is synced after a file is created in it.
    pub syncs_directory: bool,
}

impl Default for SyncPolicy {
    fn default() -> Self {
        Self { syncs: true, syncs_directory: true }
    }
}

impl Disk {
    /// Creates an empty disk, on which a read that misses the node's caches takes up to `read_time_max`.
    #[must_use]
    pub fn new(sync_policy: SyncPolicy, read_time_max: Duration, on_commit: OnCommit) -> Arc<Self> {
        let space = DiskSpace { bytes_free: 1 << 40, bytes_total: 1 << 40 };
        let state = State {
            written: MemoryKeyspaces::default(),
            synced: MemoryKeyspaces::default(),
            unsynced: Vec::new(),
            segment_commits: 0,
            is_segment_entry_durable: true,
            space,
            commit_failures_left: 0,
            failed_commits_are_written: false,
            sync_policy,
            fault: None,
        };
        Arc::new(Self { state: Mutex::new(state), on_commit, read_time_max, reads: AtomicU64::new(0) })
    }

    /// Simulates a power loss. Of the unsynced commits, at most the oldest `surviving_commits` survive.
    pub fn lose_power(&self, surviving_commits: usize) {
        let mut state = self.state.lock();
        let surviving_commits =
            if state.is_segment_entry_durable { surviving_commits.min(state.unsynced.len()) } else { 0 };
        let surviving: Vec<Vec<Mutation>> = state.unsynced.drain(..).take(surviving_commits).collect();
        for changes in &surviving {
            state.synced.apply(changes);
        }
        state.written = state.synced.clone();
        state.is_segment_entry_durable = true;
        state.segment_commits = 0;
    }

    /// Makes the next `commits` commits fail. `are_written` decides whether they are written despite the error.
    pub fn fail_commits(&self, commits: u32, are_written: bool) {
        let mut state = self.state.lock();
        state.commit_failures_left = commits;
        state.failed_commits_are_written = are_written;
    }

    /// Starts, replaces or ends the lasting fault.
    pub fn set_fault(&self, fault: Option<DiskFault>) {
        self.state.lock().fault = fault;
    }

    /// Sets the free space that the disk reports.
    pub fn set_free_bytes(&self, bytes_free: u64) {
        self.state.lock().space.bytes_free = bytes_free;
    }

    /// Returns the value that would survive a power loss.
    #[must_use]
    pub fn synced(&self, space: Keyspace, key: &[u8]) -> Option<Bytes> {
        self.state.lock().synced.of(space).get(key).cloned()
    }

    /// Returns the synced values of all keys that consist of any `prefix_bytes` bytes followed by `key`.
    #[must_use]
    pub fn synced_with_suffix(&self, space: Keyspace, prefix_bytes: usize, key: &[u8]) -> Vec<Bytes> {
        let state = self.state.lock();
        let all = state.synced.of(space).iter();
        all.filter(|(stored, _)| stored.get(prefix_bytes..) == Some(key)).map(|(_, value)| value.clone()).collect()
    }

    /// Returns the number of keys in a keyspace that would survive a power loss.
    #[must_use]
    pub fn synced_len(&self, space: Keyspace) -> usize {
        self.state.lock().synced.of(space).len()
    }
}

impl State {
    fn append(&mut self, changes: &[Mutation]) {
        if self.segment_commits == SEGMENT_COMMITS {
            self.segment_commits = 0;
            self.is_segment_entry_durable = self.sync_policy.syncs_directory;
        }
        self.segment_commits += 1;
        self.written.apply(changes);
        self.unsynced.push(changes.to_vec());
        if self.sync_policy.syncs && self.is_segment_entry_durable {
            for changes in std::mem::take(&mut self.unsynced) {
                self.synced.apply(&changes);
            }
        }
    }
}

impl Engine for Disk {
    fn simulated_read_time(&self) -> Option<Duration> {
        if let Some(DiskFault::SlowReads(time)) = self.state.lock().fault {
            return Some(time);
        }
        // A read takes 0, 1, 2 or 3 thirds of `read_time_max`, pseudo-randomly. If the result is zero, the node does not prefetch
        // the request's key. That request can therefore overtake earlier requests that are waiting for a prefetch.
        let thirds = self.reads.fetch_add(1, Ordering::Relaxed).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 62;
        Some(self.read_time_max * thirds as u32 / 3)
    }

    fn simulated_commit_delay(&self) -> Duration {
        match self.state.lock().fault {
            Some(DiskFault::SlowCommits(delay)) => delay,
            _ => Duration::ZERO,
        }
    }

    fn get(&self, space: Keyspace, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        let state = self.state.lock();
        if space == Keyspace::Data && state.fault == Some(DiskFault::ReadErrors) {
            return Err(EngineError::Read(String::from("an input/output error")));
        }
        Ok(state.written.of(space).get(key).cloned())
    }

    fn commit(&self, changes: &[Mutation]) -> Result<(), EngineError> {
        let mut state = self.state.lock();
        let fails = state.commit_failures_left > 0 || state.fault == Some(DiskFault::CommitErrors);
        state.commit_failures_left = state.commit_failures_left.saturating_sub(1);
        if !fails || state.failed_commits_are_written {
            state.append(changes);
            (self.on_commit)(changes);
        }
        if fails { Err(EngineError::Commit(String::from("an input/output error"))) } else { Ok(()) }
    }

    fn scan(
        &self,
        space: Keyspace,
        range: &ScanRange,
        items_max: usize,
        bytes_max: usize,
    ) -> Result<Page, EngineError> {
        Ok(self.state.lock().written.scan(space, range, items_max, bytes_max))
    }

    fn disk(&self) -> Result<DiskSpace, EngineError> {
        Ok(self.state.lock().space)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(key: usize) -> [Mutation; 1] {
        let key = Bytes::from(key.to_string());
        [Mutation::Put { space: Keyspace::Data, value: key.clone(), key }]
    }

    fn keys_after_power_loss(sync_policy: SyncPolicy, commits: usize, surviving_commits: usize) -> usize {
        let disk = Disk::new(sync_policy, Duration::ZERO, Arc::new(|_: &[Mutation]| {}));
        for key in 0..commits {
            disk.commit(&put(key)).unwrap();
        }
        assert_eq!(
            disk.scan(Keyspace::Data, &ScanRange::everything(), 1000, 1 << 20).unwrap().items.len(),
            commits
        );
        disk.lose_power(surviving_commits);
        assert_eq!(disk.synced_len(Keyspace::Data), disk.state.lock().written.of(Keyspace::Data).len());
        disk.synced_len(Keyspace::Data)
    }

    #[test]
    fn power_loss_discards_only_unsynced_commits() {
        assert_eq!(keys_after_power_loss(SyncPolicy::default(), 100, 0), 100);
        assert_eq!(keys_after_power_loss(SyncPolicy { syncs: false, ..SyncPolicy::default() }, 10, 3), 3);
        // Only the first segment survives, because the directory entry of the second was never synced.
        assert_eq!(
            keys_after_power_loss(SyncPolicy { syncs_directory: false, ..SyncPolicy::default() }, 100, 50),
            SEGMENT_COMMITS
        );
    }

    #[test]
    fn a_failed_commit_may_have_been_written() {
        let disk = Disk::new(SyncPolicy::default(), Duration::ZERO, Arc::new(|_: &[Mutation]| {}));
        disk.fail_commits(1, false);
        assert!(disk.commit(&put(1)).is_err());
        disk.fail_commits(1, true);
        assert!(disk.commit(&put(2)).is_err());
        assert!(disk.commit(&put(3)).is_ok());
        assert_eq!([b"1", b"2", b"3"].map(|key| disk.synced(Keyspace::Data, key).is_some()), [false, true, true]);
    }
}
