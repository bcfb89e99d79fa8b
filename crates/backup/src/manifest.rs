//! The manifest, which describes a backup. It is written last, so a backup without one is incomplete.

use crate::encryption::Identity;
use crate::file::{Received, read_whole};
use crate::folder::{MANIFEST, UNFINISHED};
use crate::reader::SPAN_SLOTS_MAX;
use crate::{Cut, Error, Folder};
use futures::StreamExt;
use serde::{Deserialize, Serialize};
use std::io::Read;
use std::time::{Duration, UNIX_EPOCH};
use uuid::Uuid;

/// The `format` field of a manifest. The number changes when older versions cannot read the files.
const FORMAT: &str = "annulus backup 1";
/// Prefix of every version's `format`. A `manifest.json` without it belongs to other software.
const FORMAT_OF_ALL: &str = "annulus backup";
/// Tolerated clock skew. A backup that started further in the future than this was timestamped by an incorrect clock.
const CLOCKS_APART_MAX_MS: u64 = 3_600_000;
/// Number of manifests that are read concurrently.
const READ_AT_ONCE: usize = 8;

/// The metadata and file list of a backup.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Manifest {
    /// Format version of the backup.
    pub format: String,
    /// Name of the backup and of its directory.
    pub name: String,
    /// UID of the cluster.
    pub cluster: Uuid,
    /// ID of the cluster's data. It stays the same if a cluster with another UID adopts the volumes. Earlier versions did not
    /// record it.
    #[serde(default)]
    pub data: Uuid,
    /// ID of the run that took the backup, such as a Job's UID. A retry of that run treats the backup as done.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub run: Option<String>,
    /// Number of times that the backup was resumed. Each attempt uses new file names, because an upload from an earlier one may
    /// still complete.
    #[serde(default, skip_serializing_if = "is_first")]
    pub attempt: u32,
    /// The number under which the cluster retained data that clients moved between hash slots during the backup. `None` if it did
    /// not, as with earlier versions.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub number: Option<u64>,
    /// The consistent cut that the backup is read from. `None` if its hash slots are from different points in time, as below data
    /// level 5.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cut: Option<Cut>,
    /// Start time (RFC 3339). The backup contains every write that was acknowledged before it.
    pub began_at: String,
    /// Completion time, or empty if the backup is incomplete.
    #[serde(default)]
    pub finished_at: String,
    /// The public key that the backup is encrypted for, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub encrypted_for: Option<String>,
    /// Whether the backup was taken during an unconfirmed data loss, so that it lacks data that earlier backups have.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub after_loss: bool,
    /// When that loss was detected, by the operator's clock. Older backups of this cluster that completed after this time were
    /// also taken after the loss, although earlier versions did not mark them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lost_at: Option<String>,
    /// Whether it is the last backup from before a loss. A later backup sets this, so that retention still recognizes it after the backups
    /// that were taken during the loss are deleted.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub before_loss: bool,
    /// Number of keys, excluding those that exist only to hold [moved data](annulus_redis::rdb::Taken), whose number is no
    /// indication of data loss.
    pub keys: u64,
    /// Total size of the files, in bytes.
    pub bytes: u64,
    /// First hash slot that has not been written yet, or 16384 if the backup is complete.
    pub next_slot: u16,
    /// The files, in hash slot order.
    pub files: Vec<DataFile>,
    /// Maximum number of hash slots by which keys in the files can be out of order. Earlier versions did not record it.
    #[serde(default = "span_slots_max")]
    pub span_slots: u16,
}

fn span_slots_max() -> u16 {
    SPAN_SLOTS_MAX
}

/// A file of a backup: an RDB file, compressed with gzip, and encrypted with age if the backup is encrypted.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct DataFile {
    /// File name within the backup's directory.
    pub name: String,
    /// Number of keys, counted in the same way as in the manifest.
    pub keys: u64,
    /// Size in bytes.
    pub bytes: u64,
    /// SHA-256 of the stored file, in hexadecimal.
    pub sha256: String,
}

fn is_first(attempt: &u32) -> bool {
    *attempt == 0
}

impl Manifest {
    /// Creates the manifest of a backup that starts now.
    #[must_use]
    pub fn begin(name: &str, cluster: Uuid, now_ms: u64) -> Self {
        let (format, name) = (String::from(FORMAT), name.to_owned());
        Self { format, name, cluster, began_at: rfc3339(now_ms), ..Self::default() }
    }

    /// Reads the manifest of the complete backup in `folder`, if there is one.
    ///
    /// # Errors
    /// Fails with [`Error`], which is [`Error::Invalid`] if a later version wrote the manifest.
    pub async fn read(folder: &Folder) -> Result<Option<Self>, Error> {
        Self::read_as(folder, MANIFEST).await
    }

    /// Reads the manifest of a running or interrupted backup in `folder`.
    pub(crate) async fn read_unfinished(folder: &Folder) -> Result<Option<Self>, Error> {
        Self::read_as(folder, UNFINISHED).await
    }

    async fn read_as(folder: &Folder, name: &str) -> Result<Option<Self>, Error> {
        let file = folder.child(name);
        let Some(text) = file.read().await? else { return Ok(None) };
        let damaged =
            |error: serde_json::Error| Error::Damaged { file: file.path().to_owned(), why: error.to_string() };
        let value: serde_json::Value = serde_json::from_slice(&text).map_err(damaged)?;
        let format = value["format"].as_str().unwrap_or_default();
        if !format.starts_with(FORMAT_OF_ALL) {
            return Ok(None);
        }
        if format != FORMAT {
            let why = format!("{} has format {format:?}; this version supports {FORMAT:?}", file.path());
            return Err(Error::Invalid(why));
        }
        serde_json::from_value(value).map(Some).map_err(damaged)
    }

    /// Records the progress of an incomplete backup.
    pub(crate) async fn write_unfinished(&self, folder: &Folder) -> Result<(), Error> {
        folder.child(UNFINISHED).write(self.text()).await
    }

    /// Writes the final manifest, which completes the backup.
    pub(crate) async fn write(&self, folder: &Folder) -> Result<(), Error> {
        folder.child(MANIFEST).write(self.text()).await
    }

    fn text(&self) -> bytes::Bytes {
        serde_json::to_vec_pretty(self).unwrap_or_default().into()
    }

    /// Deletes the backup in `folder`. The manifest is deleted first, so that a partly deleted backup never appears complete.
    pub(crate) async fn remove(folder: &Folder) -> Result<(), Error> {
        folder.child(MANIFEST).remove().await?;
        folder.remove_backup().await
    }

    /// Returns whether the backup is timestamped in the future, so that its real age is unknown.
    #[must_use]
    pub fn is_of_future(&self, now_ms: u64) -> bool {
        self.began_at > rfc3339(now_ms + CLOCKS_APART_MAX_MS)
    }

    /// Returns whether `file` is the manifest or one of the files that it lists.
    pub(crate) fn names(&self, file: &str) -> bool {
        file == MANIFEST || self.files.iter().any(|own| own.name == file)
    }
}

/// Lists the complete backups in `folder`, newest first.
///
/// # Errors
/// [`Error`].
pub async fn backups(folder: &Folder) -> Result<Vec<Manifest>, Error> {
    let Listing { backups, unreadable } = Listing::read(folder).await?;
    unreadable.into_iter().next().map_or(Ok(backups), |(_, error)| Err(error))
}

/// Lists the incomplete backups in `folder`.
pub(crate) async fn unfinished(folder: &Folder) -> Result<Vec<Manifest>, Error> {
    let read = |place: Folder| async move {
        match Manifest::read(&place).await? {
            None => Manifest::read_unfinished(&place).await,
            // In a store that forbids deletion, a complete backup still has its `unfinished.json`.
            Some(_) => Ok(None),
        }
    };
    Ok(Listing::read_with(folder, read).await?.backups)
}

/// The backups in a directory. Tolerates unreadable manifests, so that one cannot stop unattended jobs.
#[derive(Default)]
pub(crate) struct Listing {
    /// Newest first, each with the current name of its subdirectory.
    pub(crate) backups: Vec<Manifest>,
    /// The names of backups whose manifests are corrupt, inaccessible or in a newer format, with the reasons.
    pub(crate) unreadable: Vec<(String, Error)>,
}

impl Listing {
    /// Lists the finished backups. Fails if there are unreadable manifests and no others.
    pub(crate) async fn read(folder: &Folder) -> Result<Self, Error> {
        let mut listing = Self::read_with(folder, |place| async move { Manifest::read(&place).await }).await?;
        match listing.unreadable.pop_if(|_| listing.backups.is_empty()) {
            Some((_, error)) => Err(error),
            None => Ok(listing),
        }
    }

    async fn read_with<F>(folder: &Folder, read: impl Fn(Folder) -> F) -> Result<Self, Error>
    where
        F: Future<Output = Result<Option<Manifest>, Error>>,
    {
        let all = futures::stream::iter(folder.folders().await?).map(|name| {
            let read = read(folder.child(&name));
            async move { (name, read.await) }
        });
        let mut listing = Self::default();
        for (name, read) in all.buffer_unordered(READ_AT_ONCE).collect::<Vec<_>>().await {
            match read {
                Ok(found) => listing.backups.extend(found.map(|found| Manifest { name, ..found })),
                Err(error) if error.is_final() => listing.unreadable.push((name, error)),
                Err(error) => return Err(error),
            }
        }
        listing.backups.sort_by(|one, other| (&other.began_at, &other.name).cmp(&(&one.began_at, &one.name)));
        Ok(listing)
    }

    /// Describes an unreadable backup that may be newer than all readable ones, judging by when its files were written.
    pub(crate) async fn newer_unreadable(&self, folder: &Folder) -> Result<Option<String>, Error> {
        let newest = self.backups.first().map(|newest| newest.began_at.as_str()).unwrap_or_default();
        for (name, error) in &self.unreadable {
            if rfc3339(folder.child(name).written_ms().await?).as_str() >= newest {
                return Ok(Some(format!("backup {name} is skipped, and may be the newest: {error}")));
            }
        }
        Ok(None)
    }
}

/// Reads and verifies all files of a backup, and decrypts them if `identity` is given. Returns an error for each corrupt file.
///
/// # Errors
/// Fails with [`Error`] if a file cannot be downloaded.
pub async fn verify(
    folder: &Folder,
    manifest: &Manifest,
    identity: Option<&Identity>,
) -> Result<Vec<Error>, Error> {
    let is_opaque = manifest.encrypted_for.is_some() && identity.is_none();
    let mut damaged = Vec::new();
    for file in &manifest.files {
        let place = folder.child(&file.name);
        let mut received = Received::of(place.parts(file.bytes));
        let failure = received.failure();
        let (known, identity) = (file.clone(), identity.cloned());
        let read = tokio::task::spawn_blocking(move || {
            let skip = |from: &mut dyn Read| {
                std::io::copy(from, &mut std::io::sink()).map(drop).map_err(|error| error.to_string())
            };
            if is_opaque {
                skip(&mut received)?;
                return received.check(&known);
            }
            read_whole(received, identity.as_ref(), &known, skip)
        });
        if let Err(why) = read.await.map_err(|error| Error::Cluster(error.to_string()))? {
            match failure.or_damaged(&place, why) {
                error @ Error::Damaged { .. } => damaged.push(error),
                error => return Err(error),
            }
        }
    }
    Ok(damaged)
}

/// Returns the default name of a backup that starts at this time.
#[must_use]
pub fn name_at(now_ms: u64) -> String {
    rfc3339(now_ms).replace(['-', ':'], "")
}

pub(crate) fn rfc3339(now_ms: u64) -> String {
    humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_millis(now_ms)).to_string()
}
