//! Records the promotion of a standby in the backup directory of the primary that it replaces.

use crate::archive::parse_time_ms;
use crate::manifest::rfc3339;
use crate::marker::{StandbyState, cluster_uid};
use crate::progress::Progress;
use crate::{Error, Location, Manifest};
use annulus_redis::store::KeyValue;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

/// The record that a promoted standby writes next to the primary's backups. The primary finds it when it takes its next backup.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Promotion {
    /// UID of the promoted cluster.
    by: String,
    /// Time of the promotion.
    at: String,
}

impl Promotion {
    /// Returns the record's path in the backup directory `parent`. `id` is the ID of the primary's data, which stays the same if
    /// a new cluster is created on the primary's volumes. If the backups record no data ID, `id` is the primary's cluster UID.
    fn path(parent: &Location, id: Uuid) -> Location {
        parent.child(&format!("taken-over-{id}.json"))
    }

    /// Writes the record. A failure is reported but does not block the promotion, because the backup directory may have been lost
    /// together with the primary's region.
    pub(crate) async fn record(
        directory: &Location,
        standby: &StandbyState,
        store: &dyn KeyValue,
        progress: &Progress,
    ) {
        let promotion = Self { by: cluster_uid(store), at: rfc3339(store.now_ms()) };
        let text = serde_json::to_vec_pretty(&promotion).unwrap_or_default();
        let written = async {
            let is_backup = Manifest::read(directory).await?.is_some();
            let parent = directory.parent().filter(|_| is_backup).unwrap_or_else(|| directory.clone());
            let id = if standby.data.is_nil() { standby.cluster } else { standby.data };
            Self::path(&parent, id).write(text.into()).await
        };
        if let Err(error) = written.await {
            let primary = standby.cluster;
            let why = format!(
                "cluster {primary} will not detect that this standby was promoted, so block client access to it: {error}"
            );
            tracing::warn!(why);
            progress.update(|report| report.message = why);
        }
    }

    /// Reads the first record under one of `ids`, a cluster's data ID and its UID. A corrupt record has the default value.
    pub(crate) async fn read(parent: &Location, ids: [Uuid; 2]) -> Result<Option<(Location, Self)>, Error> {
        for location in ids.map(|id| Self::path(parent, id)) {
            if let Some(text) = location.read().await? {
                return Ok(Some((location, serde_json::from_slice(&text).unwrap_or_default())));
            }
        }
        Ok(None)
    }

    /// Like `read`, but returns a description.
    pub(crate) async fn find(parent: &Location, ids: [Uuid; 2]) -> Result<Option<String>, Error> {
        let found = Self::read(parent, ids).await?;
        Ok(found.map(|(location, promotion)| format!("{} records a failover to {promotion}", location.path())))
    }

    pub(crate) fn by(&self) -> Option<Uuid> {
        self.by.parse().ok()
    }

    pub(crate) fn at_ms(&self) -> u64 {
        parse_time_ms(&self.at).unwrap_or(0)
    }
}

impl std::fmt::Display for Promotion {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.by.as_str() {
            "" => formatter.write_str("another cluster"),
            by => write!(formatter, "cluster {by} at {}", self.at),
        }
    }
}
