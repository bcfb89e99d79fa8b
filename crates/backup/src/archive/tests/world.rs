//! Model clusters that write real archives and manifests into one backup directory.

use crate::archive::bundle::BundleWriter;
use crate::archive::segment::Base;
use crate::archive::{Archive, Options, Replay, Segment, Target};
use crate::choice::Purpose;
use crate::manifest::rfc3339;
use crate::source::{Found, RdbFiles, Source, find};
use crate::{Error, Lineage, Location, Manifest, Progress, ReplayState, RestoreOptions};
use annulus_redis::database::Database;
use annulus_redis::dataset::Entry;
use async_trait::async_trait;
use bytes::Bytes;
use dynamo::hlc::Hlc;
use dynamo::object::{Actor, Object, Payload, Value};
use dynamo::token::{SLOTS, slot};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use uuid::Uuid;

/// Time between two events.
const STEP_MS: u64 = 10_000;

/// The keys of a cluster, each with the time of its last write.
pub(super) type Keys = BTreeMap<Bytes, u64>;

pub(super) struct World {
    pub(super) directory: Location,
    pub(super) now_ms: u64,
    pub(super) clusters: Vec<Cluster>,
    /// Every recovery point and backup so far.
    pub(super) points: Vec<Stored>,
}

#[derive(Default)]
pub(super) struct Cluster {
    pub(super) keys: Keys,
    pub(super) options: Options,
    /// Whether its next segment is a gap.
    pub(super) has_missed_changes: bool,
    pub(super) newest: Segment,
    changed: BTreeSet<Bytes>,
}

/// A recovery point or a backup, with the keys that it must restore.
#[derive(Clone, Debug)]
pub(super) struct Stored {
    pub(super) cluster: usize,
    pub(super) time_ms: u64,
    pub(super) keys: Keys,
    pub(super) backup: Option<Manifest>,
}

/// The result of a restore.
pub(super) struct Restored {
    pub(super) cluster: usize,
    pub(super) time_ms: u64,
    pub(super) keys: Keys,
    pub(super) lineage: Lineage,
    pub(super) warning: Option<String>,
}

#[derive(Default)]
struct Memory(Mutex<Keys>);

/// Returns the ID of a cluster and of its history.
pub(super) fn id(cluster: usize) -> Uuid {
    Uuid::from_u128(cluster as u128 + 1)
}

impl World {
    pub(super) fn new() -> Self {
        Self { directory: Location::in_memory(), now_ms: 0, clusters: Vec::new(), points: Vec::new() }
    }

    /// Adds a cluster, and returns its index. Without a lineage, it runs version 0.7.0.
    pub(super) fn create(&mut self, keys: Keys, lineage: Option<Lineage>) -> usize {
        self.now_ms += STEP_MS;
        let lineage = lineage
            .map(|lineage| Lineage { restored_ms: lineage.parent.as_ref().map_or(0, |_| self.now_ms), ..lineage });
        let options = Options { lineage, base_age_max: Duration::from_millis(4 * STEP_MS), ..Options::default() };
        self.clusters.push(Cluster { keys, options, has_missed_changes: true, ..Cluster::default() });
        self.clusters.len() - 1
    }

    pub(super) fn archive(&self, cluster: usize) -> Archive {
        Archive::new(&self.directory, id(cluster))
    }

    /// Sets a key, or deletes it.
    pub(super) fn write(&mut self, cluster: usize, key: u8, is_deletion: bool) {
        self.now_ms += 1;
        let (cluster, key) = (&mut self.clusters[cluster], Bytes::from(format!("key:{key}")));
        match is_deletion {
            true => cluster.keys.remove(&key),
            false => cluster.keys.insert(key.clone(), self.now_ms),
        };
        cluster.changed.insert(key);
    }

    /// Completes the base that the last segment has started, if any, and runs a round.
    pub(super) async fn round(&mut self, index: usize) {
        self.now_ms += STEP_MS;
        let (archive, now_ms, cluster) = (self.archive(index), self.now_ms, &mut self.clusters[index]);
        let copied = cluster.newest.next_base;
        for (base, slots) in
            copied.iter().flat_map(|&base| Base::parts(base).into_iter().map(move |slots| (base, slots)))
        {
            let mut writer = BundleWriter::new(archive.part_file(base, *slots.start()), None);
            for (key, &time_ms) in cluster.keys.iter().filter(|(key, _)| slots.contains(&slot(key))) {
                writer.add(key, &object(time_ms)).await.unwrap();
            }
            writer.commit(|_| ()).await.unwrap();
        }
        let successor = cluster.newest.successor(now_ms, &cluster.options);
        let mut segment = Segment { cluster: id(index), cut_ms: now_ms, ..successor };
        let mut writer = BundleWriter::new(archive.segment_file(segment.number), None);
        let changed = std::mem::take(&mut cluster.changed);
        if std::mem::take(&mut cluster.has_missed_changes) {
            (segment.gap, segment.gap_ms) = (segment.number, now_ms);
        } else {
            for key in changed {
                writer.add(&key, &cluster.keys.get(&key).copied().map(object).unwrap_or_default()).await.unwrap();
            }
        }
        segment.update_bases(copied, SLOTS / 2, &cluster.options);
        if cluster.options.lineage.is_some() {
            segment.keys = Some(cluster.keys.len() as u64);
        } else {
            segment.window.iter_mut().for_each(|window| window.first = 0);
            segment.previous_ms = 0;
        }
        cluster.newest = writer.commit(|_| segment).await.unwrap().0;
        if cluster.newest.is_recovery_point() {
            self.points.push(Stored { cluster: index, time_ms: now_ms, keys: cluster.keys.clone(), backup: None });
        }
    }

    /// Takes a backup, whose name is its time in seconds. Only its manifest is stored.
    pub(super) async fn back_up(&mut self, index: usize) {
        self.now_ms += STEP_MS;
        let (Cluster { keys, options, .. }, name) = (&self.clusters[index], (self.now_ms / 1000).to_string());
        let manifest = Manifest {
            data: id(index),
            lineage: options.lineage.clone(),
            keys: keys.len() as u64,
            after_loss: options.lost_ms.is_some(),
            ..Manifest::new(&name, id(index), self.now_ms)
        };
        manifest.write(&self.directory.child(&name)).await.unwrap();
        self.points.push(Stored {
            cluster: index,
            time_ms: self.now_ms,
            keys: keys.clone(),
            backup: Some(manifest),
        });
    }

    /// Deletes every other key, as the loss of volumes does. The operator tells the archiver.
    pub(super) fn lose_volumes(&mut self, index: usize) {
        let (cluster, mut is_kept) = (&mut self.clusters[index], true);
        cluster.keys.retain(|_, _| {
            is_kept = !is_kept;
            is_kept
        });
        cluster.options.lost_ms.get_or_insert(self.now_ms + 1);
        cluster.has_missed_changes = true;
    }

    /// Restarts the archiver, which then checks its files.
    pub(super) async fn restart_archiver(&mut self, index: usize) {
        let archive = self.archive(index);
        let inventory = archive.inventory(&archive.scrub().await.unwrap()).await.unwrap();
        let cluster = &mut self.clusters[index];
        cluster.has_missed_changes |=
            inventory.newest.as_ref().is_none_or(|newest| newest.number < inventory.last_number);
        cluster.newest = Segment::resumed(&inventory);
        cluster.newest.forget_unusable(&inventory);
    }

    pub(super) async fn record_promotion(&self, replaced: usize, by: usize) {
        let record = serde_json::json!({"by": id(by), "at": rfc3339(self.now_ms)}).to_string();
        self.directory.child(&format!("taken-over-{}.json", id(replaced))).write(record.into()).await.unwrap();
    }

    /// Restores from a path below the directory. The inner error is the warning of a standby that keeps its data.
    pub(super) async fn restore(
        &self,
        path: &str,
        purpose: Purpose<'_>,
        options: &RestoreOptions,
    ) -> Result<Result<Restored, Option<String>>, Error> {
        let location = path.split_terminator('/').fold(self.directory.clone(), |parent, name| parent.child(name));
        let Found { source, lineage, warning, .. } =
            find(&location, purpose, options, self.now_ms + STEP_MS).await?;
        let (cluster, time_ms, keys) = match source {
            None => return Ok(Err(warning)),
            Some(Source::Archive(archive, point)) => {
                let (memory, mut state) = (Arc::<Memory>::default(), Replay::initial_state(&archive, &point));
                let replay = Replay {
                    archive,
                    target: memory.clone(),
                    identity: None,
                    workers: 2,
                    progress: Progress::default(),
                };
                let verified = replay.archive.verify_point(&point).await;
                let replayed = replay.advance(&mut state, &point).await;
                assert_eq!(verified.is_ok(), replayed.is_ok(), "{verified:?} {replayed:?}");
                replayed?;
                (point.cluster.as_u128() as usize - 1, point.time_ms, memory.0.lock().clone())
            }
            Some(Source::Files(RdbFiles::Backup(_, manifest))) => {
                let stored = self.points.iter().find(|point| point.backup.as_ref() == Some(&manifest)).unwrap();
                (stored.cluster, stored.time_ms, stored.keys.clone())
            }
            Some(Source::Files(RdbFiles::Dump(..))) => unreachable!(),
        };
        Ok(Ok(Restored { cluster, time_ms, keys, lineage, warning }))
    }
}

fn object(time_ms: u64) -> Bytes {
    let payload = Payload::Bytes(Bytes::new());
    let value = Value { timestamp: Hlc::from_wall(time_ms), expires_at_ms: None, payload, is_overwrite: false };
    Object::default().overwrite(Actor { incarnation: 1, birth: 1 }, value).encode()
}

#[async_trait]
impl Target for Memory {
    async fn write(&self, _: usize, entries: Vec<Entry>) -> Result<(), Error> {
        for (key, object) in entries {
            match object.max_timestamp() {
                Some(timestamp) => self.0.lock().insert(key, timestamp.millis()),
                None => self.0.lock().remove(&key),
            };
        }
        Ok(())
    }

    async fn flush(&self, _: Database) -> Result<(), Error> {
        unreachable!()
    }

    async fn save(&self, _: &ReplayState) -> Result<(), Error> {
        Ok(())
    }
}
