//! Restores an archive into a cluster, and lets a standby follow it.
//!
//! The restore marker holds the checkpoint. Until it is done, nodes do not sweep pages, and clients must stay disconnected: a
//! collection may be unreadable in the middle of a segment.

use super::base::Entries;
use super::bucket::Archive;
use super::bundle::Bundle;
use super::replay::{Replay, Target};
use super::segment::Segment;
use super::settings::WRITE_LIFETIME;
use super::source::{Source, check_until, version};
use crate::Error;
use crate::cluster::Cluster;
use crate::loader::{cluster_error, with_retries};
use crate::manifest::rfc3339;
use crate::marker::{ReplayState, RestoreMarker, StandbyState, read_marker, write_marker};
use crate::progress::{Phase, Progress};
use crate::rate_limiter::RateLimiter;
use crate::reader::Reader;
use crate::source::RestoreOptions;
use annulus_redis::database::Database;
use annulus_redis::dataset::{self, Entry, SWEEP_CHECK_INTERVAL};
use annulus_redis::store::KeyValue;
use async_trait::async_trait;
use bytes::Bytes;
use dynamo::object::Object;
use dynamo::token::{SLOTS, slot};
use futures::stream::FuturesUnordered;
use futures::{StreamExt, TryStreamExt};
use parking_lot::Mutex;
use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use tokio::time::sleep;

/// Maximum number of concurrent requests of one worker.
const REQUESTS_MAX: usize = 128;
/// Maximum size of those requests.
const REQUEST_BYTES_MAX: usize = 2 << 20;
/// Number of segments that are verified concurrently.
const SEGMENTS_AHEAD: usize = 8;
/// Number of leftover keys that are deleted at a time.
const DELETIONS_MAX: usize = 1024;
/// A standby applies up to this many segments without a lease, so that it does not write one for each.
const UNLEASED_SEGMENTS_MAX: u64 = 100;

/// The hash slots that this process has [flagged](dataset::flag_slot).
pub(crate) type FlaggedSlots = Arc<Mutex<HashSet<u16>>>;

/// Restores the data that the cluster lacks, and returns the marker. `resumable` is the marker of an incomplete restore.
pub(crate) async fn restore(
    (cluster, store): (&Arc<dyn Cluster>, &Arc<dyn KeyValue>),
    (url, Source { archive, point }): (&str, Source),
    resumable: Option<&RestoreMarker>,
    flagged: &FlaggedSlots,
    options: &RestoreOptions,
    progress: &Progress,
) -> Result<RestoreMarker, Error> {
    let (workers, limit) = (options.workers.max(1), options.bytes_per_second.unwrap_or(u64::MAX));
    let target = Arc::new(ClusterTarget {
        store: store.clone(),
        marker: Mutex::new(resumable.cloned().unwrap_or_default()),
        flagged: flagged.clone(),
        limiters: (0..workers).map(|_| RateLimiter::new(move || limit)).collect(),
        progress: progress.clone(),
    });
    progress.update(|report| report.name = String::from("archive"));
    if let Some(point) = &point {
        check_readable(point, &**store, options)?;
        if !(options.may_replace && resumable.is_some())
            && dataset::has_keys(&**store).await.map_err(cluster_error)?
        {
            let why = "the cluster holds keys, which a restore never replaces; restore into a new cluster, or add --anew to replace an incomplete restore";
            return Err(Error::Invalid(why.to_owned()));
        }
        let marker = RestoreMarker::new(url.to_owned(), options.run.clone(), store.now_ms());
        let marker = RestoreMarker {
            version: version(options),
            archive: Some(Replay::initial_state(&archive, point)),
            ..marker
        };
        // The flag keeps a retry from resuming before the cluster is empty.
        write_marker(&**store, &RestoreMarker { is_synchronizing: true, ..marker.clone() }).await?;
        sleep(if resumable.is_some() { WRITE_LIFETIME } else { SWEEP_CHECK_INTERVAL }).await;
        target.clear(&Reader::new(cluster.clone(), None, options.wait_max)).await?;
        *target.marker.lock() = marker;
    }
    let state = target.marker.lock().archive.clone().unwrap_or_default();
    if point.is_none() && state.applied < state.goal {
        // Writes of the interrupted attempt may still be in flight.
        sleep(WRITE_LIFETIME).await;
    }
    let replay = Replay {
        archive,
        target: target.clone(),
        identity: options.identity.clone(),
        workers,
        progress: progress.clone(),
    };
    catch_up(&target, &replay, state, options).await?;
    Ok(target.marker.lock().clone())
}

/// Completes the checkpoint's goal, and then advances a standby as far as possible.
async fn catch_up(
    target: &ClusterTarget,
    replay: &Replay,
    mut state: ReplayState,
    options: &RestoreOptions,
) -> Result<(), Error> {
    let progress = &replay.progress;
    // A standby that stopped long ago must stay promotable after retention has deleted its last segment.
    let standby = target.marker.lock().standby.clone();
    if let Some(standby) = standby.filter(|_| !options.follow && options.until_ms.is_none())
        && state.applied == state.goal
        && replay.archive.segments().await?.is_some_and(|numbers| state.applied < *numbers.start())
    {
        let why = String::from("this standby's last segment has expired, so it lacks all later writes");
        progress.update(|report| (report.up_to, report.message) = (Some(standby.started_at), why));
        return Ok(());
    }
    if !options.follow || state.applied < state.goal || target.marker.lock().standby.is_none() {
        match own_segment(&replay.archive, state.goal).await {
            // The cluster no longer needs a segment that it has applied.
            Err(Error::Corrupt { .. })
                if state.applied == state.goal && !options.follow && options.until_ms.is_none() => {}
            goal => target.advance(replay, &mut state, &goal?, options).await?,
        }
    }
    let is_standby = target.marker.lock().standby.is_some();
    if is_standby && let Some(goal) = next_goal(&replay.archive, state.applied, options, progress).await? {
        target.advance(replay, &mut state, &goal, options).await?;
    }
    if is_standby && options.until_ms.is_some() {
        check_until(&replay.archive, &own_segment(&replay.archive, state.applied).await?, options).await?;
    }
    Ok(())
}

/// Reads the segment that the cluster's marker refers to.
async fn own_segment(archive: &Archive, number: u64) -> Result<Segment, Error> {
    let found = Bundle::find(&archive.segment_file(number)).await?;
    found.map(|found| found.header).ok_or_else(|| missing_error(archive, number))
}

fn missing_error(archive: &Archive, number: u64) -> Error {
    let path = archive.root.path();
    Error::Invalid(format!(
        "this cluster is restored from an archive, but {path} lacks its segment {number}; specify the same backup directory as before, or create a new cluster if the segment has expired"
    ))
}

/// Returns the newest segment to which a standby can advance.
async fn next_goal(
    archive: &Archive,
    applied: u64,
    options: &RestoreOptions,
    progress: &Progress,
) -> Result<Option<Segment>, Error> {
    let report = |phase, message| progress.update(|report| (report.phase, report.message) = (phase, message));
    if options.follow && archive.segment_file(applied + 1).size().await?.is_none() {
        archive.segment_file(applied).size().await?.ok_or_else(|| missing_error(archive, applied))?;
        report(Phase::Running, String::new());
        return Ok(None);
    }
    let newest = archive.segments().await?.map_or(0, |numbers| *numbers.end());
    let mut goal: Option<Segment> = None;
    // Verify every segment, so that the standby does not start on a goal that it cannot reach. It then stays promotable.
    let verify =
        |number| async move { Bundle::<Segment>::open(archive.segment_file(number)).await?.verify().await };
    let mut headers = futures::stream::iter(applied + 1..=newest).map(verify).buffered(SEGMENTS_AHEAD);
    while let Some(next) = headers.next().await {
        let obstacle = match next {
            Ok(next) if options.until_ms.is_some_and(|until_ms| next.cut_ms >= until_ms) => break,
            Ok(next) if next.gap > applied => format!("the archive has a gap at {}", rfc3339(next.gap_ms)),
            Ok(next) => {
                match check_key(&next, options) {
                    Ok(()) => goal = Some(next),
                    Err(_) if options.follow && goal.is_some() => break,
                    Err(error) => return Err(error),
                }
                continue;
            }
            Err(error @ Error::Corrupt { .. }) => error.to_string(),
            Err(error) => return Err(error),
        };
        report(
            Phase::Waiting,
            format!("{obstacle}, so this cluster lacks all later writes; only a new cluster can restore them"),
        );
        return Ok(goal);
    }
    report(Phase::Running, String::new());
    Ok(goal)
}

fn check_readable(segment: &Segment, store: &dyn KeyValue, options: &RestoreOptions) -> Result<(), Error> {
    if store.level() < segment.level {
        return Err(Error::Invalid(format!(
            "the archive needs data level {}, but this cluster has level {}; raise it",
            segment.level,
            store.level()
        )));
    }
    check_key(segment, options)
}

fn check_key(segment: &Segment, options: &RestoreOptions) -> Result<(), Error> {
    let own = options.identity.as_ref().map(|identity| identity.recipient().to_string());
    match &segment.encrypted_for {
        Some(key) if own.as_ref() != Some(key) => Err(Error::Credentials(format!(
            "the archive is encrypted for {key}: ANNULUS_BACKUP_IDENTITY must be the matching secret key"
        ))),
        _ => Ok(()),
    }
}

struct ClusterTarget {
    store: Arc<dyn KeyValue>,
    marker: Mutex<RestoreMarker>,
    flagged: FlaggedSlots,
    /// One for each worker.
    limiters: Vec<RateLimiter>,
    progress: Progress,
}

impl ClusterTarget {
    /// Restores up to a segment, and records the new recovery point.
    async fn advance(
        &self,
        replay: &Replay,
        state: &mut ReplayState,
        goal: &Segment,
        options: &RestoreOptions,
    ) -> Result<(), Error> {
        let up_to = rfc3339(goal.time_ms);
        if options.until_ms.is_some_and(|until_ms| goal.cut_ms >= until_ms) {
            return Err(Error::Invalid(format!(
                "this standby has already reached {up_to}; create a new cluster to restore an earlier time"
            )));
        }
        if options.follow {
            self.marker.lock().standby.get_or_insert(StandbyState {
                cluster: goal.cluster,
                data: state.data,
                ..StandbyState::default()
            });
        }
        if state.applied < goal.number {
            check_readable(goal, &*self.store, options)?;
            self.progress.update(|report| report.phase = Phase::Running);
            let is_long = state.next_slot < SLOTS || goal.number - state.applied > UNLEASED_SEGMENTS_MAX;
            tokio::select! {
                never = replay.archive.hold_lease(state.applied, || self.store.now_ms()), if is_long => never,
                outcome = replay.advance(state, goal) => outcome?,
            }
        }
        self.marker.lock().standby.iter_mut().for_each(|standby| standby.started_at.clone_from(&up_to));
        self.save(state).await?;
        self.progress.update(|report| (report.up_to, report.percent) = (Some(up_to), Some(100)));
        Ok(())
    }

    /// Deletes all entries. Even a cluster without keys may have unused pages, which could belong to the archive's collections.
    async fn clear(&self, reader: &Reader) -> Result<(), Error> {
        reader.wait_for_replicas(&Progress::default()).await?;
        let (mut entries, mut deletions) = (Entries::new(reader, 0..=SLOTS - 1), Vec::new());
        while let Some((key, _)) = entries.next().await? {
            if deletions.len() == DELETIONS_MAX {
                self.write(0, std::mem::take(&mut deletions)).await?;
            }
            deletions.push((Bytes::copy_from_slice(&key), Object::default()));
        }
        if !deletions.is_empty() {
            self.write(0, deletions).await?;
            // Sweeps of these pages may still be in flight.
            sleep(WRITE_LIFETIME).await;
        }
        Ok(())
    }

    /// Writes a group of entries, with retries. Sets `has_failed` if any attempt fails.
    async fn put(&self, group: &[Entry], has_failed: &AtomicBool) -> Result<(), Error> {
        if let Some(slot) = group.first().filter(|entry| !dataset::is_plain(entry)).map(|(key, _)| slot(key))
            && !self.flagged.lock().contains(&slot)
        {
            with_retries(|| async { Ok(dataset::flag_slot(&*self.store, slot).await?) })
                .await?
                .map_err(Error::Cluster)?;
            self.flagged.lock().insert(slot);
        }
        let put = |entries| {
            with_retries(move || async move {
                dataset::put_entries(&*self.store, entries).await.inspect_err(|_| has_failed.store(true, Relaxed))
            })
        };
        if put(group).await?.is_err() {
            // Together with the values that they replace, the entries may exceed the limits of a transaction.
            for entry in group.chunks(1) {
                put(entry).await?.map_err(|why| {
                    Error::Invalid(format!(
                        "key {} cannot be restored: {why}",
                        Database::decode_key(&entry[0].0).1.escape_ascii()
                    ))
                })?;
            }
        }
        self.progress.update(|report| report.keys += group.len() as u64);
        Ok(())
    }
}

#[async_trait]
impl Target for ClusterTarget {
    async fn write(&self, worker: usize, entries: Vec<Entry>) -> Result<(), Error> {
        let has_failed = &AtomicBool::new(false);
        let (mut requests, mut in_flight_bytes) = (FuturesUnordered::new(), 0);
        for group in dataset::group_entries(entries) {
            while requests.len() >= REQUESTS_MAX || in_flight_bytes >= REQUEST_BYTES_MAX {
                in_flight_bytes -= requests.try_next().await?.unwrap_or(in_flight_bytes);
            }
            let bytes: usize = group.iter().map(|(key, object)| key.len() + object.encoded_len()).sum();
            in_flight_bytes += bytes;
            requests.push(async move {
                self.put(&group, has_failed).await?;
                self.limiters[worker].take(bytes as u64).await;
                Ok::<_, Error>(bytes)
            });
        }
        while requests.try_next().await?.is_some() {}
        if has_failed.load(Relaxed) {
            // An attempt that seemed to fail must not overwrite a later entry.
            sleep(WRITE_LIFETIME).await;
        }
        Ok(())
    }

    async fn flush(&self, database: Database) -> Result<(), Error> {
        dataset::flush_database(&*self.store, database).await.map_err(Error::Cluster)
    }

    async fn save(&self, state: &ReplayState) -> Result<(), Error> {
        if read_marker(&*self.store).await?.is_some_and(|stored| stored.is_done) {
            return Err(Error::Invalid(String::from("another process has completed the restore")));
        }
        self.marker.lock().archive = Some(state.clone());
        let marker = self.marker.lock().clone();
        write_marker(&*self.store, &marker).await
    }
}

#[cfg(test)]
mod tests {
    use super::super::bundle::BundleWriter;
    use super::*;
    use crate::Location;

    #[tokio::test]
    async fn standby_stops_before_a_segment_with_a_corrupt_chunk() {
        let archive = Archive::new(&Location::in_memory(), uuid::Uuid::nil());
        for (number, bytes) in [(1, 1), (2, 1), (3, 3 << 20), (4, 1)] {
            let mut writer = BundleWriter::new(archive.segment_file(number), None);
            writer.add(&vec![0; bytes], &[]).await.unwrap();
            writer.commit(|_| Segment { number, ..Segment::default() }).await.unwrap();
        }
        let (options, progress) = (RestoreOptions::default(), Progress::default());
        let goal = async || next_goal(&archive, 1, &options, &progress).await.unwrap().unwrap().number;
        assert_eq!(goal().await, 4);
        let directory = archive.segment_file(3).parent().unwrap();
        let chunk = directory.files().await.unwrap().into_iter().find(|name| name.contains('.')).unwrap();
        directory.child(&chunk).write(Bytes::from_static(b"corrupt")).await.unwrap();
        assert_eq!(goal().await, 2);
        assert!(progress.report().message.contains(&chunk));
    }
}
