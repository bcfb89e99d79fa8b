//! The location of backups: a directory in a file system, or a prefix in an object store.
//!
//! An object store may execute a request although its response is lost. The retry of that request can then fail. So a deletion may
//! find that the file is already gone, and a file may exist although completing its [`Upload`] reported an error.

use crate::error::{describe, is_permanent};
use crate::{Error, stores};
use bytes::Bytes;
use flate2::Crc;
use futures::{StreamExt, TryStreamExt};
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::{MultipartUpload, ObjectStore, ObjectStoreExt, PutMode, PutPayload, PutPayloadMut};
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
const PARTS_IN_FLIGHT_MAX: usize = 2;

/// Maximum number of attempts in `retry`. The `object_store` client also retries, but not after every transient error: for example,
/// not after a truncated response.
const ATTEMPTS_MAX: u32 = 6;
/// Initial backoff. It doubles with each attempt.
const BACKOFF_MIN: Duration = Duration::from_millis(200);

/// The location of a directory or file in a file system or object store.
#[derive(Clone)]
pub struct Location {
    store: Arc<dyn ObjectStore>,
    path: Path,
    /// Set only for a file system, where a killed process leaves partial files behind.
    file_system: Option<Arc<LocalFileSystem>>,
}

/// A file that is being written. It appears atomically when it is [finished](Upload::finish).
pub(crate) struct Upload {
    file: Location,
    parts: Box<dyn MultipartUpload>,
    in_flight: JoinSet<object_store::Result<()>>,
    /// Buffered bytes that do not fill a part yet.
    buffer: PutPayloadMut,
    /// Number of bytes appended so far.
    bytes: u64,
    /// Checksum of the bytes appended so far.
    crc: Crc,
}

impl Location {
    /// Opens a URL: `file:///DIR`, `s3://BUCKET/PREFIX`, `gs://…` or `az://…`. Credentials and the endpoint come from the
    /// environment. No request is sent yet.
    ///
    /// # Errors
    /// Fails with [`Error::Invalid`] if the URL is invalid or credentials are missing.
    pub fn open(url: &str, environment: &BTreeMap<String, String>) -> Result<Self, Error> {
        let invalid = |why: String| Error::Invalid(format!("{url}: {why}"));
        let parsed = Url::parse(url).map_err(|error| invalid(error.to_string()))?;
        let path = Path::from_url_path(parsed.path()).map_err(|error| invalid(error.to_string()))?;
        let local = Arc::new(LocalFileSystem::new().with_fsync(true).with_automatic_cleanup(true));
        let file_system = (parsed.scheme() == "file").then(|| local.clone());
        let store: Arc<dyn ObjectStore> = match parsed.scheme() {
            "file" => local,
            scheme => stores::open(scheme, url, environment).map_err(invalid)?,
        };
        Ok(Self { store, path, file_system })
    }

    /// Returns the root of a new, empty store in memory.
    #[must_use]
    pub fn in_memory() -> Self {
        Self::root_of(Arc::new(object_store::memory::InMemory::new()))
    }

    /// Returns the root of an object store.
    #[must_use]
    pub fn root_of(store: Arc<dyn ObjectStore>) -> Self {
        Self { store, path: Path::default(), file_system: None }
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
    pub(crate) async fn subdirectories(&self) -> Result<Vec<String>, Error> {
        let listed = retry(|| self.store.list_with_delimiter(Some(&self.path))).await?;
        let names = listed.common_prefixes.iter().filter_map(Path::filename);
        Ok(names.map(str::to_owned).collect())
    }

    /// Lists the names of the files in this directory.
    pub(crate) async fn files(&self) -> Result<Vec<String>, Error> {
        let listed = retry(|| self.store.list_with_delimiter(Some(&self.path))).await?;
        Ok(listed.objects.iter().filter_map(|file| file.location.filename()).map(str::to_owned).collect())
    }

    /// Folds all files below this directory that are not empty, in any order. `add` receives the names of a file's directory and of the file.
    pub(crate) async fn fold_files<T: Default>(&self, add: impl Fn(&mut T, &str, &str)) -> Result<T, Error> {
        let fold = || async {
            let mut files = self.store.list(Some(&self.path));
            let mut folded = T::default();
            while let Some(file) = files.try_next().await? {
                let mut names = file.location.as_ref().rsplit('/');
                if let (Some(name), Some(directory), 1..) = (names.next(), names.next(), file.size) {
                    add(&mut folded, directory, name);
                }
            }
            Ok(folded)
        };
        Ok(retry(fold).await?)
    }

    /// Returns the latest modification time of the files in this directory, in milliseconds since the Unix epoch, or 0 if there
    /// are no files.
    pub(crate) async fn last_modified_ms(&self) -> Result<u64, Error> {
        let listed = retry(|| self.store.list_with_delimiter(Some(&self.path))).await?;
        let written = listed.objects.iter().map(|file| file.last_modified.timestamp_millis());
        Ok(written.max().and_then(|ms| u64::try_from(ms).ok()).unwrap_or(0))
    }

    /// Returns whether this directory is empty.
    pub(crate) async fn is_empty(&self) -> Result<bool, Error> {
        let listed = retry(|| self.store.list_with_delimiter(Some(&self.path))).await?;
        // An object store may have an object that represents the directory itself.
        Ok(listed.common_prefixes.is_empty() && listed.objects.iter().all(|file| file.location == self.path))
    }

    /// Reads this whole file, if it exists. Use it only for small files.
    pub(crate) async fn read(&self) -> Result<Option<Bytes>, Error> {
        match retry(|| async { self.store.get(&self.path).await?.bytes().await }).await {
            Ok(found) => Ok(Some(found)),
            Err(object_store::Error::NotFound { .. }) => Ok(None),
            Err(error @ object_store::Error::PermissionDenied { .. }) => Err(Error::Credentials(format!(
                "{}. Object stores also return this for a missing file if the credentials cannot list the bucket",
                describe(&error)
            ))),
            Err(error) => Err(error.into()),
        }
    }

    /// Creates or replaces this file. Use it only for small files.
    pub(crate) async fn write(&self, bytes: Bytes) -> Result<(), Error> {
        retry(|| self.store.put(&self.path, PutPayload::from_bytes(bytes.clone()))).await?;
        Ok(())
    }

    /// Creates this file atomically, unless it exists. Returns `false` if it exists, possibly from an attempt whose response was lost,
    /// or if another process is creating it.
    pub(crate) async fn create(&self, bytes: Bytes) -> Result<bool, Error> {
        match retry(|| self.store.put_opts(&self.path, bytes.clone().into(), PutMode::Create.into())).await {
            Ok(_) => Ok(true),
            Err(object_store::Error::AlreadyExists { .. }) => Ok(false),
            Err(error) if crate::error::is_unsupported(&error) => Err(Error::Invalid(format!(
                "the file system cannot create hard links, which an archive requires; use another one, an object store, or scheduled backups: {error}"
            ))),
            Err(error) => Err(error.into()),
        }
    }

    /// Starts a multipart upload of this file.
    pub(crate) async fn upload(&self) -> Result<Upload, Error> {
        let parts = retry(|| self.store.put_multipart(&self.path)).await?;
        Ok(Upload {
            file: self.clone(),
            parts,
            in_flight: JoinSet::new(),
            buffer: PutPayloadMut::new(),
            bytes: 0,
            crc: Crc::new(),
        })
    }

    /// Returns the size of this file, or `None` if it does not exist.
    pub(crate) async fn size(&self) -> Result<Option<u64>, Error> {
        match retry(|| self.store.head(&self.path)).await {
            Ok(found) => Ok(Some(found.size)),
            Err(object_store::Error::NotFound { .. }) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    /// Downloads this file in parts of a few MiB. Each part is a separate request, so a timeout or a broken connection repeats
    /// only that part.
    pub(crate) fn download_parts(
        &self,
        size: u64,
    ) -> impl futures::Stream<Item = Result<Bytes, Error>> + Send + use<> {
        let store = self.store.clone();
        let path = self.path.clone();
        let starts = (0..size).step_by(PART_BYTES);
        let part = move |start: u64| {
            let store = store.clone();
            let path = path.clone();
            let range = start..size.min(start + PART_BYTES as u64);
            async move { Ok(retry(|| store.get_range(&path, range.clone())).await?) }
        };
        futures::stream::iter(starts).map(part).buffered(PARTS_IN_FLIGHT_MAX)
    }

    /// Deletes this file.
    pub(crate) async fn remove(&self) -> Result<(), Error> {
        match retry(|| self.store.delete(&self.path)).await {
            Ok(()) | Err(object_store::Error::NotFound { .. }) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// Deletes the partial files that a killed process has left in this file system directory. They have a `#` in their names and
    /// do not appear in listings. Does nothing in an object store, where a lifecycle rule of the bucket must delete incomplete
    /// uploads.
    pub(crate) fn remove_partial_files(&self) {
        let directory = self.file_system.as_ref().and_then(|local| local.path_to_filesystem(&self.path).ok());
        let entries = directory.and_then(|directory| std::fs::read_dir(directory).ok());
        for entry in entries.into_iter().flatten().flatten() {
            let name = entry.file_name();
            if name.to_string_lossy().split_once('#').is_some_and(|(file, _)| is_backup_file(file))
                && let Err(error) = std::fs::remove_file(entry.path())
            {
                tracing::warn!(%error, path = %entry.path().display(), "cannot remove a partial file");
            }
        }
    }

    /// Deletes the files of the backup in this directory, and nothing else. `unfinished.json` is deleted last, because
    /// that file identifies the directory as a backup. An interrupted deletion can therefore be repeated.
    pub(crate) async fn remove_backup(&self) -> Result<(), Error> {
        self.remove_partial_files();
        let files = self.files().await?;
        let (unfinished_manifest, other_files): (Vec<&String>, Vec<&String>) =
            files.iter().filter(|name| is_backup_file(name)).partition(|name| *name == UNFINISHED);
        self.remove_files(&other_files).await?;
        self.remove_files(&unfinished_manifest).await
    }

    /// Deletes some files of this directory.
    pub(crate) async fn remove_files(&self, names: &[&String]) -> Result<(), Error> {
        let files: Vec<Path> = names.iter().map(|name| self.child(name).path).collect();
        let remove = || async {
            let files = futures::stream::iter(files.clone()).map(Ok).boxed();
            let removed = self.store.delete_stream(files).map(|removed| match removed {
                Ok(_) | Err(object_store::Error::NotFound { .. }) => Ok(()),
                Err(error) => Err(error),
            });
            removed.try_collect().await
        };
        Ok(retry(remove).await?)
    }
}

impl Upload {
    /// Appends bytes. Waits while too many parts are in flight.
    pub(crate) async fn put(&mut self, mut bytes: Bytes) -> Result<(), Error> {
        self.bytes += bytes.len() as u64;
        self.crc.update(&bytes);
        while !bytes.is_empty() {
            let free_bytes = PART_BYTES - self.buffer.content_length();
            self.buffer.push(bytes.split_to(free_bytes.min(bytes.len())));
            if self.buffer.content_length() == PART_BYTES {
                self.send_part();
            }
        }
        self.wait_until_in_flight_below(PARTS_IN_FLIGHT_MAX).await
    }

    fn send_part(&mut self) {
        let part = std::mem::take(&mut self.buffer);
        self.in_flight.spawn(self.parts.put_part(part.into()));
    }

    /// Waits until fewer than `limit` parts are in flight.
    async fn wait_until_in_flight_below(&mut self, limit: usize) -> Result<(), Error> {
        while self.in_flight.len() >= limit
            && let Some(sent) = self.in_flight.join_next().await
        {
            sent.unwrap_or_else(|error| Err(error.into())).map_err(Error::Upload)?;
        }
        Ok(())
    }

    /// Completes the upload, which makes the file visible.
    pub(crate) async fn finish(mut self) -> Result<(), Error> {
        if self.buffer.content_length() > 0 {
            self.send_part();
        }
        let result = match self.wait_until_in_flight_below(1).await {
            Err(error) => Err(error),
            Ok(()) => match self.parts.complete().await {
                Err(error) if self.is_stored().await => {
                    tracing::info!(
                        error = describe(&error),
                        file = self.file.path(),
                        "upload reported an error, but the object exists"
                    );
                    Ok(())
                }
                completed => completed.map(drop).map_err(Error::Upload),
            },
        };
        if result.is_err() {
            self.abort().await;
        }
        result
    }

    /// Returns whether the store has the complete file, by comparing its size and checksum. Called if completing the upload failed.
    async fn is_stored(&self) -> bool {
        // With a file system, responses cannot be lost.
        let is_remote = self.file.file_system.is_none();
        if !is_remote || !matches!(self.file.size().await, Ok(Some(bytes)) if bytes == self.bytes) {
            return false;
        }
        let add = |mut crc: Crc, part: Bytes| async move {
            crc.update(&part);
            Ok(crc)
        };
        let found = self.file.download_parts(self.bytes).try_fold(Crc::new(), add).await;
        found.is_ok_and(|found| found.sum() == self.crc.sum())
    }

    /// Aborts the upload and deletes its parts.
    pub(crate) async fn abort(mut self) {
        self.in_flight.shutdown().await;
        match self.parts.abort().await {
            Ok(()) | Err(object_store::Error::NotFound { .. }) => {}
            Err(error) => tracing::warn!(error = describe(&error), "cannot remove a partial file"),
        }
    }
}

/// Retries a request after transient errors, with backoff.
async fn retry<T, F>(request: impl Fn() -> F) -> object_store::Result<T>
where
    F: Future<Output = object_store::Result<T>>,
{
    let mut backoff = BACKOFF_MIN;
    for _ in 1..ATTEMPTS_MAX {
        match request().await {
            Err(error) if !is_permanent(&error) => tracing::info!(error = describe(&error), "trying again"),
            result => return result,
        }
        tokio::time::sleep(backoff).await;
        backoff *= 2;
    }
    request().await
}

/// Returns whether a file name is one that backups use: a manifest, or a data file named `NUMBER[-ATTEMPT].rdb.gz[.age]`. The suffix
/// `.age` marks an encrypted file.
pub(crate) fn is_backup_file(file: &str) -> bool {
    let is_number = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    let is_data = |name: &str| {
        let (number, attempt) = name.split_once('-').unwrap_or((name, "0"));
        number.len() >= 5 && is_number(number) && is_number(attempt)
    };
    let data = file.strip_suffix(".age").unwrap_or(file).strip_suffix(".rdb.gz");
    file == MANIFEST || file == UNFINISHED || data.is_some_and(is_data)
}
