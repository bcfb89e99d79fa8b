//! What a folder says of the backup in it. The manifest is written last: without it there is no backup.

use crate::encryption::Identity;
use crate::file::{Received, read_whole};
use crate::folder::{MANIFEST, UNFINISHED};
use crate::reader::SPAN_SLOTS_MAX;
use crate::{Cut, Error, Folder};
use futures::{StreamExt, TryStreamExt};
use serde::{Deserialize, Serialize};
use std::io::Read;
use std::time::{Duration, UNIX_EPOCH};
use uuid::Uuid;

/// What manifests begin to say. Another number means that older programs cannot read the files.
const FORMAT: &str = "annulus backup 1";
/// Files of the same name that do not begin so are other programs'.
const FORMAT_OF_ALL: &str = "annulus backup";
/// Backups that began further in the future were dated by a clock that was ahead. Others may merely be dated by a clock that is not quite as
/// the reader's.
const CLOCKS_APART_MAX_MS: u64 = 3_600_000;
/// Manifests read at once.
const READ_AT_ONCE: usize = 8;

/// What a backup consists of.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Manifest {
    /// Of these files.
    pub format: String,
    /// Name of the backup, which is that of its folder.
    pub name: String,
    /// UID of the cluster.
    pub cluster: Uuid,
    /// Tells its data from that of others, also once a cluster with another UID goes on with the volumes. Earlier versions did not note it.
    #[serde(default)]
    pub data: Uuid,
    /// Who has made it, such as a Job: another attempt of the same finds it done.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub run: Option<String>,
    /// How often it was gone on with. Each time, files get other names than before: what was sent earlier may still arrive.
    #[serde(default, skip_serializing_if = "is_first")]
    pub attempt: u32,
    /// By which the cluster has kept for it what clients have moved between hash slots. `None`: it has not, as with earlier versions.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub number: Option<u64>,
    /// The consistent cut that it is read from. `None`: its hash slots are from different moments, as below data level 5.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cut: Option<Cut>,
    /// When it began (RFC 3339): what was acknowledged before is in it.
    pub began_at: String,
    /// When it was complete; empty: not yet.
    #[serde(default)]
    pub finished_at: String,
    /// Public key that it is encrypted for, if it is.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub encrypted_for: Option<String>,
    /// Whether it was made while data of this cluster was lost and nobody had confirmed that: it lacks what earlier ones have.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub after_loss: bool,
    /// When that loss was noticed, by the operator's clock: backups of this cluster that were complete later, and are older than this one, were
    /// made after it, too. Earlier versions have marked none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lost_at: Option<String>,
    /// Keys in it, without those that are there only since something was [taken](annulus_redis::rdb::Taken) from them: how many these are
    /// says nothing of whether data is lost.
    pub keys: u64,
    /// Bytes of its files.
    pub bytes: u64,
    /// First hash slot that is not in it yet; 16384 once it is complete.
    pub next_slot: u16,
    /// Its files, in the order of the hash slots in them.
    pub files: Vec<DataFile>,
    /// So many hash slots at most a key may come behind one of a higher hash slot. Earlier versions did not note it.
    #[serde(default = "span_slots_max")]
    pub span_slots: u16,
}

fn span_slots_max() -> u16 {
    SPAN_SLOTS_MAX
}

/// A file of a backup: RDB, compressed by gzip, and encrypted by age if the backup is.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct DataFile {
    /// Its name in the folder.
    pub name: String,
    /// Keys in it, counted as those of the manifest are.
    pub keys: u64,
    /// Its size.
    pub bytes: u64,
    /// Of the file as it is stored, in hexadecimal digits.
    pub sha256: String,
}

fn is_first(attempt: &u32) -> bool {
    *attempt == 0
}

impl Manifest {
    /// Of a backup that begins now.
    #[must_use]
    pub fn begin(name: &str, cluster: Uuid, now_ms: u64) -> Self {
        let (format, name) = (String::from(FORMAT), name.to_owned());
        Self { format, name, cluster, began_at: rfc3339(now_ms), ..Self::default() }
    }

    /// That of the finished backup in a folder, if there is one.
    ///
    /// # Errors
    /// [`Error`]; [`Error::Invalid`] if it was written by a later version.
    pub async fn read(folder: &Folder) -> Result<Option<Self>, Error> {
        Self::read_as(folder, MANIFEST).await
    }

    /// That of a backup in a folder that is being written, or was.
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
            let why = format!("{} says {format:?}; this version reads {FORMAT:?}", file.path());
            return Err(Error::Invalid(why));
        }
        serde_json::from_value(value).map(Some).map_err(damaged)
    }

    /// Keeps how far a backup is.
    pub(crate) async fn write_unfinished(&self, folder: &Folder) -> Result<(), Error> {
        folder.child(UNFINISHED).write(self.text()).await
    }

    /// Makes a backup of the files in a folder.
    pub(crate) async fn write(&self, folder: &Folder) -> Result<(), Error> {
        folder.child(MANIFEST).write(self.text()).await
    }

    fn text(&self) -> bytes::Bytes {
        serde_json::to_vec_pretty(self).unwrap_or_default().into()
    }

    /// Removes the backup in a folder: the manifest first, so that what is left at any moment is a whole backup or none.
    pub(crate) async fn remove(folder: &Folder) -> Result<(), Error> {
        folder.child(MANIFEST).remove().await?;
        folder.remove_backup().await
    }

    /// Whether it was dated by a clock that was ahead, so that nobody can tell how old it is.
    #[must_use]
    pub fn is_of_future(&self, now_ms: u64) -> bool {
        self.began_at > rfc3339(now_ms + CLOCKS_APART_MAX_MS)
    }

    /// Whether a file belongs to it, or says what does.
    pub(crate) fn names(&self, file: &str) -> bool {
        file == MANIFEST || self.files.iter().any(|own| own.name == file)
    }
}

/// The finished backups in a folder, the newest first.
///
/// # Errors
/// [`Error`].
pub async fn backups(folder: &Folder) -> Result<Vec<Manifest>, Error> {
    let mut found = read_each(folder, |place| async move { Manifest::read(&place).await }).await?;
    found.sort_by(|one, other| (&other.began_at, &other.name).cmp(&(&one.began_at, &one.name)));
    Ok(found)
}

/// Those that were begun in a folder and are not complete.
pub(crate) async fn unfinished(folder: &Folder) -> Result<Vec<Manifest>, Error> {
    let read = |place: Folder| async move {
        match Manifest::read(&place).await? {
            None => Manifest::read_unfinished(&place).await,
            // A store that allows no deletion keeps what the complete one has noted on its way.
            Some(_) => Ok(None),
        }
    };
    read_each(folder, read).await
}

/// What each folder in one says, by the name that it has now.
async fn read_each<F>(folder: &Folder, read: impl Fn(Folder) -> F) -> Result<Vec<Manifest>, Error>
where
    F: Future<Output = Result<Option<Manifest>, Error>>,
{
    let names = folder.folders().await?;
    let all = futures::stream::iter(names).map(|name| {
        let read = read(folder.child(&name));
        async move { Ok::<_, Error>(read.await?.map(|found| Manifest { name, ..found })) }
    });
    let found: Vec<Option<Manifest>> = all.buffer_unordered(READ_AT_ONCE).try_collect().await?;
    Ok(found.into_iter().flatten().collect())
}

/// Reads all files of a backup again, and decrypts them if it can. Returns what is wrong with each that is damaged.
///
/// # Errors
/// [`Error`] when one cannot be read.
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

/// The name of a backup that begins at this time.
#[must_use]
pub fn name_at(now_ms: u64) -> String {
    rfc3339(now_ms).replace(['-', ':'], "")
}

pub(crate) fn rfc3339(now_ms: u64) -> String {
    humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_millis(now_ms)).to_string()
}
