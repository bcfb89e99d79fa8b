//! The files of a backup: Redis RDB files, compressed as a sequence of gzip members (*parts*) of about 1 MiB. Each part has a
//! checksum, which is verified before the part is used.

use crate::Error;
use crate::encryption::{Encryptor, Identity, Recipient, plaintext};
use crate::location::{Location, Upload};
use crate::reader::FileBatch;
use annulus_redis::dataset::ItemConverter;
use annulus_redis::rdb::{FileWriter, Item, encode_key};
use bytes::{Buf, Bytes};
use flate2::Compression;
use flate2::bufread::GzDecoder;
use flate2::write::GzEncoder;
use futures::{Stream, StreamExt, TryFutureExt};
use parking_lot::Mutex;
use ring::digest::{Context, SHA256};
use serde::{Deserialize, Serialize};
use std::fmt::Write as _;
use std::io::{self, BufRead, Read, Write};
use std::sync::Arc;
use tokio::sync::mpsc;

/// Maximum number of bytes that are compressed into one part. Most parts are smaller, because each write ends a part.
const PART_BYTES: usize = 4 << 20;
/// Maximum decompressed size of a part that the reader accepts. It is far above `PART_BYTES`.
const PART_BYTES_MAX: u64 = 256 << 20;

/// A file of a backup: an RDB file, compressed with gzip, and encrypted with age if the backup is encrypted.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct DataFile {
    /// File name within the backup's directory.
    pub name: String,
    /// Number of keys. A backup from below data level 5 does not count the values that `RENAME` and others were moving.
    pub keys: u64,
    /// Number of those keys that are JSON documents or Bloom filters. Redis cannot load the file without their modules.
    #[serde(default)]
    pub module_keys: u64,
    /// Number of live values that are left out, because an RDB file has only the newest of a key's siblings.
    #[serde(default)]
    pub omitted_siblings: u64,
    /// Size in bytes.
    pub bytes: u64,
    /// SHA-256 of the stored file, in hexadecimal.
    pub sha256: String,
}

/// A file that is being written.
pub(crate) struct DataFileWriter {
    upload: Upload,
    /// Computes the RDB checksum, and produces the RDB trailer.
    rdb: FileWriter,
    /// `None` once the header has been written, at the start of the first part.
    rdb_header: Option<Bytes>,
    encryptor: Option<Encryptor>,
    sha: Context,
    file: DataFile,
}

impl DataFileWriter {
    /// Creates a file in `directory`. If there is a `recipient` (an age public key), the file is encrypted for it.
    pub(crate) async fn create(
        directory: &Location,
        name: String,
        recipient: Option<&Recipient>,
    ) -> Result<Self, Error> {
        let encrypting = recipient.map(Encryptor::start).transpose()?;
        let upload = directory.child(&name).upload().await?;
        let (rdb, rdb_header) = FileWriter::begin();
        let file = DataFile { name, ..DataFile::default() };
        let (encryptor, age_header) = encrypting.unzip();
        let mut writer =
            Self { upload, rdb, rdb_header: Some(rdb_header), encryptor, sha: Context::new(&SHA256), file };
        writer.put(age_header.unwrap_or_default()).await?;
        Ok(writer)
    }

    /// Returns the number of bytes written, after compression.
    pub(crate) fn bytes(&self) -> u64 {
        self.file.bytes
    }

    /// Returns the number of keys written.
    pub(crate) fn keys(&self) -> u64 {
        self.file.keys
    }

    /// Appends some keys and their values.
    pub(crate) async fn write(
        &mut self,
        FileBatch { piece, large, unconverted, module_keys, omitted_siblings }: FileBatch,
    ) -> Result<(), Error> {
        self.file.keys += piece.keys();
        self.file.module_keys += module_keys;
        self.file.omitted_siblings += omitted_siblings;
        let piece = piece.into_bytes();
        self.rdb.add(&piece);
        self.append(piece).await?;
        for item in large {
            self.write_large(item).await?;
        }
        for item in unconverted.into_iter().flat_map(ItemConverter::finish) {
            self.write_large(
                item.map_err(|why| Error::Cluster(format!("a bitmap or filter cannot be read: {why}")))?,
            )
            .await?;
        }
        Ok(())
    }

    /// Encodes a collection no faster than it is uploaded. The encoder runs on another thread, where it can block.
    async fn write_large(&mut self, Item { database, key, value, expires_at_ms }: Item) -> Result<(), Error> {
        let Ok(value) = value else { return Ok(()) };
        self.file.module_keys += u64::from(value.is_module_type());
        let (sender, mut chunks) = mpsc::channel(1);
        let encoding = tokio::task::spawn_blocking(move || {
            // Sending fails only if the upload has failed.
            let send = |chunk: &[u8]| drop(sender.blocking_send(Bytes::copy_from_slice(chunk)));
            encode_key(Some(database), &key, &value, expires_at_ms, send);
        });
        while let Some(chunk) = chunks.recv().await {
            self.rdb.add(&chunk);
            self.append(chunk).await?;
        }
        self.file.keys += 1;
        encoding.await.map_err(|error| Error::Cluster(error.to_string()))
    }

    /// Compresses and appends `bytes`. Input longer than `PART_BYTES`, such as a large collection, is split into several parts.
    async fn append(&mut self, bytes: Bytes) -> Result<(), Error> {
        for part in bytes.chunks(PART_BYTES) {
            let compressed = compress(&[&self.rdb_header.take().unwrap_or_default(), part]);
            let stored = match &mut self.encryptor {
                Some(encryptor) => encryptor.add(&compressed)?,
                None => compressed,
            };
            self.put(stored).await?;
        }
        Ok(())
    }

    /// Uploads bytes that are in their final form, and adds them to the size and the SHA-256.
    async fn put(&mut self, stored: Bytes) -> Result<(), Error> {
        self.sha.update(&stored);
        self.file.bytes += stored.len() as u64;
        self.upload.put(stored).await
    }

    /// Completes the file, which makes it visible in the object store.
    pub(crate) async fn finish(mut self) -> Result<DataFile, Error> {
        // `end` consumes the RDB writer, but `append` needs all of `self`.
        let (placeholder, _) = FileWriter::begin();
        let trailer = std::mem::replace(&mut self.rdb, placeholder).end();
        self.append(trailer).await?;
        if let Some(encryptor) = self.encryptor.take() {
            self.put(encryptor.finish()?).await?;
        }
        let Self { upload, sha, mut file, .. } = self;
        upload.finish().await?;
        file.sha256 = hex(sha.finish().as_ref());
        Ok(file)
    }

    /// Aborts the upload.
    pub(crate) async fn abort(self) {
        self.upload.abort().await;
    }
}

/// Compresses the slices into one part.
pub(crate) fn compress(slices: &[&[u8]]) -> Bytes {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    // Writing to memory cannot fail.
    let written = slices.iter().try_for_each(|slice| encoder.write_all(slice));
    written.and_then(|()| encoder.finish()).unwrap_or_default().into()
}

pub(crate) fn hex(bytes: &[u8]) -> String {
    bytes.iter().fold(String::new(), |mut text, byte| {
        let _ = write!(text, "{byte:02x}");
        text
    })
}

/// The error that interrupted a download, if there was one. It is kept here because the parser cannot tell a failed
/// download from a corrupt file.
#[derive(Clone, Default)]
pub(crate) struct DownloadError(Arc<Mutex<Option<Error>>>);

impl DownloadError {
    /// Takes the download's error. Returns `Error::Corrupt` instead if the download did not fail, or if the file does not exist.
    pub(crate) fn or_corrupt(&self, location: &Location, why: String) -> Error {
        match self.0.lock().take() {
            None | Some(Error::Store(object_store::Error::NotFound { .. })) => {
                Error::Corrupt { file: location.path().to_owned(), why }
            }
            Some(error) => error,
        }
    }
}

/// Downloads a file whose expected size is `bytes`. Fails before the first part if the file is longer, because the rest would be ignored.
pub(crate) fn download_whole(
    location: &Location,
    bytes: u64,
) -> impl Stream<Item = Result<Bytes, Error>> + Send + use<> {
    let location = location.clone();
    let parts = async move {
        match location.size().await? {
            Some(found) if found > bytes => Err(Error::Corrupt {
                file: location.path().to_owned(),
                why: format!("it has {found} bytes instead of {bytes}; remove the data that was appended to it"),
            }),
            _ => Ok(location.download_parts(bytes)),
        }
    };
    parts.try_flatten_stream()
}

/// A file that is being downloaded, as a blocking reader.
pub(crate) struct Download {
    chunks: mpsc::Receiver<Result<Bytes, Error>>,
    /// The unread rest of the current chunk.
    chunk: Bytes,
    /// SHA-256 of the bytes received so far.
    sha: Context,
    /// Number of bytes received so far.
    bytes: u64,
    failure: DownloadError,
}

impl Download {
    /// Starts to download a file, a few MiB ahead of the reading thread. The download stops when `Self` is dropped.
    pub(crate) fn start(chunks: impl Stream<Item = Result<Bytes, Error>> + Send + 'static) -> Self {
        let (sender, receiver) = mpsc::channel(1);
        tokio::spawn(async move {
            let mut chunks = std::pin::pin!(chunks);
            while let Some(chunk) = chunks.next().await {
                let is_last = chunk.is_err();
                if sender.send(chunk).await.is_err() || is_last {
                    return;
                }
            }
        });
        let chunk = Bytes::new();
        let failure = DownloadError::default();
        Self { chunks: receiver, chunk, sha: Context::new(&SHA256), bytes: 0, failure }
    }

    /// Returns a handle to the download's error.
    pub(crate) fn error_handle(&self) -> DownloadError {
        self.failure.clone()
    }

    /// Checks the size and checksum against `file`, the entry in the backup's manifest. The whole file must have been read.
    pub(crate) fn check(self, file: &DataFile) -> Result<(), String> {
        if self.bytes != file.bytes {
            return Err(format!("it has {} bytes instead of {}", self.bytes, file.bytes));
        }
        match hex(self.sha.finish().as_ref()) == file.sha256 {
            true => Ok(()),
            false => Err(String::from("its SHA-256 does not match the manifest")),
        }
    }
}

impl BufRead for Download {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        while self.chunk.is_empty()
            && let Some(chunk) = self.chunks.blocking_recv()
        {
            self.chunk = chunk.map_err(|error| {
                let text = error.to_string();
                *self.failure.0.lock() = Some(error);
                io::Error::other(text)
            })?;
            self.sha.update(&self.chunk);
            self.bytes += self.chunk.len() as u64;
        }
        Ok(&self.chunk)
    }

    fn consume(&mut self, bytes: usize) {
        self.chunk.advance(bytes);
    }
}

impl Read for Download {
    fn read(&mut self, output: &mut [u8]) -> io::Result<usize> {
        let bytes = self.fill_buf()?.read(output)?;
        self.consume(bytes);
        Ok(bytes)
    }
}

/// Passes the decrypted and decompressed contents of a backup file to `read`, and then verifies the whole file against `file`, its
/// entry in the backup's manifest. `identity` is the age private key, if the backup is encrypted.
pub(crate) fn read_verified<T>(
    mut download: Download,
    identity: Option<&Identity>,
    file: &DataFile,
    read: impl FnOnce(&mut dyn Read) -> Result<T, String>,
) -> Result<T, String> {
    let input = plaintext(&mut download, identity).map_err(|error| error.to_string())?;
    let result = read(&mut Decompressor::new(input))?;
    download.check(file).map(|()| result)
}

/// Decompresses a file, and yields each part only after verifying its checksum.
struct Decompressor<R> {
    input: R,
    part: Bytes,
}

impl<R: BufRead> Decompressor<R> {
    fn new(input: R) -> Self {
        Self { input, part: Bytes::new() }
    }
}

impl<R: BufRead> Read for Decompressor<R> {
    fn read(&mut self, output: &mut [u8]) -> io::Result<usize> {
        while self.part.is_empty() {
            if self.input.fill_buf()?.is_empty() {
                return Ok(0);
            }
            let mut part = Vec::new();
            GzDecoder::new(&mut self.input).take(PART_BYTES_MAX).read_to_end(&mut part)?;
            if part.len() as u64 == PART_BYTES_MAX {
                return Err(io::Error::new(io::ErrorKind::InvalidData, "a part of the file is too large"));
            }
            self.part = part.into();
        }
        let bytes = self.part.len().min(output.len());
        self.part.copy_to_slice(&mut output[..bytes]);
        Ok(bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(bytes: &[u8]) -> io::Result<Vec<u8>> {
        let mut all = Vec::new();
        Decompressor::new(bytes).read_to_end(&mut all).map(|_| all)
    }

    #[tokio::test]
    async fn missing_file_counts_as_corrupt_but_failed_download_does_not() {
        let location = Location::open("file:///nowhere", &std::collections::BTreeMap::new()).unwrap();
        let (path, source) = (String::new, || "refused".into());
        for (error, is_corrupt) in [
            (Error::Cluster(String::from("unreachable")), false),
            (object_store::Error::PermissionDenied { path: path(), source: source() }.into(), false),
            (object_store::Error::NotFound { path: path(), source: source() }.into(), true),
        ] {
            let mut download = Download::start(futures::stream::iter([Err(error)]));
            let failure = download.error_handle();
            let read = tokio::task::spawn_blocking(move || download.read_to_end(&mut Vec::new())).await.unwrap();
            assert!(read.is_err());
            let error = failure.or_corrupt(&location, String::new());
            assert_eq!(matches!(error, Error::Corrupt { .. }), is_corrupt, "{error}");
            // The first call has taken the error.
            assert!(matches!(failure.or_corrupt(&location, String::new()), Error::Corrupt { .. }));
        }
    }

    #[test]
    fn parts_round_trip_and_corrupt_parts_are_never_returned() {
        let parts = [compress(&[b"first", b" part"]), compress(&[b""]), compress(&[&[7; 100_000]])];
        let whole = parts.concat();
        assert_eq!(read(&whole).unwrap(), [&b"first part"[..], &[7; 100_000]].concat());
        // Corrupt each byte after the first part. A change to a gzip header may be harmless.
        for at in parts[0].len()..whole.len() {
            let mut corrupt = whole.clone();
            corrupt[at] ^= 0x10;
            let mut input = Decompressor::new(&corrupt[..]);
            let mut first_part = [0; 10];
            input.read_exact(&mut first_part).unwrap();
            assert_eq!(&first_part, b"first part");
            let mut rest = Vec::new();
            assert!(input.read_to_end(&mut rest).is_err() || rest == [7; 100_000], "{at}");
        }
        assert!(read(&whole[..whole.len() - 1]).is_err());
    }
}
