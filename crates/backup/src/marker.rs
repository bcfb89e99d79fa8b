//! The restore marker: a record, stored in the cluster, of the latest restore or live migration into that cluster.
//!
//! To *synchronize* a non-empty cluster with a backup is to add, replace and delete keys until the cluster matches the backup.

use crate::archive::parse_time_ms;
use crate::lineage::{Lineage, Parent};
use crate::manifest::rfc3339;
use crate::retry::with_retries;
use crate::skipped::Skipped;
use crate::{Error, Manifest};
use annulus_redis::dataset;
use annulus_redis::store::KeyValue;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

/// Nodes suspend their sweeps for this long after the last checkpoint of a restore.
const SUSPENSION_MS_MAX: u64 = 24 * 3_600_000;
/// A checkpoint can be resumed for this long. The difference covers clock offsets and requests that are in flight.
const RESUMABLE_MS_MAX: u64 = SUSPENSION_MS_MAX - 3_600_000;

/// The restore marker, which records the source and progress of a restore or live migration.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct RestoreMarker {
    /// URL of the source, as it was specified.
    pub from: String,
    /// Name of the backup, or empty for an RDB file.
    pub(crate) name: String,
    /// Detects that the source has been replaced at the same URL: the finish time of a backup, or the size of an RDB file. Empty in
    /// markers of earlier releases.
    #[serde(default)]
    pub(crate) version: String,
    /// Number of files that have been restored, up to the first one with a skipped key. It is zero while a non-empty cluster is
    /// being synchronized with a backup.
    pub(crate) files: usize,
    /// Whether the restore or migration is complete.
    pub is_done: bool,
    /// When the restore or migration started (RFC 3339).
    #[serde(rename = "at")]
    pub started_at: String,
    /// ID of the run that wrote the marker, such as the UID of a Kubernetes Job. A retry with the same ID may resume the restore.
    #[serde(default)]
    pub run: String,
    /// UID of the cluster that wrote the marker. It differs from the current UID if the cluster was deleted, and a new cluster has
    /// *adopted* (reused) its volumes.
    #[serde(default)]
    pub(crate) cluster: String,
    /// Whether the cluster is being synchronized with a backup. If so, the cluster may still contain data from other backups.
    #[serde(default, rename = "equalizes")]
    pub(crate) is_synchronizing: bool,
    /// For a standby, the last backup that it was synchronized with.
    #[serde(default, skip_serializing_if = "Option::is_none", rename = "followed")]
    pub(crate) standby: Option<StandbyState>,
    /// Set if the source is a continuous archive. Nodes then suspend their sweeps until the restore is done.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) archive: Option<ReplayState>,
    /// Whether the restore of an archive has met a key with siblings.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) has_siblings: bool,
    /// When the marker was stored, in milliseconds since the Unix epoch. Absent in markers of earlier releases.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) saved_ms: Option<u64>,
    /// What the cluster's own archive and backups record about this restore. Absent in markers of earlier releases.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) lineage: Option<Lineage>,
    /// What was skipped, with the user's permission. Set once the whole source has been read.
    #[serde(default, skip_serializing_if = "Skipped::is_empty")]
    pub skipped: Skipped,
}

/// The checkpoint of the restore of an archive.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ReplayState {
    /// ID of the archive.
    pub(crate) data: Uuid,
    /// The base has been restored for the hash slots below this one.
    pub(crate) next_slot: u16,
    /// The last segment that has been applied completely.
    pub(crate) applied: u64,
    /// The segment that is being restored. The data is inconsistent until it has been applied.
    pub(crate) goal: u64,
    /// The time of that segment, which distinguishes it from others with its number. Zero in markers of earlier releases.
    #[serde(default)]
    pub(crate) goal_ms: u64,
    /// Whether that segment's cut has failed to be causally consistent.
    #[serde(default)]
    pub(crate) lacks_causality: bool,
    /// The archive's flush times that have been applied, by database.
    pub(crate) flushed_until: Vec<u64>,
}

/// The state of a standby: the last backup that it was synchronized with.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct StandbyState {
    /// UID of the cluster that took the backup.
    pub(crate) cluster: Uuid,
    /// ID of that cluster's data. Unlike the UID, it stays the same when a new cluster adopts the volumes. Nil if the backup does not
    /// record it.
    pub(crate) data: Uuid,
    /// Start time of the backup, or empty if the first synchronization is incomplete.
    #[serde(rename = "beganAt")]
    pub(crate) started_at: String,
    /// Number of keys in the backup.
    pub(crate) keys: u64,
    /// Whether `keys` is known. An archive of version 0.7.0 does not record it.
    #[serde(default)]
    pub(crate) is_counted: bool,
    /// Whether the primary's backups need a consistent cut, judging by this one.
    #[serde(default)]
    pub(crate) needs_cut: bool,
    /// Whether the standby still matches this backup. Becomes `false` when synchronization with the next backup starts.
    #[serde(rename = "isWhole")]
    pub(crate) is_in_sync: bool,
}

impl StandbyState {
    /// Returns the state of a standby that matches this backup.
    pub(crate) fn of(manifest: &Manifest) -> Self {
        let Manifest { cluster, data, started_at, keys, .. } = manifest;
        let needs_cut = manifest.cut.is_some() || manifest.lacks_cut;
        Self {
            cluster: *cluster,
            data: *data,
            started_at: started_at.clone(),
            keys: *keys,
            is_counted: true,
            needs_cut,
            is_in_sync: true,
        }
    }

    /// Returns the state of a new standby, which follows the cluster that took this backup but has not been synchronized yet.
    pub(crate) fn unsynchronized(manifest: &Manifest) -> Self {
        Self { cluster: manifest.cluster, data: manifest.data, ..Self::default() }
    }

    /// Returns whether a backup is from the cluster that the standby follows, or from a cluster that has adopted that cluster's
    /// volumes.
    pub(crate) fn is_same_cluster(&self, manifest: &Manifest) -> bool {
        manifest.cluster == self.cluster || !self.data.is_nil() && manifest.data == self.data
    }

    /// Returns the recovery point in milliseconds since the Unix epoch, or zero.
    pub(crate) fn time_ms(&self) -> u64 {
        parse_time_ms(&self.started_at).unwrap_or(0)
    }

    /// Returns the recovery point: the start time of the backup. Once any synchronization in progress is complete, the standby has
    /// every write that was acknowledged before that time.
    pub(crate) fn recovery_point(&self) -> Option<String> {
        (!self.started_at.is_empty()).then(|| self.started_at.clone())
    }
}

impl Lineage {
    /// Returns the lineage of the cluster with this restore marker, or `None` if an earlier release has not recorded it.
    #[must_use]
    pub fn of(marker: Option<&RestoreMarker>) -> Option<Self> {
        // An incomplete restore replaces nothing.
        let Some(marker) = marker.filter(|marker| marker.is_done) else { return Some(Self::default()) };
        match (&marker.lineage, &marker.archive) {
            (Some(lineage), _) => Some(lineage.clone()),
            (None, Some(state)) => {
                let parent = Some(Parent { history: state.data, point: marker.version.clone() });
                Some(Self { parent, replaces: vec![state.data], restored_ms: 0 })
            }
            (None, None) => marker.name.is_empty().then(Self::default),
        }
    }
}

impl RestoreMarker {
    /// Returns the state of a standby. One that follows an archive is in sync between two segments.
    pub(crate) fn standby_state(&self) -> Option<StandbyState> {
        let standby = self.standby.clone()?;
        let is_whole = self.archive.as_ref().map_or(standby.is_in_sync, |state| state.applied == state.goal);
        let is_counted = standby.is_counted || self.archive.is_none();
        Some(StandbyState { is_in_sync: is_whole && !self.is_synchronizing, is_counted, ..standby })
    }

    /// Returns the marker for the time in which the cluster's keys are being deleted. No release resumes from it.
    pub(crate) fn while_clearing(self) -> Self {
        let archive = self.archive.map(|state| ReplayState { goal: u64::MAX, ..state });
        Self { is_synchronizing: true, archive, ..self }
    }

    /// Returns whether the restore of an archive can no longer be resumed, so that nodes may sweep pages again.
    #[must_use]
    pub fn is_abandoned(&self, now_ms: u64) -> bool {
        self.idle_ms(now_ms) > SUSPENSION_MS_MAX
    }

    /// Returns whether the checkpoint in an archive is too old to be resumed: sweeps may have deleted pages that it relies on.
    pub(crate) fn has_expired(&self, now_ms: u64) -> bool {
        self.idle_ms(now_ms) > RESUMABLE_MS_MAX
    }

    /// Returns the age of an incomplete restore's checkpoint. It is zero for a standby with a recovery point, which never expires.
    fn idle_ms(&self, now_ms: u64) -> u64 {
        let is_promotable = self.standby.as_ref().and_then(StandbyState::recovery_point).is_some();
        let may_expire = self.archive.is_some() && !self.is_done && !is_promotable;
        self.saved_ms.filter(|_| may_expire).map_or(0, |saved_ms| now_ms.saturating_sub(saved_ms))
    }

    /// Creates the marker for a restore or migration that starts now. The fields that describe a backup are left empty.
    #[must_use]
    pub fn new(from: String, run: String, now_ms: u64) -> Self {
        Self { from, run, started_at: rfc3339(now_ms), ..Self::default() }
    }
}

/// Reads the cluster's restore marker. The marker of an incomplete restore is ignored if it came with the volumes of another cluster.
/// That restore must not be resumed, because clients may have written data after it was interrupted.
///
/// # Errors
/// Fails with [`Error::Cluster`] if the read keeps failing for minutes.
pub async fn read_marker(store: &dyn KeyValue) -> Result<Option<RestoreMarker>, Error> {
    let read = || async { Ok(dataset::metadata(store, dataset::RESTORE_MARKER).await?) };
    let text = with_retries(read).await?.map_err(Error::Cluster)?;
    let marker: Option<RestoreMarker> = text.and_then(|text| serde_json::from_slice(&text).ok());
    // `cluster` is empty in markers of earlier releases.
    let applies_here = |marker: &RestoreMarker| {
        marker.is_done || marker.cluster.is_empty() || marker.cluster == cluster_uid(store)
    };
    // A restore whose checkpoint has expired starts over, like one that was interrupted while it emptied the cluster.
    let expire = |marker: RestoreMarker| RestoreMarker {
        is_synchronizing: marker.is_synchronizing || marker.has_expired(store.now_ms()),
        ..marker
    };
    Ok(marker.filter(applies_here).map(expire))
}

/// Returns the cluster's UID, or an empty string if it has no ring.
pub(crate) fn cluster_uid(store: &dyn KeyValue) -> String {
    store.ring().map(|view| view.ring().cluster.to_string()).unwrap_or_default()
}

/// Stores the restore marker in the cluster.
///
/// # Errors
/// Fails with [`Error::Cluster`] if the write keeps failing for minutes.
pub async fn write_marker(store: &dyn KeyValue, marker: &RestoreMarker) -> Result<(), Error> {
    let marker = RestoreMarker { cluster: cluster_uid(store), saved_ms: Some(store.now_ms()), ..marker.clone() };
    let text = Bytes::from(serde_json::to_vec(&marker).unwrap_or_default());
    let put = || async { Ok(dataset::set_metadata(store, dataset::RESTORE_MARKER, text.clone()).await?) };
    with_retries(put).await?.map_err(Error::Cluster)
}

/// Reads the marker of a restore that this process has begun or taken over.
///
/// # Errors
/// Fails with [`Error::Invalid`] if that restore is done by now, so that clients may have written.
pub(crate) async fn read_incomplete(store: &dyn KeyValue) -> Result<RestoreMarker, Error> {
    match read_marker(store).await?.unwrap_or_default() {
        RestoreMarker { is_done: true, .. } => {
            Err(Error::Invalid(String::from("another process has completed the restore")))
        }
        stored => Ok(stored),
    }
}

/// Replaces the marker of an incomplete restore. Fails like [`read_incomplete`].
pub(crate) async fn replace_marker(store: &dyn KeyValue, marker: &RestoreMarker) -> Result<(), Error> {
    read_incomplete(store).await?;
    write_marker(store, marker).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_recognize_only_their_own_incomplete_restore_of_an_archive() {
        let suspends =
            |marker| dataset::is_restoring_archive(&serde_json::to_vec::<RestoreMarker>(&marker).unwrap(), "own");
        let marker = RestoreMarker {
            cluster: "own".into(),
            archive: Some(ReplayState::default()),
            ..RestoreMarker::default()
        };
        assert!(suspends(marker.clone()));
        assert!(!suspends(RestoreMarker { is_done: true, ..marker.clone() }));
        assert!(!suspends(RestoreMarker { archive: None, ..marker.clone() }));
        assert!(!suspends(RestoreMarker { cluster: "other".into(), ..marker }));
    }
}
