//! The restore marker: a record in the cluster that describes the restore or live migration that is loading its data, or has
//! loaded it.

use crate::loader::with_retries;
use crate::manifest::rfc3339;
use crate::{Error, Manifest};
use annulus_redis::dataset;
use annulus_redis::store::KeyValue;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

/// Name under which the restore marker is stored.
const MARKER_NAME: &str = "restored";

/// The restore marker, which records the source and progress of a restore or live migration.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct RestoreMarker {
    /// URL of the source, as it was specified.
    pub from: String,
    /// Name of the backup, or empty for an RDB file.
    pub(crate) name: String,
    /// Distinguishes the source from a later one at the same location. Earlier versions did not record it.
    #[serde(default)]
    pub(crate) version: String,
    /// Number of files that have been restored. It is zero while a non-empty cluster is being synchronized with a backup.
    pub(crate) files: usize,
    /// Whether the restore or migration is complete.
    pub is_done: bool,
    /// Start time.
    #[serde(rename = "at")]
    pub started_at: String,
    /// ID of the run whose attempts may resume it.
    #[serde(default)]
    pub run: String,
    /// UID of the cluster. Another cluster may have adopted its volumes, including data that clients have written.
    #[serde(default)]
    pub(crate) cluster: String,
    /// Whether the cluster is being synchronized with a backup. Until that completes, it contains parts of other backups.
    #[serde(default, rename = "equalizes")]
    pub(crate) is_synchronizing: bool,
    /// For a standby, the last backup that it was synchronized with.
    #[serde(default, skip_serializing_if = "Option::is_none", rename = "followed")]
    pub(crate) standby: Option<StandbyState>,
}

/// The state of a standby: the last backup that it was synchronized with.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct StandbyState {
    /// UID of the cluster that took the backup.
    pub(crate) cluster: Uuid,
    /// See [`Manifest::data`].
    pub(crate) data: Uuid,
    /// Start time of the backup, or empty if the first synchronization is incomplete.
    #[serde(rename = "beganAt")]
    pub(crate) started_at: String,
    /// Number of keys in the backup.
    pub(crate) keys: u64,
    /// Whether the standby still matches this backup. It does not once synchronization with the next one has started.
    #[serde(rename = "isWhole")]
    pub(crate) is_in_sync: bool,
}

impl StandbyState {
    pub(crate) fn of(manifest: &Manifest) -> Self {
        let Manifest { cluster, data, started_at, keys, .. } = manifest;
        Self { cluster: *cluster, data: *data, started_at: started_at.clone(), keys: *keys, is_in_sync: true }
    }

    /// Returns the state of a standby of this backup's cluster before its first synchronization is complete.
    pub(crate) fn unsynchronized(manifest: &Manifest) -> Self {
        Self { cluster: manifest.cluster, data: manifest.data, ..Self::default() }
    }

    /// Returns whether a backup is from the same cluster, or from one that has adopted its volumes.
    pub(crate) fn is_same_cluster(&self, manifest: &Manifest) -> bool {
        manifest.cluster == self.cluster || !self.data.is_nil() && manifest.data == self.data
    }

    /// Returns the recovery point: once the current synchronization is complete, the standby has every write that was
    /// acknowledged before it.
    pub(crate) fn recovery_point(&self) -> Option<String> {
        (!self.started_at.is_empty()).then(|| self.started_at.clone())
    }
}

impl RestoreMarker {
    /// Creates the marker for a load that starts now. The fields that describe a backup are left empty.
    #[must_use]
    pub fn new(from: String, run: String, now_ms: u64) -> Self {
        Self { from, run, started_at: rfc3339(now_ms), ..Self::default() }
    }
}

/// Reads the cluster's restore marker. An incomplete marker of another cluster is ignored.
///
/// # Errors
/// Fails with [`Error::Cluster`] if the read keeps failing for minutes.
pub async fn read_marker(store: &dyn KeyValue) -> Result<Option<RestoreMarker>, Error> {
    let read = || async { Ok(dataset::metadata(store, MARKER_NAME).await?) };
    let text = with_retries(read).await?.map_err(Error::Cluster)?;
    let marker: Option<RestoreMarker> = text.and_then(|text| serde_json::from_slice(&text).ok());
    // Earlier versions did not record the cluster.
    let is_own = |marker: &RestoreMarker| {
        marker.is_done || marker.cluster.is_empty() || marker.cluster == cluster_uid(store)
    };
    Ok(marker.filter(is_own))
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
    let marker = RestoreMarker { cluster: cluster_uid(store), ..marker.clone() };
    let text = Bytes::from(serde_json::to_vec(&marker).unwrap_or_default());
    let put = || async { Ok(dataset::set_metadata(store, MARKER_NAME, text.clone()).await?) };
    with_retries(put).await?.map_err(Error::Cluster)
}
