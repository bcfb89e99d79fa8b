//! The location of backups: a directory in a file system, or a prefix in an object store.
//!
//! A store may execute a request although its response is lost, and the retry then fails. So a file to be deleted may already be
//! gone, and a file may exist although completing its [`Upload`] failed.

use crate::error::{is_final, say};
use crate::{Error, stores};
use bytes::Bytes;
use flate2::Crc;
use futures::{StreamExt, TryStreamExt};
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::{MultipartUpload, ObjectStore, ObjectStoreExt, PutPayload, PutPayloadMut};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;
use url::Url;

/// File name of the manifest of a complete backup.
pub(crate) const MANIFEST: &str = "manifest.json";
/// File name of the manifest of an incomplete backup, from which it can be resumed.
pub(crate) const UNFINISHED: &str = "unfinished.json";
/// Size of one part of an upload or download.
const PART_BYTES: usize = 8 << 20;
/// Maximum number of parts in flight.
const PARTS_AT_ONCE: usize = 2;

/// Maximum number of attempts for a request that the store's client does not retry itself, such as one with a truncated response.
const ATTEMPTS_MAX: u32 = 6;
/// Initial backoff. It doubles with each attempt.
const PAUSE: Duration = Duration::from_millis(200);

/// The path of a directory or file in a file system or object store.
#[derive(Clone)]
pub struct Folder {
    store: Arc<dyn ObjectStore>,
    path: Path,
    /// Set only for a file system, where a killed process leaves partial files behind.
    files: Option<Arc<LocalFileSystem>>,
}

/// A file that is being written. It appears atomically when it is [finished](Upload::finish).
pub(crate) struct Upload {
    file: Folder,
    parts: Box<dyn MultipartUpload>,
    under_way: JoinSet<object_store::Result<()>>,
    /// Buffered bytes that do not fill a part yet.
    rest: PutPayloadMut,
    /// Total size of the bytes appended so far. `crc` is their checksum.
    bytes: u64,
    crc: Crc,
}

impl Folder {
    /// Opens a URL: `file:///FOLDER`, `s3://BUCKET/FOLDER`, `gs://…` or `az://…`. Credentials and the endpoint come from the
    /// environment. No request is sent yet.
    ///
    /// # Errors
    /// Fails with [`Error::Invalid`] if the URL is invalid or credentials are missing.
    pub fn open(url: &str, environment: &BTreeMap<String, String>) -> Result<Self, Error> {
        let invalid = |why: String| Error::Invalid(format!("{url}: {why}"));
        let parsed = Url::parse(url).map_err(|error| invalid(error.to_string()))?;
        let path = Path::from_url_path(parsed.path()).map_err(|error| invalid(error.to_string()))?;
        let local = Arc::new(LocalFileSystem::new().with_fsync(true).with_automatic_cleanup(true));
        let files = (parsed.scheme() == "file").then(|| local.clone());
        let store: Arc<dyn ObjectStore> = match parsed.scheme() {
            "file" => local,
            scheme => stores::open(scheme, url, environment).map_err(invalid)?,
        };
        Ok(Self { store, path, files })
    }

    /// Returns a subdirectory or file of this directory.
    #[must_use]
    pub fn child(&self, name: &str) -> Self {
        Self { path: self.path.clone().join(name), ..self.clone() }
    }

    /// Returns the parent directory, or `None` for the root.
    #[must_use]
    pub fn parent(&self) -> Option<Self> {
        Some(Self { path: self.path.parent()?, ..self.clone() })
    }

    /// Returns the last component of the path, which is empty for the root.
    #[must_use]
    pub fn name(&self) -> &str {
        self.path.filename().unwrap_or_default()
    }

    /// Returns the path, for messages.
    #[must_use]
    pub fn path(&self) -> &str {
        self.path.as_ref()
    }

    /// Lists the names of the subdirectories.
    pub(crate) async fn folders(&self) -> Result<Vec<String>, Error> {
        let listed = again(|| self.store.list_with_delimiter(Some(&self.path))).await?;
        let names = listed.common_prefixes.iter().filter_map(Path::filename);
        Ok(names.map(str::to_owned).collect())
    }

    /// Lists the names of the files in this directory.
    pub(crate) async fn files(&self) -> Result<Vec<String>, Error> {
        let listed = again(|| self.store.list_with_delimiter(Some(&self.path))).await?;
        Ok(listed.objects.iter().filter_map(|file| file.location.filename()).map(str::to_owned).collect())
    }

    /// Returns the latest modification time of the files in this directory, in milliseconds since the Unix epoch, or 0 if there
    /// are none.
    pub(crate) async fn written_ms(&self) -> Result<u64, Error> {
        let listed = again(|| self.store.list_with_delimiter(Some(&self.path))).await?;
        let written = listed.objects.iter().map(|file| file.last_modified.timestamp_millis());
        Ok(written.max().and_then(|at| u64::try_from(at).ok()).unwrap_or(0))
    }

    /// Returns whether this directory is empty.
    pub(crate) async fn is_empty(&self) -> Result<bool, Error> {
        let listed = again(|| self.store.list_with_delimiter(Some(&self.path))).await?;
        // An object store may have an object that represents the directory itself.
        Ok(listed.common_prefixes.is_empty() && listed.objects.iter().all(|file| file.location == self.path))
    }

    /// Reads this whole file, if it exists. Use it only for small files.
    pub(crate) async fn read(&self) -> Result<Option<Bytes>, Error> {
        match again(|| async { self.store.get(&self.path).await?.bytes().await }).await {
            Ok(found) => Ok(Some(found)),
            Err(object_store::Error::NotFound { .. }) => Ok(None),
            Err(error @ object_store::Error::PermissionDenied { .. }) => Err(Error::Credentials(format!(
                "{}. Object stores also return this for a missing file if the credentials cannot list the bucket",
                say(&error)
            ))),
            Err(error) => Err(error.into()),
        }
    }

    /// Creates or replaces this file. Use it only for small files.
    pub(crate) async fn write(&self, bytes: Bytes) -> Result<(), Error> {
        again(|| self.store.put(&self.path, PutPayload::from_bytes(bytes.clone()))).await?;
        Ok(())
    }

    /// Starts a multipart upload of this file.
    pub(crate) async fn upload(&self) -> Result<Upload, Error> {
        let parts = again(|| self.store.put_multipart(&self.path)).await?;
        Ok(Upload {
            file: self.clone(),
            parts,
            under_way: JoinSet::new(),
            rest: PutPayloadMut::new(),
            bytes: 0,
            crc: Crc::new(),
        })
    }

    /// Returns the size of this file, or `None` if it does not exist.
    pub(crate) async fn size(&self) -> Result<Option<u64>, Error> {
        match again(|| self.store.head(&self.path)).await {
            Ok(found) => Ok(Some(found.size)),
            Err(object_store::Error::NotFound { .. }) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    /// Downloads this file in parts of a few MiB. Each part is a separate request, so a timeout or a broken connection repeats
    /// only that part.
    pub(crate) fn parts(&self, size: u64) -> impl futures::Stream<Item = Result<Bytes, Error>> + Send + 'static {
        let (store, path) = (self.store.clone(), self.path.clone());
        let starts = (0..size).step_by(PART_BYTES);
        let part = move |start: u64| {
            let (store, path) = (store.clone(), path.clone());
            let range = start..size.min(start + PART_BYTES as u64);
            async move { Ok(again(|| store.get_range(&path, range.clone())).await?) }
        };
        futures::stream::iter(starts).map(part).buffered(PARTS_AT_ONCE)
    }

    /// Deletes this file.
    pub(crate) async fn remove(&self) -> Result<(), Error> {
        match again(|| self.store.delete(&self.path)).await {
            Ok(()) | Err(object_store::Error::NotFound { .. }) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// Deletes the partial files that a killed process has left in this file system directory. They have a `#` in their names and
    /// do not appear in listings. (In an object store, a lifecycle rule of the bucket must delete them.)
    pub(crate) fn remove_beginnings(&self) {
        let folder = self.files.as_ref().and_then(|files| files.path_to_filesystem(&self.path).ok());
        let entries = folder.and_then(|folder| std::fs::read_dir(folder).ok());
        for entry in entries.into_iter().flatten().flatten() {
            let name = entry.file_name();
            if name.to_string_lossy().split_once('#').is_some_and(|(file, _)| is_of_backup(file))
                && let Err(error) = std::fs::remove_file(entry.path())
            {
                tracing::warn!(%error, path = %entry.path().display(), "cannot remove a partial file");
            }
        }
    }

    /// Deletes the files of the backup in this directory, and nothing else. `unfinished.json` identifies the directory as a
    /// backup, so it is deleted last: an interrupted deletion can then be repeated.
    pub(crate) async fn remove_backup(&self) -> Result<(), Error> {
        self.remove_beginnings();
        let files = self.files().await?;
        let (last, first): (Vec<&String>, Vec<&String>) =
            files.iter().filter(|name| is_of_backup(name)).partition(|name| *name == UNFINISHED);
        self.remove_files(&first).await?;
        self.remove_files(&last).await
    }

    async fn remove_files(&self, names: &[&String]) -> Result<(), Error> {
        let files: Vec<Path> = names.iter().map(|name| self.child(name).path).collect();
        let remove = || async {
            let files = futures::stream::iter(files.clone()).map(Ok).boxed();
            let removed = self.store.delete_stream(files).map(|removed| match removed {
                Ok(_) | Err(object_store::Error::NotFound { .. }) => Ok(()),
                Err(error) => Err(error),
            });
            removed.try_collect().await
        };
        Ok(again(remove).await?)
    }
}

impl Upload {
    /// Appends bytes. Waits while too many parts are in flight.
    pub(crate) async fn put(&mut self, mut bytes: Bytes) -> Result<(), Error> {
        self.bytes += bytes.len() as u64;
        self.crc.update(&bytes);
        while !bytes.is_empty() {
            let lacking = PART_BYTES - self.rest.content_length();
            self.rest.push(bytes.split_to(lacking.min(bytes.len())));
            if self.rest.content_length() == PART_BYTES {
                self.send();
            }
        }
        self.wait(PARTS_AT_ONCE).await
    }

    fn send(&mut self) {
        let part = std::mem::take(&mut self.rest);
        self.under_way.spawn(self.parts.put_part(part.into()));
    }

    /// Waits until fewer than `parts` parts are in flight.
    async fn wait(&mut self, parts: usize) -> Result<(), Error> {
        while self.under_way.len() >= parts
            && let Some(sent) = self.under_way.join_next().await
        {
            sent.unwrap_or_else(|error| Err(error.into())).map_err(Error::Upload)?;
        }
        Ok(())
    }

    /// Completes the upload, which makes the file visible.
    pub(crate) async fn finish(mut self) -> Result<(), Error> {
        if self.rest.content_length() > 0 {
            self.send();
        }
        let ended = match self.wait(1).await {
            Err(error) => Err(error),
            Ok(()) => match self.parts.complete().await {
                Err(error) if self.is_there().await => {
                    tracing::info!(
                        error = say(&error),
                        file = self.file.path(),
                        "upload reported an error, but the object exists"
                    );
                    Ok(())
                }
                completed => completed.map(drop).map_err(Error::Upload),
            },
        };
        if ended.is_err() {
            self.abort().await;
        }
        ended
    }

    /// Returns whether the store has the complete file, although it has reported an error.
    async fn is_there(&self) -> bool {
        // With a file system, responses cannot be lost.
        let is_remote = self.file.files.is_none();
        if !is_remote || !matches!(self.file.size().await, Ok(Some(bytes)) if bytes == self.bytes) {
            return false;
        }
        let add = |mut crc: Crc, part: Bytes| async move {
            crc.update(&part);
            Ok(crc)
        };
        let found = self.file.parts(self.bytes).try_fold(Crc::new(), add).await;
        found.is_ok_and(|found| found.sum() == self.crc.sum())
    }

    /// Aborts the upload and deletes its parts.
    pub(crate) async fn abort(mut self) {
        self.under_way.shutdown().await;
        match self.parts.abort().await {
            Ok(()) | Err(object_store::Error::NotFound { .. }) => {}
            Err(error) => tracing::warn!(error = say(&error), "cannot remove a partial file"),
        }
    }
}

/// Retries a request after transient errors, with backoff.
async fn again<T, F>(request: impl Fn() -> F) -> object_store::Result<T>
where
    F: Future<Output = object_store::Result<T>>,
{
    let mut pause = PAUSE;
    for _ in 1..ATTEMPTS_MAX {
        match request().await {
            Err(error) if !is_final(&error) => tracing::info!(error = say(&error), "trying again"),
            ended => return ended,
        }
        tokio::time::sleep(pause).await;
        pause *= 2;
    }
    request().await
}

/// Returns whether a backup writes files with this name.
pub(crate) fn is_of_backup(file: &str) -> bool {
    let is_number = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    let is_data = |name: &str| {
        let (number, again) = name.split_once('-').unwrap_or((name, "0"));
        number.len() >= 5 && is_number(number) && is_number(again)
    };
    let data = file.strip_suffix(".age").unwrap_or(file).strip_suffix(".rdb.gz");
    file == MANIFEST || file == UNFINISHED || data.is_some_and(is_data)
}
