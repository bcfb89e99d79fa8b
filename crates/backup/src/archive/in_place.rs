//! Restores selected keys of a recovery point into a running cluster.
//!
//! The restore [extracts](super::extract) the keys, compares them with the cluster to announce its plan, and then
//! writes them in batches. Before each batch, it stores a *checkpoint* in the cluster.
//!
//! A later restore of the same recovery point and selection continues from the checkpoint. It starts over instead
//! if a selected database has been flushed since, or if another restore has run since. A new run, unlike a retry
//! of the same run, also starts over if the checkpoint is complete or old.
//!
//! A key before the checkpoint may have been deleted since it was restored. A new run recreates such a key. A
//! retry of the same run does not, and leaves the keys before the checkpoint to the clients.

use super::bucket::Archive;
use super::extract::{Extract, ExtractedKey};
use super::segment::Segment;
use super::timeline::lag_warning;
use crate::Error;
use crate::cut::NOT_CAUSAL_WARNING;
use crate::file::hex;
use crate::loader::{key_of, memory_bytes, put, put_siblings};
use crate::manifest::rfc3339;
use crate::marker::read_marker;
use crate::progress::{DatabasePlan, Phase, Progress};
use crate::rate_limiter::RateLimiter;
use crate::retry::{cluster_error, with_retries};
use crate::selection::{
    Effect, Plan, REQUESTS_MAX, Selection, WriteMode, current_object, effect, effect_of_siblings,
};
use crate::skipped::Skipped;
use crate::source::RestoreOptions;
use crate::undo::{Undo, WriteModes};
use annulus_redis::dataset;
use annulus_redis::rdb::IfExists;
use annulus_redis::store::KeyValue;
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Name of the checkpoint in the cluster's metadata. A cluster has only one checkpoint, so each restore discards
/// the checkpoint of the previous restore.
const CHECKPOINT: &str = "restored-keys";
/// Time after which another run does not continue from a checkpoint.
const RESUMABLE_MS_MAX: u64 = 24 * 3_600_000;

/// The progress of a restore.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Checkpoint {
    /// A hash of the recovery point and the selection.
    request: String,
    /// ID of the run that wrote it.
    run: String,
    started_at: String,
    saved_ms: u64,
    /// The timestamp of the last flush of any selected database.
    flushed_until: u64,
    is_done: bool,
    /// The position of the last key of the last complete batch.
    position: Vec<u8>,
    /// The keys after `position` that may already have been restored, by a hash of their position. The value is
    /// the latest timestamp and the version that the key had before the restore tried to write it. If both have
    /// changed, the restore or a client has written the key, and it must not be written again.
    pending: BTreeMap<String, (u64, Option<u64>)>,
    skipped: Skipped,
}

/// The result of comparing a key with the cluster.
struct Comparison {
    effect: Effect,
    /// The key's latest timestamp in the cluster, or zero.
    timestamp: u64,
    /// See [`dataset::version_of`].
    version: Option<u64>,
    /// Whether the key is kept although the interrupted attempt may not have restored it.
    is_in_doubt: bool,
}

struct InPlaceRestore<'a> {
    store: &'a dyn KeyValue,
    options: &'a RestoreOptions,
    progress: &'a Progress,
    checkpoint: Checkpoint,
    /// Whether this run wrote the checkpoint.
    is_retry: bool,
}

/// Restores the keys that `options` selects. Nothing is written unless the whole recovery point is intact. `flushes` has the time of each
/// database's last flush.
pub(crate) async fn restore_in_place(
    (flushes, store): (&[u64], &dyn KeyValue),
    (archive, point): (&Archive, &Segment),
    mut undo: Undo<'_>,
    options: &RestoreOptions,
    progress: &Progress,
) -> Result<(), Error> {
    point.check_key(options.identity.as_ref())?;
    let up_to = rfc3339(point.time_ms);
    progress.update(|report| (report.phase, report.name) = (Phase::Running, String::from("archive")));
    let mut restore = InPlaceRestore::open((flushes, store), (archive, point), options, progress).await?;
    let Checkpoint { is_done, started_at, position, pending, .. } = &restore.checkpoint;
    if *is_done {
        progress.note(format!("already restored at {started_at}; nothing was written"));
        return progress.report().skipped.check(options.allow_skipped_keys);
    }
    lag_warning(point.time_ms, options.until_ms).into_iter().for_each(|warning| progress.note(warning));
    if point.lacks_causality() {
        progress.note(NOT_CAUSAL_WARNING.to_owned());
    }
    if !position.is_empty() || !pending.is_empty() {
        progress
            .note(format!("the keys that the interrupted restore of {started_at} had reached are not replaced"));
    }
    let first_segment = point.base_segment();
    let extract = tokio::select! {
        never = archive.hold_lease(first_segment, || store.now_ms()) => never,
        extract = Extract::read((archive, point), options, progress) => extract?,
    };
    let plan = restore.plan(&extract, &mut undo).await?;
    if plan.is_empty() {
        let selection = Selection::of(options);
        return Err(Error::Invalid(format!("nothing was restored: at {up_to}, no key {selection}was unexpired")));
    }
    plan.announce(extract.databases(), (flushes, point.time_ms), options, progress)?;
    let modes = undo.prepare(&plan, progress).await?;
    if options.dry_run {
        return Ok(());
    }
    progress.update(|report| report.keys_total = Some(plan.writes()));
    if let in_doubt @ 1.. = restore.write(&extract, modes).await? {
        progress.note(format!(
            "{in_doubt} keys were in progress at the interruption, and have changed since; the log lists them. To overwrite all keys, run the restore again"
        ));
    }
    progress.update(|report| (report.up_to, report.percent) = (Some(up_to), Some(100)));
    progress.report().skipped.check(options.allow_skipped_keys)
}

impl<'a> InPlaceRestore<'a> {
    /// Reads the checkpoint. A complete checkpoint applies only to a retry of the run that wrote it, for example
    /// in a pod that replaces a pod that had already finished.
    async fn open(
        (flushes, store): (&[u64], &'a dyn KeyValue),
        (archive, point): (&Archive, &Segment),
        options: &'a RestoreOptions,
        progress: &'a Progress,
    ) -> Result<Self, Error> {
        let RestoreOptions { only_missing, databases, run, .. } = options;
        let request = format!("{} {} {only_missing} {}", archive.history(), point.time_ms, Selection::of(options));
        let request = hash(request.as_bytes());
        let read = || async { Ok(dataset::metadata(store, CHECKPOINT).await?) };
        let text = with_retries(read).await?.map_err(Error::Cluster)?;
        let stored: Option<Checkpoint> = text.and_then(|text| serde_json::from_slice(&text).ok());
        // Full restores and live migrations write the marker instead of the checkpoint.
        let filled_ms = read_marker(store).await?.and_then(|marker| marker.saved_ms).unwrap_or(0);
        let stored = stored.filter(|stored| stored.request == request && stored.saved_ms >= filled_ms);
        let is_selected = |(database, _): &(u8, u64)| databases.is_empty() || databases.contains(database);
        let flush_times = (0..).zip(flushes.iter().copied()).filter(is_selected);
        let flushed_until = flush_times.map(|(_, time)| time).max().unwrap_or(0);
        let is_retry = stored.as_ref().is_some_and(|stored| !run.is_empty() && stored.run == *run);
        let applies = |stored: &Checkpoint| {
            let is_recent = store.now_ms() < stored.saved_ms + RESUMABLE_MS_MAX;
            // A restore of missing keys overwrites nothing, so it can simply start again. Skipped keys need another try.
            let is_resumable = (is_retry || is_recent && !only_missing && stored.skipped.is_empty())
                && flushed_until <= stored.flushed_until;
            if stored.is_done { is_retry } else { is_resumable }
        };
        let new =
            Checkpoint { request, started_at: rfc3339(store.now_ms()), flushed_until, ..Checkpoint::default() };
        let checkpoint = stored.filter(applies).unwrap_or(new);
        progress.update(|report| report.skipped = checkpoint.skipped.clone());
        Ok(Self { store, options, progress, checkpoint, is_retry })
    }

    /// Converts every key, and compares it with the cluster.
    async fn plan(&self, extract: &Extract, undo: &mut Undo<'_>) -> Result<Plan, Error> {
        let message = String::from("comparing the archive with the cluster");
        self.progress.update(|report| (report.percent, report.message) = (None, message));
        let batches = extract.batches().await?;
        let mut plan = Plan::default();
        while let Some(batch) = batches.next(self.store.now_ms()).await? {
            for (key, comparison) in batch.iter().zip(self.compare_all(&batch).await?) {
                plan.add(key.database, comparison.effect);
                undo.record(comparison.version)?;
            }
        }
        Ok(plan)
    }

    /// Writes the keys that differ. Returns the number of those that are in doubt.
    async fn write(&mut self, extract: &Extract, mut modes: WriteModes) -> Result<u64, Error> {
        let RestoreOptions { bytes_per_second, workers, .. } = *self.options;
        let limit = bytes_per_second.map_or(u64::MAX, |limit| limit.saturating_mul(workers.max(1) as u64));
        let limiter = RateLimiter::new(move || limit);
        let total: u64 = self.progress.report().plan.iter().map(DatabasePlan::keys).sum();
        let batches = extract.batches().await?;
        let mut in_doubt = 0;
        let mut done = 0;
        while let Some(batch) = batches.next(self.store.now_ms()).await? {
            let percent = Some(done * 100 / total.max(1));
            self.progress.update(|report| (report.percent, report.message) = (percent, String::from("writing")));
            in_doubt += self.write_batch(&batch, &mut modes, &limiter).await?;
            done += batch.len() as u64;
        }
        self.checkpoint.is_done = true;
        self.checkpoint.run = self.options.run.clone();
        (self.checkpoint.position, self.checkpoint.pending) = Default::default();
        self.save().await.map(|()| in_doubt)
    }

    async fn write_batch(
        &mut self,
        batch: &[ExtractedKey],
        modes: &mut WriteModes,
        limiter: &RateLimiter,
    ) -> Result<u64, Error> {
        let comparisons = self.compare_all(batch).await?;
        let mut writes = Vec::new();
        let mut in_doubt = 0;
        for (key, Comparison { effect, timestamp, version, is_in_doubt }) in batch.iter().zip(comparisons) {
            let mode = modes.next()?;
            let is_reached = key.position <= self.checkpoint.position;
            let Some(item) = key.item.as_ref().filter(|_| !(is_reached && self.is_retry)) else { continue };
            if !is_reached {
                self.checkpoint.pending.entry(hash(&key.position)).or_insert((timestamp, version));
                // From here on, a retry of this run needs to repeat nothing before the position.
                self.checkpoint.run.clone_from(&self.options.run);
            }
            match effect {
                Effect::Replace | Effect::Create => {
                    writes.push((item, key, if is_reached { WriteMode::IfAbsent } else { mode }))
                }
                _ => self.progress.update(|report| report.kept += 1),
            }
            if is_in_doubt {
                in_doubt += 1;
                let why = "it has changed since the interrupted restore read it";
                tracing::warn!("kept {}", Skipped::describe(&key_of(item), why));
            }
        }
        self.save().await?;
        let paced = stream::iter(writes).then(|write @ (item, key, _)| async move {
            let bytes = if key.siblings.is_some() { key.object.encoded_len() } else { memory_bytes(item) };
            limiter.take(bytes as u64).await;
            Ok(write)
        });
        let store = self.store;
        let progress = self.progress;
        let written = paced.try_for_each_concurrent(REQUESTS_MAX, |(item, key, mode)| async move {
            match &key.siblings {
                Some(values) => put_siblings(store, item, values, mode, progress).await,
                None => put(store, item, mode, progress).await,
            }
        });
        written.await?;
        for key in batch {
            self.checkpoint.pending.remove(&hash(&key.position));
        }
        if let Some(last) = batch.last().filter(|last| last.position > self.checkpoint.position) {
            self.checkpoint.position.clone_from(&last.position);
        }
        Ok(in_doubt)
    }

    async fn compare_all(&self, batch: &[ExtractedKey]) -> Result<Vec<Comparison>, Error> {
        // Count the bytes, so that the restore does not seem stalled while it writes nothing.
        let bytes: usize = batch.iter().map(|key| key.object.encoded_len()).sum();
        self.progress.update(|report| report.bytes += bytes as u64);
        let comparisons: Vec<_> = batch.iter().map(|key| self.compare(key)).collect();
        stream::iter(comparisons).buffered(REQUESTS_MAX).try_collect().await
    }

    async fn compare(&self, key: &ExtractedKey) -> Result<Comparison, Error> {
        let without_reading = |effect| Ok(Comparison { effect, timestamp: 0, version: None, is_in_doubt: false });
        let Some(item) = &key.item else { return without_reading(Effect::Expired) };
        let is_reached = key.position <= self.checkpoint.position;
        let now_ms = self.store.now_ms();
        if is_reached && self.is_retry {
            return without_reading(Effect::Keep);
        }
        let current = current_object(self.store, item).await?;
        let if_exists = if self.options.only_missing || is_reached { IfExists::Keep } else { IfExists::Replace };
        let effect = match &key.siblings {
            Some(values) => effect_of_siblings(values, &current, if_exists, now_ms),
            None => effect((item, Some(&key.object)), &current, if_exists, now_ms),
        };
        let version = dataset::version_of(&current, now_ms);
        let timestamp = current.max_timestamp().map_or(0, |timestamp| timestamp.0);
        // A later timestamp does not prove a write: a sweep of expired fields changes it, but not the version.
        let has_changed = |before: &(u64, _)| timestamp > before.0 && (version.is_none() || version != before.1);
        let is_in_doubt = (effect == Effect::Replace || (effect == Effect::Create && self.is_retry))
            && self.checkpoint.pending.get(&hash(&key.position)).is_some_and(has_changed);
        Ok(Comparison { effect: if is_in_doubt { Effect::Keep } else { effect }, timestamp, version, is_in_doubt })
    }

    async fn save(&mut self) -> Result<(), Error> {
        self.checkpoint.skipped = self.progress.report().skipped;
        self.checkpoint.saved_ms = self.store.now_ms();
        set_checkpoint(self.store, serde_json::to_vec(&self.checkpoint).map_err(cluster_error)?.into()).await
    }
}

/// Replaces the checkpoint. An empty text discards it.
pub(crate) async fn set_checkpoint(store: &dyn KeyValue, text: Bytes) -> Result<(), Error> {
    let write = || async { Ok(dataset::set_metadata(store, CHECKPOINT, text.clone()).await?) };
    with_retries(write).await?.map_err(Error::Cluster)
}

fn hash(bytes: &[u8]) -> String {
    hex(&digest(&SHA256, bytes).as_ref()[..size_of::<u64>()])
}
