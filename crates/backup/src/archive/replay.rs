//! Replays an archive into a [`Target`]: a base, and then the segments up to a *goal*.
//!
//! An entry replaces its key completely. Repeating a step is therefore harmless, as long as all later steps are
//! repeated too.

use super::bucket::Archive;
use super::bundle::Bundle;
use super::segment::{Base, Segment, second_after};
use super::settings::WRITE_LIFETIME;
use crate::Error;
use crate::encryption::Identity;
use crate::manifest::rfc3339;
use crate::marker::ReplayState;
use crate::progress::Progress;
use crate::retry::cluster_error;
use annulus_redis::database::Database;
use annulus_redis::dataset::{self, Entry, flush_time};
use async_trait::async_trait;
use bytes::Bytes;
use dynamo::object::Object;
use dynamo::token::{SLOTS, slot};
use futures::future::try_join_all;
use futures::{StreamExt, TryStreamExt, stream};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use tokio::sync::Semaphore;
use tokio_util::task::AbortOnDropHandle;

/// Segments are merged up to this size in memory, so that only the last entry of each key is written.
const MERGED_BYTES_MAX: usize = 64 << 20;
/// Memory that a decoded entry needs in addition to its encoded size.
const ENTRY_OVERHEAD_BYTES: usize = 512;
/// Number of segments that are downloaded concurrently.
const SEGMENTS_AHEAD: usize = 8;
/// Number of parts that each worker may load beyond the checkpoint, so that it waits neither for a large part nor for the checkpoint.
const PARTS_AHEAD: usize = 8;
/// How long before a flush a write may have received a timestamp after the flush time, for example from a clock that is ahead.
const FLUSH_OVERLAP_MS: u64 = 60_000;

/// The destination of a replay.
#[async_trait]
pub trait Target: Send + Sync + 'static {
    /// Writes entries with distinct keys, as one of the workers. No write takes effect after this has succeeded.
    async fn write(&self, worker: usize, entries: Vec<Entry>) -> Result<(), Error>;

    /// Deletes all keys of a database.
    async fn flush(&self, database: Database) -> Result<(), Error>;

    /// Stores a checkpoint.
    async fn save(&self, state: &ReplayState) -> Result<(), Error>;
}

/// Replays an archive.
#[derive(Clone)]
pub struct Replay {
    /// The source.
    pub archive: Archive,
    /// The destination.
    pub target: Arc<dyn Target>,
    /// The private key of an encrypted archive.
    pub identity: Option<Identity>,
    /// Number of parallel workers, at least 1.
    pub workers: usize,
    /// Receives the progress.
    pub progress: Progress,
}

impl Replay {
    /// Returns the state from which an empty target is restored to a recovery point.
    #[must_use]
    pub fn initial_state(archive: &Archive, point: &Segment) -> ReplayState {
        let applied = point.base_segment();
        ReplayState {
            data: archive.data,
            next_slot: 0,
            applied,
            goal: point.number,
            goal_ms: point.time_ms,
            lacks_causality: point.lacks_causality(),
            flushed_until: point.flushed_until.clone(),
        }
    }

    /// Brings the target to `goal`, which must be the goal that `state` records. Once that goal has been reached,
    /// `goal` may also be a later segment, if there is no gap in between.
    ///
    /// # Errors
    /// Fails with [`Error`]. The replay can be resumed from its last checkpoint.
    pub async fn advance(&self, state: &mut ReplayState, goal: &Segment) -> Result<(), Error> {
        state.goal = goal.number;
        state.goal_ms = goal.time_ms;
        state.lacks_causality = goal.lacks_causality();
        self.target.save(state).await?;
        if let Some(base) = goal.base.filter(|_| state.next_slot < SLOTS) {
            self.load_intact_base(base, state, goal).await?;
        }
        if state.flushed_until != goal.flushed_until {
            self.flush(state, goal).await?;
        }
        self.apply_segments(state, goal).await
    }

    /// Loads the hash slots that the target lacks. If a part is corrupt, loading continues with an older base, and
    /// the replay then applies the segments from that base on. These segments overwrite every key in which the two
    /// bases differ.
    async fn load_intact_base(
        &self,
        mut base: Base,
        state: &mut ReplayState,
        goal: &Segment,
    ) -> Result<(), Error> {
        while let Err(error) = self.load_base(base, state, goal).await {
            base = self.archive.base_instead_of(base, error).await?;
            state.applied = state.applied.min(base.segment);
            self.target.save(state).await?;
            // Writes of the other workers may still be in flight.
            tokio::time::sleep(WRITE_LIFETIME).await;
        }
        Ok(())
    }

    async fn load_base(&self, base: Base, state: &mut ReplayState, goal: &Segment) -> Result<(), Error> {
        let mut parts = base.parts();
        parts.retain(|slots| *slots.end() >= state.next_slot);
        let idle = Arc::new((Semaphore::new(self.workers), Mutex::new(Vec::from_iter(0..self.workers))));
        let loads = parts.into_iter().map(|slots| {
            let replay = self.clone();
            let idle = idle.clone();
            let flushed_until = goal.flushed_until.clone();
            spawn(async move {
                let (permits, workers) = &*idle;
                let _permit = permits.acquire().await.map_err(cluster_error)?;
                let worker = workers.lock().pop().unwrap_or_default();
                let mut part = Bundle::<()>::open(replay.archive.part_file(base, *slots.start())).await?;
                while let Some(entries) = part.next_chunk(replay.identity.as_ref()).await? {
                    let entries = entries.into_iter().map(|entry| without_flushed(entry, &flushed_until));
                    let entries = entries.filter(|(_, object)| object.exists_at(0)).collect();
                    replay.target.write(worker, entries).await?;
                }
                workers.lock().push(worker);
                Ok((slots.end() + 1, part.bytes))
            })
        });
        let mut loads = stream::iter(loads).buffered(self.workers * PARTS_AHEAD);
        while let Some((next_slot, bytes)) = loads.try_next().await? {
            state.next_slot = next_slot;
            self.target.save(state).await?;
            self.report(state.next_slot, state.applied, goal, bytes);
        }
        Ok(())
    }

    /// Executes the flushes that `goal` records and the target has not executed yet. A flush deletes a whole
    /// database, including any values in the target that were written after the flush time. The segments with such
    /// values are therefore applied again.
    async fn flush(&self, state: &mut ReplayState, goal: &Segment) -> Result<(), Error> {
        let mut earliest = u64::MAX;
        for database in Database::of_clients() {
            let time = flush_time(&goal.flushed_until, database);
            if time > flush_time(&state.flushed_until, database) {
                self.target.flush(database).await?;
                earliest = earliest.min(time.0);
            }
        }
        let mut applied_ms = None;
        for number in (goal.gap + 1..=state.applied).rev() {
            let Some(Bundle::<Segment> { header, .. }) = Bundle::find(&self.archive.segment_file(number)).await?
            else {
                break;
            };
            if header.time_ms + FLUSH_OVERLAP_MS < *applied_ms.get_or_insert(header.time_ms)
                || header.encrypted_for != goal.encrypted_for
            {
                break;
            }
            if header.newest_write > earliest {
                state.applied = number - 1;
            }
        }
        state.flushed_until.clone_from(&goal.flushed_until);
        self.target.save(state).await
    }

    async fn apply_segments(&self, state: &mut ReplayState, goal: &Segment) -> Result<(), Error> {
        let downloads = (state.applied + 1..=goal.number)
            .map(|number| spawn(Bundle::<Segment>::open(self.archive.segment_file(number))));
        let mut downloads = stream::iter(downloads).buffered(SEGMENTS_AHEAD);
        let mut merged = HashMap::new();
        let mut merged_bytes = 0;
        let mut intact_ms = None;
        while let Some(mut segment) = downloads.try_next().await.map_err(|error| with_advice(error, intact_ms))? {
            let identity = self.identity.as_ref();
            while let Some(entries) =
                segment.next_chunk(identity).await.map_err(|error| with_advice(error, intact_ms))?
            {
                for (key, object) in entries {
                    // A replaced entry still counts, because the other entries of its chunk retain its bytes.
                    merged_bytes += key.len() + object.encoded_len();
                    merged_bytes += merged.insert(key, object).map_or(ENTRY_OVERHEAD_BYTES, |_| 0);
                }
                if merged_bytes >= MERGED_BYTES_MAX {
                    self.write(std::mem::take(&mut merged), goal).await?;
                    state.applied = segment.header.number - 1;
                    merged_bytes = 0;
                    self.target.save(state).await?;
                }
            }
            self.report(SLOTS, segment.header.number - 1, goal, segment.bytes);
            intact_ms = segment.header.is_recovery_point().then_some(segment.header.cut_ms);
        }
        self.write(merged, goal).await?;
        state.applied = goal.number;
        self.target.save(state).await
    }

    /// Divides entries among the workers by hash slot, and writes them.
    async fn write(&self, entries: HashMap<Bytes, Object>, goal: &Segment) -> Result<(), Error> {
        let mut shares = vec![Vec::new(); self.workers];
        for entry in entries {
            shares[usize::from(slot(&entry.0)) % self.workers].push(without_flushed(entry, &goal.flushed_until));
        }
        let writes = shares.into_iter().enumerate().map(|(worker, entries)| {
            let target = self.target.clone();
            spawn(async move { target.write(worker, entries).await })
        });
        try_join_all(writes).await.map(drop)
    }

    /// Estimates the progress from the sizes of the base and of the segments.
    fn report(&self, slots: u16, applied: u64, goal: &Segment, bytes: u64) {
        let base = goal.base.unwrap_or_default();
        let base_percent = base.bytes * 100 / (base.bytes + goal.bytes_since_base + 1);
        let percent = base_percent * u64::from(slots) / u64::from(SLOTS)
            + (100 - base_percent) * applied.saturating_sub(base.segment)
                / goal.number.saturating_sub(base.segment).max(1);
        self.progress.update(|report| {
            report.percent = report.percent.max(Some(percent));
            report.bytes += bytes;
        });
    }
}

/// Runs `work` as a task, so that it can use another core.
async fn spawn<T: Send + 'static>(
    work: impl Future<Output = Result<T, Error>> + Send + 'static,
) -> Result<T, Error> {
    AbortOnDropHandle::new(tokio::spawn(work)).await.map_err(cluster_error)?
}

/// Adds the time of the last recovery point before a corrupt segment to its error.
fn with_advice(error: Error, intact_ms: Option<u64>) -> Error {
    match (error, intact_ms.map(second_after).map(rfc3339)) {
        (Error::Corrupt { file, why }, Some(time)) => Error::Corrupt {
            file,
            why: format!("{why}; to restore the last recovery point before it, specify {time}"),
        },
        (error, _) => error,
    }
}

fn without_flushed((key, object): Entry, flushed_until: &[u64]) -> Entry {
    let object = dataset::without_flushed(flushed_until, &key, object);
    (key, object)
}

#[cfg(test)]
mod tests {
    use super::super::bundle::BundleWriter;
    use super::*;
    use crate::Location;
    use std::time::Duration;
    use tokio::time::{Instant, sleep};

    /// A target whose writes take these numbers of seconds, starting with the last.
    struct Slow(Mutex<Vec<u64>>);

    #[async_trait]
    impl Target for Slow {
        async fn write(&self, _: usize, _: Vec<Entry>) -> Result<(), Error> {
            let seconds = self.0.lock().pop().unwrap();
            sleep(Duration::from_secs(seconds)).await;
            Ok(())
        }

        async fn flush(&self, _: Database) -> Result<(), Error> {
            Ok(())
        }

        async fn save(&self, _: &ReplayState) -> Result<(), Error> {
            Ok(())
        }
    }

    #[tokio::test(start_paused = true)]
    async fn large_part_delays_no_other_worker() {
        let archive = Archive::new(&Location::in_memory(), uuid::Uuid::nil());
        let base = Base { part_slots: SLOTS / 16, ..Base::default() };
        for slots in base.parts() {
            BundleWriter::new(archive.part_file(base, *slots.start()), None).commit(|_| ()).await.unwrap();
        }
        let target = Arc::new(Slow(Mutex::new([vec![1; 15], vec![5]].concat())));
        let replay = Replay { archive, target, identity: None, workers: 4, progress: Progress::default() };
        let (mut state, started) = (ReplayState::default(), Instant::now());
        replay.load_base(base, &mut state, &Segment::default()).await.unwrap();
        assert_eq!((started.elapsed().as_secs(), state.next_slot), (5, SLOTS));
    }
}
