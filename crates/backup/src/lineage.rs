//! The origin of a [history](crate::history). A restore stores it in the cluster's marker, from where segments and manifests copy it.

use serde::{Deserialize, Serialize};
use uuid::Uuid;

/// Where a cluster's data came from. The default describes a cluster that started empty, or with data from Redis.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Lineage {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) parent: Option<Parent>,
    /// The parent, the other histories that the restore has passed over, and those that they replace.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) replaces: Vec<Uuid>,
    /// When the restore was complete, or zero if that is unknown.
    pub(crate) restored_ms: u64,
}

/// What a restore was asked to read.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Parent {
    pub(crate) history: Uuid,
    /// The name of a backup, a time in milliseconds since the Unix epoch, or empty for the archive's newest recovery point.
    pub(crate) point: String,
}
