//! An in-memory storage engine for tests and simulation. A test can restart a node with the same engine, so that the data survives as
//! it would on a disk.

use super::engine::{
    DiskSpace, Engine, EngineError, Keyspace, Mutation, Page, ScanRange, check_keys, check_read_key,
};
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::time::Duration;

const KEYSPACE_COUNT: usize = Keyspace::ALL.len();

/// The contents of an in-memory engine: one sorted map for each keyspace, the equivalent of a column family.
#[derive(Clone, Debug, Default)]
pub struct MemoryKeyspaces([BTreeMap<Bytes, Bytes>; KEYSPACE_COUNT]);

impl MemoryKeyspaces {
    /// Returns the contents of a keyspace.
    #[must_use]
    pub fn of(&self, space: Keyspace) -> &BTreeMap<Bytes, Bytes> {
        &self.0[space as usize]
    }

    /// Applies changes in order.
    pub fn apply(&mut self, changes: &[Mutation]) {
        for change in changes {
            match change {
                Mutation::Put { space, key, value } => {
                    self.0[*space as usize].insert(key.clone(), value.clone());
                }
                Mutation::Remove { space, key } => {
                    self.0[*space as usize].remove(key);
                }
            }
        }
    }

    /// Returns the first items of a range, and at least one if the range is not empty. Stops once the page has reached `items_max`
    /// items or `bytes_max` bytes. See [`Engine::scan`].
    #[must_use]
    pub fn scan(&self, space: Keyspace, range: &ScanRange, items_max: usize, bytes_max: usize) -> Page {
        let mut page = Page::default();
        let Some(bounds) = range.bounds() else { return page };
        let mut bytes = 0;
        for (key, value) in self.of(space).range::<Bytes, _>(bounds) {
            if !page.items.is_empty() && (page.items.len() >= items_max || bytes >= bytes_max) {
                page.more = true;
                break;
            }
            bytes += key.len() + value.len();
            page.items.push((key.clone(), value.clone()));
        }
        page
    }
}

/// How the reads of a [`MemoryEngine`] fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadFault {
    /// They return an error.
    Error,
    /// They panic, without calling the panic hook.
    Panic,
}

/// An in-memory engine with fault injection: a full disk, failed reads and commits, and a *broken* state. A broken engine rejects
/// all commits, as a real engine does after a disk error until it is reopened.
#[derive(Debug)]
pub struct MemoryEngine(Mutex<State>);

#[derive(Debug)]
struct State {
    spaces: MemoryKeyspaces,
    disk: DiskSpace,
    commits_to_fail: u32,
    broken: bool,
    commit_delay: Duration,
    read_time: Duration,
    read_fault: Option<ReadFault>,
    commits: u64,
    scanned: [ScanStats; KEYSPACE_COUNT],
    read_bytes: u64,
}

/// Scan statistics of a keyspace. Reads of single keys are not counted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ScanStats {
    /// Number of calls of [`Engine::scan`].
    pub scans: u64,
    /// Number of items that those calls returned.
    pub items: u64,
}

impl Default for MemoryEngine {
    fn default() -> Self {
        Self::new()
    }
}

impl MemoryEngine {
    /// Creates an empty engine that reports a disk of 1 PiB.
    #[must_use]
    pub fn new() -> Self {
        let disk = DiskSpace { bytes_free: 1 << 50, bytes_total: 1 << 50 };
        Self(Mutex::new(State {
            spaces: MemoryKeyspaces::default(),
            disk,
            commits_to_fail: 0,
            broken: false,
            commit_delay: Duration::ZERO,
            read_time: Duration::ZERO,
            read_fault: None,
            commits: 0,
            read_bytes: 0,
            scanned: Default::default(),
        }))
    }

    /// Sets the disk space that the engine reports. Commits do not change it.
    pub fn set_disk(&self, disk: DiskSpace) {
        self.0.lock().disk = disk;
    }

    /// Makes the next `commits` commits fail without writing anything.
    pub fn fail_commits(&self, commits: u32) {
        self.0.lock().commits_to_fail = commits;
    }

    /// With `true`, marks the engine as broken. With `false`, simulates reopening it. Committed data is preserved.
    pub fn set_broken(&self, broken: bool) {
        self.0.lock().broken = broken;
    }

    /// Sets the result of [`Engine::simulated_commit_delay`].
    pub fn set_commit_delay(&self, delay: Duration) {
        self.0.lock().commit_delay = delay;
    }

    /// Sets the result of [`Engine::simulated_read_time`].
    pub fn set_read_time(&self, time: Duration) {
        self.0.lock().read_time = time;
    }

    /// Makes all reads and scans fail, or with `None` succeed again.
    pub fn set_read_fault(&self, fault: Option<ReadFault>) {
        self.0.lock().read_fault = fault;
    }

    /// Returns the number of successful commits.
    #[must_use]
    pub fn commits(&self) -> u64 {
        self.0.lock().commits
    }

    /// Returns the scan statistics of a keyspace.
    #[must_use]
    pub fn scan_stats(&self, space: Keyspace) -> ScanStats {
        self.0.lock().scanned[space as usize]
    }

    /// Returns the total size of the values that reads of single keys have returned.
    #[must_use]
    pub fn read_bytes(&self) -> u64 {
        self.0.lock().read_bytes
    }

    /// Returns the number of keys in a keyspace.
    #[must_use]
    pub fn len(&self, space: Keyspace) -> usize {
        self.0.lock().spaces.of(space).len()
    }

    /// Returns whether a keyspace has no keys.
    #[must_use]
    pub fn is_empty(&self, space: Keyspace) -> bool {
        self.len(space) == 0
    }
}

impl State {
    fn check_read(&self) -> Result<(), EngineError> {
        match self.read_fault {
            None => Ok(()),
            Some(ReadFault::Error) => Err(EngineError::Read("injected read failure".to_owned())),
            Some(ReadFault::Panic) => std::panic::resume_unwind(Box::new("injected panic")),
        }
    }
}

impl Engine for MemoryEngine {
    fn get(&self, space: Keyspace, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        check_read_key(key)?;
        let mut state = self.0.lock();
        state.check_read()?;
        let value = state.spaces.of(space).get(key).cloned();
        state.read_bytes += value.as_ref().map_or(0, Bytes::len) as u64;
        Ok(value)
    }

    fn commit(&self, changes: &[Mutation]) -> Result<(), EngineError> {
        // Reject the keys that the real engine cannot store.
        check_keys(changes)?;
        let mut state = self.0.lock();
        if state.broken {
            return Err(EngineError::Broken("injected failure: broken engine".to_owned()));
        }
        if state.commits_to_fail > 0 {
            state.commits_to_fail -= 1;
            return Err(EngineError::Commit("injected commit failure".to_owned()));
        }
        state.spaces.apply(changes);
        state.commits += 1;
        Ok(())
    }

    fn scan(
        &self,
        space: Keyspace,
        range: &ScanRange,
        items_max: usize,
        bytes_max: usize,
    ) -> Result<Page, EngineError> {
        range.check()?;
        let mut state = self.0.lock();
        state.check_read()?;
        let page = state.spaces.scan(space, range, items_max, bytes_max);
        let scanned = &mut state.scanned[space as usize];
        scanned.scans += 1;
        scanned.items += page.items.len() as u64;
        Ok(page)
    }

    fn disk(&self) -> Result<DiskSpace, EngineError> {
        Ok(self.0.lock().disk)
    }

    fn simulated_read_time(&self) -> Option<Duration> {
        Some(self.0.lock().read_time)
    }

    fn simulated_commit_delay(&self) -> Duration {
        self.0.lock().commit_delay
    }

    fn health(&self) -> Result<(), EngineError> {
        if self.0.lock().broken {
            Err(EngineError::Broken("injected failure: broken engine".to_owned()))
        } else {
            Ok(())
        }
    }
}
