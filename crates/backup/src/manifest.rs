//! The manifest, which describes a backup. It is written last, so a backup without one is incomplete. Until then, the
//! backup records its progress in an *unfinished* manifest under another file name.

use crate::archive::parse_time_ms;
use crate::encryption::Identity;
use crate::file::{DataFile, Download, download_whole, read_verified};
use crate::lineage::Lineage;
use crate::location::{MANIFEST, UNFINISHED};
use crate::reader::SPAN_SLOTS_MAX;
use crate::{Cut, Error, Location};
use futures::StreamExt;
use serde::{Deserialize, Serialize};
use std::io::Read;
use std::time::{Duration, UNIX_EPOCH};
use uuid::Uuid;

/// The `format` field of a manifest. The number changes when older versions cannot read the files.
const FORMAT: &str = "annulus backup 1";
/// Prefix of every version's `format`. A `manifest.json` without this prefix belongs to other software.
const FORMAT_PREFIX: &str = "annulus backup";
/// Tolerated clock skew. A backup that started further in the future than this was timestamped by an incorrect clock.
const CLOCK_SKEW_MS_MAX: u64 = 3_600_000;
/// Number of manifests that are read concurrently.
const CONCURRENT_READS_MAX: usize = 8;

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
    /// ID of the cluster's data. Unlike `cluster`, it stays the same if a new cluster adopts the volumes. Nil in manifests of
    /// earlier versions.
    #[serde(default)]
    pub data: Uuid,
    /// Where the cluster's data came from. Versions before 0.8.0 do not record it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lineage: Option<Lineage>,
    /// ID of the run that took the backup, such as a Job's UID. A retry of that run treats the backup as done.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub run: Option<String>,
    /// Number of times that the backup was resumed. Each attempt uses new file names, because an upload from an earlier one may
    /// still complete.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub attempt: u32,
    /// The snapshots that the backup is read from: one for each node, which together contain each transaction entirely or not at
    /// all. `None` if the hash slots are read at different times instead, as they were below data level 5.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cut: Option<Cut>,
    /// Whether the backup has no `cut` although its cluster's data level needs one. It may then contain part of a transaction.
    /// Version 0.6.0 does not record this.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lacks_cut: bool,
    /// Whether a standby had replaced the cluster, and the nodes rejected client writes, before the backup started.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub fenced: bool,
    /// Start time (RFC 3339). The backup contains every write that was acknowledged before this time.
    #[serde(rename = "beganAt")]
    pub started_at: String,
    /// Completion time, or empty if the backup is incomplete.
    #[serde(default)]
    pub finished_at: String,
    /// The public key that the backup is encrypted for, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub encrypted_for: Option<String>,
    /// Whether the backup was taken while the cluster reported data loss. Such a backup lacks data that earlier backups have. The
    /// report ends when an administrator restores the data or accepts the loss, and runs `kubectl annulus confirm-loss`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub after_loss: bool,
    /// If `after_loss` is set: when the loss was detected, by the operator's clock. This time classifies the cluster's other backups,
    /// whose writers may not have supported `after_loss`: any backup that finished later is treated as if it had the flag.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lost_at: Option<String>,
    /// Whether this is the last backup from before a data loss. A later backup job sets the flag, so that retention still recognizes
    /// this backup after all `after_loss` backups are deleted.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub before_loss: bool,
    /// Number of keys. Retention compares this number between backups to detect data loss.
    pub keys: u64,
    /// Total size of the files, in bytes.
    pub bytes: u64,
    /// First hash slot that has not been written yet, or 16384 if the backup is complete.
    pub next_slot: u16,
    /// The files, in hash slot order.
    pub files: Vec<DataFile>,
    /// Keys in the files are only roughly in hash slot order: a key can be out of order by at most this many slots. Earlier versions
    /// did not record this number, so it defaults to the largest possible value.
    #[serde(default = "span_slots_max")]
    pub span_slots: u16,
}

fn span_slots_max() -> u16 {
    SPAN_SLOTS_MAX
}

fn is_zero(attempt: &u32) -> bool {
    *attempt == 0
}

impl Manifest {
    /// Creates the manifest of a backup that starts now.
    #[must_use]
    pub fn new(name: &str, cluster: Uuid, now_ms: u64) -> Self {
        let format = String::from(FORMAT);
        let name = name.to_owned();
        Self { format, name, cluster, started_at: rfc3339(now_ms), ..Self::default() }
    }

    /// Reads the manifest of the complete backup in `directory`, if there is one.
    ///
    /// # Errors
    /// Fails if the manifest cannot be read or parsed. The error is [`Error::Invalid`] if the manifest has a newer format.
    pub async fn read(directory: &Location) -> Result<Option<Self>, Error> {
        Self::read_file(directory, MANIFEST).await
    }

    /// Reads the manifest of a running or interrupted backup in `directory`.
    pub(crate) async fn read_unfinished(directory: &Location) -> Result<Option<Self>, Error> {
        Self::read_file(directory, UNFINISHED).await
    }

    async fn read_file(directory: &Location, name: &str) -> Result<Option<Self>, Error> {
        let file = directory.child(name);
        let Some(text) = file.read().await? else { return Ok(None) };
        let corrupt =
            |error: serde_json::Error| Error::Corrupt { file: file.path().to_owned(), why: error.to_string() };
        let value: serde_json::Value = serde_json::from_slice(&text).map_err(corrupt)?;
        let format = value["format"].as_str().unwrap_or_default();
        if !format.starts_with(FORMAT_PREFIX) {
            return Ok(None);
        }
        if format != FORMAT {
            let why = format!("{} has format {format:?}; this version supports {FORMAT:?}", file.path());
            return Err(Error::Invalid(why));
        }
        serde_json::from_value(value).map(Some).map_err(corrupt)
    }

    /// Records the progress of an incomplete backup.
    pub(crate) async fn write_unfinished(&self, directory: &Location) -> Result<(), Error> {
        directory.child(UNFINISHED).write(self.to_json()).await
    }

    /// Writes the final manifest, which completes the backup.
    pub(crate) async fn write(&self, directory: &Location) -> Result<(), Error> {
        directory.child(MANIFEST).write(self.to_json()).await
    }

    fn to_json(&self) -> bytes::Bytes {
        serde_json::to_vec_pretty(self).unwrap_or_default().into()
    }

    /// Deletes the backup in `directory`. The manifest is deleted first, so that a partly deleted backup never appears complete.
    pub(crate) async fn remove(directory: &Location) -> Result<(), Error> {
        directory.child(MANIFEST).remove().await?;
        directory.remove_backup().await
    }

    /// Returns whether the backup is timestamped in the future, so that its real age is unknown.
    #[must_use]
    pub fn is_dated_in_future(&self, now_ms: u64) -> bool {
        self.started_at > rfc3339(now_ms + CLOCK_SKEW_MS_MAX)
    }

    pub(crate) fn started_ms(&self) -> u64 {
        parse_time_ms(&self.started_at).unwrap_or(0)
    }

    /// Returns the ID of the backup's [history](crate::history).
    pub(crate) fn history(&self) -> Uuid {
        if self.data.is_nil() { self.cluster } else { self.data }
    }

    /// Returns whether `file` is the manifest or one of the files that it lists.
    pub(crate) fn lists_file(&self, file: &str) -> bool {
        file == MANIFEST || self.files.iter().any(|listed| listed.name == file)
    }
}

/// Lists the complete backups in `directory`, newest first.
///
/// # Errors
/// Fails with [`Error`] if the directory or one of the manifests cannot be read.
pub async fn backups(directory: &Location) -> Result<Vec<Manifest>, Error> {
    let Listing { backups, unreadable } = Listing::read(directory).await?;
    unreadable.into_iter().next().map_or(Ok(backups), |(_, error)| Err(error))
}

/// Lists the incomplete backups in `directory`.
pub(crate) async fn list_unfinished(directory: &Location) -> Result<Vec<Manifest>, Error> {
    let read = |location: Location| async move {
        match Manifest::read(&location).await? {
            None => Manifest::read_unfinished(&location).await,
            // In a store that forbids deletion, a complete backup still has its `unfinished.json`.
            Some(_) => Ok(None),
        }
    };
    Ok(Listing::read_with(directory, read).await?.backups)
}

/// The backups in a directory. Unreadable manifests are listed separately, so that a single bad manifest cannot stop unattended jobs.
#[derive(Default)]
pub(crate) struct Listing {
    /// Newest first. Each `name` is replaced by the name of the backup's subdirectory, which may have been renamed.
    pub(crate) backups: Vec<Manifest>,
    /// The names of backups whose manifests are corrupt, inaccessible or in a newer format, with the reasons.
    pub(crate) unreadable: Vec<(String, Error)>,
}

impl Listing {
    /// Lists the complete backups. Fails if there are manifests, but none is readable.
    pub(crate) async fn read(directory: &Location) -> Result<Self, Error> {
        let mut listing = Self::read_all(directory).await?;
        match listing.unreadable.pop_if(|_| listing.backups.is_empty()) {
            Some((_, error)) => Err(error),
            None => Ok(listing),
        }
    }

    /// Lists the complete backups, even if none is readable.
    pub(crate) async fn read_all(directory: &Location) -> Result<Self, Error> {
        Self::read_with(directory, |location| async move { Manifest::read(&location).await }).await
    }

    async fn read_with<F>(directory: &Location, read: impl Fn(Location) -> F) -> Result<Self, Error>
    where
        F: Future<Output = Result<Option<Manifest>, Error>>,
    {
        let all = futures::stream::iter(directory.subdirectories().await?).map(|name| {
            let read = read(directory.child(&name));
            async move { (name, read.await) }
        });
        let mut listing = Self::default();
        for (name, read) in all.buffer_unordered(CONCURRENT_READS_MAX).collect::<Vec<_>>().await {
            match read {
                Ok(found) => listing.backups.extend(found.map(|found| Manifest { name, ..found })),
                Err(error) if error.is_permanent() => listing.unreadable.push((name, error)),
                Err(error) => return Err(error),
            }
        }
        listing.backups.sort_by(|a, b| (&b.started_at, &b.name).cmp(&(&a.started_at, &a.name)));
        Ok(listing)
    }
}

/// Reads and verifies all files of a backup, and returns an error for each corrupt file. `identity` is the private key of an encrypted
/// backup. Without it, encrypted files are checked only against their checksums.
///
/// # Errors
/// Fails with [`Error`] if a file cannot be downloaded.
pub async fn verify(
    directory: &Location,
    manifest: &Manifest,
    identity: Option<&Identity>,
) -> Result<Vec<Error>, Error> {
    let lacks_key = manifest.encrypted_for.is_some() && identity.is_none();
    let mut corrupt = Vec::new();
    for file in &manifest.files {
        let location = directory.child(&file.name);
        let mut download = Download::start(download_whole(&location, file.bytes));
        let error_handle = download.error_handle();
        let expected = file.clone();
        let identity = identity.cloned();
        let read = tokio::task::spawn_blocking(move || {
            let discard = |from: &mut dyn Read| {
                std::io::copy(from, &mut std::io::sink()).map(drop).map_err(|error| error.to_string())
            };
            if lacks_key {
                discard(&mut download)?;
                return download.check(&expected);
            }
            read_verified(download, identity.as_ref(), &expected, discard)
        });
        if let Err(why) = read.await.map_err(|error| Error::Cluster(error.to_string()))? {
            // If the download itself did not fail, the file is corrupt.
            match error_handle.or_corrupt(&location, why) {
                error @ Error::Corrupt { .. } => corrupt.push(error),
                error => return Err(error),
            }
        }
    }
    Ok(corrupt)
}

/// Returns the default name of a backup that starts at this time.
#[must_use]
pub fn default_name(now_ms: u64) -> String {
    rfc3339(now_ms).replace(['-', ':'], "")
}

pub(crate) fn rfc3339(now_ms: u64) -> String {
    humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_millis(now_ms)).to_string()
}
