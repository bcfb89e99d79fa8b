//! Keeps runtime threads from blocking on the disk.
//!
//! Scans always run on other threads. For a single key, switching threads costs more than a read from the page cache, and the
//! storage engine cannot tell in advance whether a read needs the disk. Single keys are therefore read on the calling thread, and
//! a *score* tracks how many of these reads were slow recently. While the score is high, requests first *prefetch* their keys on
//! other threads, so that the read on the calling thread finds them in a cache.

use super::latency::Latency;
use crate::tasks::build_with_lasting_threads;
use annulus_engine::{Engine, EngineError, Keyspace, Page, ScanRange};
use annulus_store::histogram::Histogram;
use bytes::Bytes;
use dynamo::fitness::DELAY_TOLERATED;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering::Relaxed};
use std::time::{Duration, Instant};
use tokio::runtime::{Builder, Handle, Runtime};
use tokio_util::task::AbortOnDropHandle;

/// A read that takes longer than this is assumed to have waited for the disk, unless its thread is known not to have blocked.
const SLOW_READ: Duration = Duration::from_micros(200);
/// A slow read adds this to the score, and a fast read subtracts 1. The score therefore rises if more than about 3% of reads are
/// slow.
const SLOW_READ_SCORE: u32 = 32;
/// Keys are prefetched while the score is at least this. The threshold is higher than the score of one slow read, because a read
/// can also be slow when its thread is preempted.
const PREFETCH_SCORE: u32 = 48;
const SCORE_MAX: u32 = 512;
/// The score after a read that was so slow that even a few more would make the node unresponsive.
const SICK_DISK_SCORE: u32 = 16_384;
/// A lookup that has waited this long for a thread shows that the disk is saturated.
const THREAD_WAIT_TOLERATED: Duration = Duration::from_millis(30);

/// The kinds of blocking work. Each kind has its own thread pool, so that it cannot delay the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Work {
    /// Reads of single keys.
    Lookup,
    /// Transactions that load parts of large collections while they run. Each thread of this pool keeps a Lua interpreter.
    Transaction,
    /// Reads of key ranges.
    Scan,
    /// Programs with scripts that compute for too long to run on a runtime thread.
    LongScript,
    /// Programs without scripts that compute for too long to run on a runtime thread. Their time depends only on
    /// their data, and most take far less time than a script may.
    LongCommands,
}

/// Minimum size of the lookup thread pool. Each thread uses up to 2 MiB, so the pool scales with the node's memory: it has one
/// thread per MiB of the cache for stored values (`object_cache_bytes`), up to `LOOKUP_THREADS_MAX`.
const LOOKUP_THREADS_MIN: usize = 8;
const LOOKUP_THREADS_MAX: usize = 64;
/// Maximum number of threads for transactions, and for scans.
const OTHER_THREADS_MAX: usize = 4;

/// Reads from an engine. Clones share the thread pools.
#[derive(Clone)]
pub struct Reader(Arc<Shared>);

struct Shared {
    engine: Arc<dyn Engine>,
    score: AtomicU32,
    /// Whether any read has taken longer than `DELAY_TOLERATED`. From then on, each read is checked for whether it has blocked.
    has_stalled: AtomicBool,
    latency: Latency,
    /// The reads of single keys that have waited for the disk.
    disk_reads: Histogram,
    has_queued: AtomicBool,
    /// One runtime for each kind of [`Work`], in the order of its variants. The runtimes serve only as pools of blocking threads.
    /// `None` in simulation tests, where the engine does not block, but reports how long a read would take.
    pools: Option<Vec<Runtime>>,
}

impl Drop for Shared {
    fn drop(&mut self) {
        // Dropping a runtime would block until its threads exit, which is not allowed in an asynchronous task.
        self.pools.take().into_iter().flatten().for_each(Runtime::shutdown_background);
    }
}

/// Returns how often this thread has blocked, if the system reports that.
fn thread_waits() -> Option<std::ffi::c_long> {
    #[cfg(target_os = "linux")]
    if let Ok(usage) = nix::sys::resource::getrusage(nix::sys::resource::UsageWho::RUSAGE_THREAD) {
        return Some(usage.voluntary_context_switches()).filter(|&waits| waits > 0);
    }
    None
}

impl Reader {
    /// The size of the pool for [`Work::Transaction`].
    pub(crate) const TRANSACTION_THREADS: usize = OTHER_THREADS_MAX;

    /// Creates a reader that initially assumes cold caches. Each pool starts with one thread, and adds others on demand.
    ///
    /// # Errors
    /// Fails if a thread pool cannot be created.
    pub fn new(engine: Arc<dyn Engine>, object_cache_bytes: usize) -> Result<Self, EngineError> {
        let lookups = (object_cache_bytes >> 20).clamp(LOOKUP_THREADS_MIN, LOOKUP_THREADS_MAX);
        let long_programs = Self::long_program_threads();
        let threads_max = [lookups, OTHER_THREADS_MAX, OTHER_THREADS_MAX, long_programs, long_programs];
        let pool = |threads| {
            build_with_lasting_threads(
                Builder::new_current_thread().max_blocking_threads(threads).thread_name("reader"),
            )
        };
        let pools = engine.simulated_read_time().is_none().then(|| threads_max.into_iter().map(pool).collect());
        let pools = pools.transpose().map_err(|error: std::io::Error| EngineError::Read(error.to_string()))?;
        Ok(Self(Arc::new(Shared {
            engine,
            score: AtomicU32::new(SCORE_MAX),
            has_stalled: AtomicBool::new(false),
            latency: Latency::default(),
            disk_reads: Histogram::default(),
            has_queued: AtomicBool::new(false),
            pools,
        })))
    }

    /// Returns the size of the pools for [`Work::LongScript`] and [`Work::LongCommands`], which equals the number of runtime threads.
    #[must_use]
    pub(crate) fn long_program_threads() -> usize {
        Handle::try_current().map_or(1, |runtime| runtime.metrics().num_workers())
    }

    /// Returns the engine. Its reads block.
    #[must_use]
    pub fn engine(&self) -> &Arc<dyn Engine> {
        &self.0.engine
    }

    /// Returns the latency of the reads of single keys.
    pub(crate) fn latency(&self) -> &Latency {
        &self.0.latency
    }

    /// Returns the durations of the reads of single keys that have waited for the disk.
    #[must_use]
    pub fn disk_reads(&self) -> &Histogram {
        &self.0.disk_reads
    }

    /// Returns whether a lookup has waited long for a thread since the last call.
    pub(crate) fn take_has_queued(&self) -> bool {
        self.0.has_queued.swap(false, Relaxed)
    }

    /// Returns whether reads are currently slow, so that uncached keys should be prefetched.
    #[must_use]
    pub fn is_slow(&self) -> bool {
        match self.0.pools.is_none() {
            true => self.0.engine.simulated_read_time().is_some_and(|time| !time.is_zero()),
            false => self.0.score.load(Relaxed) >= PREFETCH_SCORE,
        }
    }

    /// Reads a key on the calling thread, and records the latency.
    ///
    /// # Errors
    /// Fails if the engine cannot be read.
    pub fn get(&self, space: Keyspace, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        self.measure(|| self.0.engine.get(space, key).inspect_err(|error| self.record_failure(error)))
    }

    /// Counts a failed read against the health of the disk, unless the request was at fault.
    fn record_failure(&self, error: &EngineError) {
        if !matches!(error, EngineError::KeyLength { .. }) {
            self.0.latency.record_failure();
        }
    }

    fn measure<T>(&self, read: impl FnOnce() -> T) -> T {
        // If the disk is suspect, check whether the thread really blocks during the read. On a busy CPU, a slow
        // read has usually just been preempted, and prefetching would only add to the load.
        let is_suspect =
            self.0.pools.is_some() && (self.0.score.load(Relaxed) > 0 || self.0.has_stalled.load(Relaxed));
        let waits_before = is_suspect.then(thread_waits).flatten();
        let timer = self.0.latency.start();
        let value = read();
        let score = self.0.score.load(Relaxed);
        let time = timer.stop();
        let has_blocked = time > SLOW_READ && (waits_before.is_none() || thread_waits() != waits_before);
        if has_blocked {
            self.0.disk_reads.record(time);
        }
        let next = match has_blocked {
            true if time > DELAY_TOLERATED => {
                self.0.has_stalled.store(true, Relaxed);
                // A read that was not checked may only have been preempted.
                if is_suspect { SICK_DISK_SCORE } else { SCORE_MAX.max(score) }
            }
            true => (score + SLOW_READ_SCORE).min(SCORE_MAX).max(score),
            false => score.saturating_sub(1),
        };
        // Concurrent updates may be lost, which does not matter for an estimate.
        if next != score {
            self.0.score.store(next, Relaxed);
        }
        value
    }

    /// Runs blocking work on another thread. Dropping the future cancels the work, unless it has already started.
    pub async fn run<T: Send + 'static>(
        &self,
        kind: Work,
        work: impl FnOnce(&dyn Engine) -> T + Send + 'static,
    ) -> T {
        let engine = self.0.engine.clone();
        let Some(pools) = &self.0.pools else {
            if let Some(time) = engine.simulated_read_time().filter(|time| !time.is_zero()) {
                let timer = self.0.latency.start();
                tokio::time::sleep(time).await;
                timer.stop();
            }
            return work(engine.as_ref());
        };
        let queued_at = Instant::now();
        let work = move || (queued_at.elapsed(), work(engine.as_ref()));
        let task = AbortOnDropHandle::new(pools[kind as usize].spawn_blocking(work));
        match task.await.map_err(tokio::task::JoinError::try_into_panic) {
            Ok((wait, result)) => {
                if matches!(kind, Work::Lookup) && wait > THREAD_WAIT_TOLERATED {
                    self.0.has_queued.store(true, Relaxed);
                }
                result
            }
            Err(Ok(panic)) => std::panic::resume_unwind(panic),
            // Unreachable in practice: a pool cancels work only at shutdown, which cannot happen while this reader exists.
            Err(Err(_)) => std::future::pending().await,
        }
    }

    /// Runs [`Engine::scan`] on another thread, and returns one page of results.
    ///
    /// # Errors
    /// Fails if the engine cannot be read.
    pub async fn scan(
        &self,
        space: Keyspace,
        range: ScanRange,
        items_max: usize,
        bytes_max: usize,
    ) -> Result<Page, EngineError> {
        self.run(Work::Scan, move |engine| engine.scan(space, &range, items_max, bytes_max)).await
    }
}

#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests {
    use super::*;
    use crate::storage::latency::LatencySampler;
    use annulus_engine::{FjallEngine, FjallOptions};

    fn open() -> (tempfile::TempDir, Reader) {
        let directory = tempfile::tempdir().unwrap();
        let engine = FjallEngine::open(directory.path(), &FjallOptions::default()).unwrap();
        (directory, Reader::new(Arc::new(engine), 0).unwrap())
    }

    /// Takes time without blocking, as a preempted thread does.
    fn compute(time: Duration) {
        let started = Instant::now();
        while started.elapsed() < time {}
    }

    #[test]
    fn a_preempted_read_does_not_mark_the_disk_as_sick() {
        let (_directory, reader) = open();
        reader.0.score.store(0, Relaxed);
        reader.measure(|| compute(2 * DELAY_TOLERATED));
        assert_eq!(reader.0.score.load(Relaxed), SCORE_MAX);
        // A sick disk is still detected if its slow reads are far apart.
        reader.0.score.store(0, Relaxed);
        reader.measure(|| std::thread::sleep(2 * DELAY_TOLERATED));
        assert_eq!(reader.0.score.load(Relaxed), SICK_DISK_SCORE);
    }

    #[test]
    fn oversized_key_does_not_mark_the_disk_as_failing() {
        let (_directory, reader) = open();
        assert!(reader.get(Keyspace::Data, &[0; 70_000]).is_err());
        assert!(!LatencySampler::default().sample(reader.latency()).has_failed);
    }

    #[test]
    fn only_reads_that_block_keep_prefetching_on() {
        let (_directory, reader) = open();
        let block = || reader.measure(|| std::thread::sleep(2 * SLOW_READ));
        block();
        assert!((0..2 * SICK_DISK_SCORE).any(|_| {
            reader.measure(|| compute(2 * SLOW_READ));
            !reader.is_slow()
        }));
        block();
        assert!(reader.is_slow());
    }
}
