//! The hidden keys in which restores record their state. The restore of an archive uses two kinds of these keys,
//! the marker and the flags, to suspend the nodes' sweeps.
//!
//! The *marker* says whether a restore is in progress. A restore also permanently *flags* each hash slot before it
//! writes a collection there. While the marker's replicas are down, nodes can therefore still sweep the slots
//! without a flag.

use crate::collections::key_in_slot;
use crate::scripting::scripts::scripts_database;
use crate::store::{KeyValue, RequestError};
use bytes::Bytes;
use serde::Deserialize;
use serde::de::IgnoredAny;
use std::time::Duration;

/// Name of the [metadata] entry that records the latest restore.
pub const RESTORE_MARKER: &str = "restored";
/// Nodes sweep no pages while an archive is being restored. They notice the start of the restore within this time.
pub const SWEEP_CHECK_INTERVAL: Duration = Duration::from_secs(1);
const SLOT_FLAG: &[u8] = b"restored";

/// The part of `annulus_backup::RestoreMarker` that nodes read. A test there checks that the two agree.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Marker {
    cluster: String,
    is_done: bool,
    archive: Option<IgnoredAny>,
}

/// Whether a marker says that an archive is being restored. A marker that came with another cluster's volumes does not count.
#[must_use]
pub fn is_restoring_archive(marker: &[u8], cluster_uid: &str) -> bool {
    serde_json::from_slice(marker)
        .is_ok_and(|Marker { cluster, is_done, archive }| cluster == cluster_uid && archive.is_some() && !is_done)
}

/// Records, in a hash slot, that it receives collections from an archive.
///
/// # Errors
/// Returns the store's [`RequestError`].
pub async fn flag_slot(store: &dyn KeyValue, slot: u16) -> Result<(), RequestError> {
    scripts_database(store).overwrite(key_in_slot(slot, SLOT_FLAG), Bytes::new(), None).await.map(drop)
}

/// Returns whether a hash slot has ever been [flagged](flag_slot).
///
/// # Errors
/// Returns the store's [`RequestError`].
pub async fn is_slot_flagged(store: &dyn KeyValue, slot: u16) -> Result<bool, RequestError> {
    Ok(scripts_database(store).read(&key_in_slot(slot, SLOT_FLAG)).await?.visible().is_some())
}

/// Reads a metadata entry stored by `set_metadata`.
///
/// # Errors
/// Returns the store's [`RequestError`].
pub async fn metadata(store: &dyn KeyValue, name: &str) -> Result<Option<Bytes>, RequestError> {
    let found = scripts_database(store).read(&Bytes::from(name.to_owned())).await?;
    Ok(found.visible().map(|visible| visible.string()))
}

/// Stores a metadata entry. It is kept in the internal database for scripts, which clients cannot see.
///
/// # Errors
/// Returns the store's [`RequestError`].
pub async fn set_metadata(store: &dyn KeyValue, name: &str, text: Bytes) -> Result<(), RequestError> {
    scripts_database(store).overwrite(Bytes::from(name.to_owned()), text, /* expires_at_ms */ None).await.map(drop)
}
