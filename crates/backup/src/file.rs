//! The files of a backup: Redis RDB files, compressed as a sequence of gzip members (*parts*) of about 1 MiB. Each part has a
//! checksum, which is verified before the part is used.

use crate::Error;
use crate::encryption::{Decrypted, Encrypter, Identity, Recipient};
use crate::folder::{Folder, Upload};
use crate::manifest::DataFile;
use annulus_redis::rdb::{FileWriter, Piece};
use bytes::{Buf, Bytes};
use flate2::Compression;
use flate2::bufread::GzDecoder;
use flate2::write::GzEncoder;
use futures::{Stream, StreamExt};
use parking_lot::Mutex;
use ring::digest::{Context, SHA256};
use std::fmt::Write as _;
use std::io::{self, BufRead, Read, Write};
use std::sync::Arc;
use tokio::sync::mpsc;

/// Maximum number of bytes that are compressed into one part.
const PART_BYTES: usize = 4 << 20;
/// Maximum decompressed size of a part when reading. It is many times the size that is written.
const PART_BYTES_MAX: u64 = 256 << 20;

/// A file that is being written.
pub(crate) struct OpenFile {
    upload: Upload,
    rdb: FileWriter,
    first: Option<Bytes>,
    encrypter: Option<Encrypter>,
    sha: Context,
    file: DataFile,
}

impl OpenFile {
    /// Creates a file in `folder`.
    pub(crate) async fn create(
        folder: &Folder,
        name: String,
        recipient: Option<&Recipient>,
    ) -> Result<Self, Error> {
        let encrypting = recipient.map(Encrypter::begin).transpose()?;
        let upload = folder.child(&name).upload().await?;
        let (rdb, first) = FileWriter::begin();
        let file = DataFile { name, ..DataFile::default() };
        let (encrypter, header) = encrypting.unzip();
        let mut open = Self { upload, rdb, first: Some(first), encrypter, sha: Context::new(&SHA256), file };
        open.put(header.unwrap_or_default()).await?;
        Ok(open)
    }

    /// Returns the number of bytes written, after compression.
    pub(crate) fn bytes(&self) -> u64 {
        self.file.bytes
    }

    /// Returns the number of keys written.
    pub(crate) fn keys(&self) -> u64 {
        self.file.keys
    }

    /// Appends some keys.
    pub(crate) async fn write(&mut self, piece: Piece) -> Result<(), Error> {
        self.file.keys += piece.keys();
        let piece = piece.into_bytes();
        self.rdb.add(&piece);
        self.append(piece).await
    }

    /// Compresses and appends `bytes`. A large collection becomes several parts.
    async fn append(&mut self, bytes: Bytes) -> Result<(), Error> {
        for part in bytes.chunks(PART_BYTES) {
            let compressed = compressed(&[&self.first.take().unwrap_or_default(), part]);
            let stored = match &mut self.encrypter {
                Some(encrypter) => encrypter.add(&compressed)?,
                None => compressed,
            };
            self.put(stored).await?;
        }
        Ok(())
    }

    async fn put(&mut self, stored: Bytes) -> Result<(), Error> {
        self.sha.update(&stored);
        self.file.bytes += stored.len() as u64;
        self.upload.put(stored).await
    }

    /// Completes the file, which makes it visible in the store.
    pub(crate) async fn finish(mut self) -> Result<DataFile, Error> {
        let (rdb, _) = FileWriter::begin();
        let last = std::mem::replace(&mut self.rdb, rdb).end();
        self.append(last).await?;
        if let Some(encrypter) = self.encrypter.take() {
            self.put(encrypter.end()?).await?;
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

/// Compresses the slices into one gzip member. A gzip file may consist of several members.
fn compressed(parts: &[&[u8]]) -> Bytes {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    // Writing to memory cannot fail.
    let written = parts.iter().try_for_each(|part| encoder.write_all(part));
    written.and_then(|()| encoder.finish()).unwrap_or_default().into()
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().fold(String::new(), |mut text, byte| {
        let _ = write!(text, "{byte:02x}");
        text
    })
}

/// The error that interrupted a download, if there was one. The code that parses the file sees only that it ends too early.
#[derive(Clone, Default)]
pub(crate) struct Failure(Arc<Mutex<Option<Error>>>);

impl Failure {
    /// Returns the download's error. If there was none, or the file is missing, reports the file as corrupt.
    pub(crate) fn or_damaged(&self, place: &Folder, why: String) -> Error {
        match self.0.lock().take() {
            None | Some(Error::Store(object_store::Error::NotFound { .. })) => {
                Error::Damaged { file: place.path().to_owned(), why }
            }
            Some(error) => error,
        }
    }
}

/// A file that is being downloaded, as a blocking reader.
pub(crate) struct Received {
    parts: mpsc::Receiver<Result<Bytes, Error>>,
    part: Bytes,
    /// Checksum of all bytes received so far. `bytes` is their number.
    sha: Context,
    bytes: u64,
    failure: Failure,
}

impl Received {
    /// Starts to download a file, a few MiB ahead of the reading thread. The download stops when the result is dropped.
    pub(crate) fn of(parts: impl Stream<Item = Result<Bytes, Error>> + Send + 'static) -> Self {
        let (sender, receiver) = mpsc::channel(1);
        tokio::spawn(async move {
            let mut parts = std::pin::pin!(parts);
            while let Some(part) = parts.next().await {
                let is_last = part.is_err();
                if sender.send(part).await.is_err() || is_last {
                    return;
                }
            }
        });
        let (part, failure) = (Bytes::new(), Failure::default());
        Self { parts: receiver, part, sha: Context::new(&SHA256), bytes: 0, failure }
    }

    /// Returns a handle to the download's error.
    pub(crate) fn failure(&self) -> Failure {
        self.failure.clone()
    }

    /// Checks the size and checksum against the manifest. The whole file must have been read.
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

impl BufRead for Received {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        if self.part.is_empty()
            && let Some(part) = self.parts.blocking_recv()
        {
            self.part = part.map_err(|error| {
                let text = error.to_string();
                *self.failure.0.lock() = Some(error);
                io::Error::other(text)
            })?;
            self.sha.update(&self.part);
            self.bytes += self.part.len() as u64;
        }
        Ok(&self.part)
    }

    fn consume(&mut self, bytes: usize) {
        self.part.advance(bytes);
    }
}

impl Read for Received {
    fn read(&mut self, to: &mut [u8]) -> io::Result<usize> {
        let bytes = self.fill_buf()?.read(to)?;
        self.consume(bytes);
        Ok(bytes)
    }
}

/// Passes the decrypted and decompressed contents of a backup file to `read`, and then verifies the whole file against the
/// manifest.
pub(crate) fn read_whole<T>(
    received: Received,
    identity: Option<&Identity>,
    file: &DataFile,
    read: impl FnOnce(&mut dyn Read) -> Result<T, String>,
) -> Result<T, String> {
    let decrypted = Decrypted::open(received, identity).map_err(|error| error.to_string())?;
    let mut verified = Verified::new(decrypted);
    let read = read(&mut verified)?;
    verified.into_inner().into_inner().check(file).map(|()| read)
}

/// Decompresses a file, and yields each part only after verifying its checksum.
struct Verified<R> {
    from: R,
    part: Bytes,
}

impl<R: BufRead> Verified<R> {
    fn new(from: R) -> Self {
        Self { from, part: Bytes::new() }
    }

    /// Returns the underlying reader.
    fn into_inner(self) -> R {
        self.from
    }
}

impl<R: BufRead> Read for Verified<R> {
    fn read(&mut self, to: &mut [u8]) -> io::Result<usize> {
        while self.part.is_empty() {
            if self.from.fill_buf()?.is_empty() {
                return Ok(0);
            }
            let mut part = Vec::new();
            GzDecoder::new(&mut self.from).take(PART_BYTES_MAX).read_to_end(&mut part)?;
            if part.len() as u64 == PART_BYTES_MAX {
                return Err(io::Error::new(io::ErrorKind::InvalidData, "a part of the file is too large"));
            }
            self.part = part.into();
        }
        let bytes = self.part.len().min(to.len());
        self.part.copy_to_slice(&mut to[..bytes]);
        Ok(bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(bytes: &[u8]) -> io::Result<Vec<u8>> {
        let mut all = Vec::new();
        Verified::new(bytes).read_to_end(&mut all).map(|_| all)
    }

    #[tokio::test]
    async fn missing_file_counts_as_corrupt_but_failed_download_does_not() {
        let place = Folder::open("file:///nowhere", &std::collections::BTreeMap::new()).unwrap();
        let (path, source) = (String::new, || "refused".into());
        for (error, is_damage) in [
            (Error::Cluster(String::from("away")), false),
            (object_store::Error::PermissionDenied { path: path(), source: source() }.into(), false),
            (object_store::Error::NotFound { path: path(), source: source() }.into(), true),
        ] {
            let mut received = Received::of(futures::stream::iter([Err(error)]));
            let failure = received.failure();
            let read = tokio::task::spawn_blocking(move || received.read_to_end(&mut Vec::new())).await.unwrap();
            assert!(read.is_err());
            let error = failure.or_damaged(&place, String::new());
            assert_eq!(matches!(error, Error::Damaged { .. }), is_damage, "{error}");
            assert!(matches!(failure.or_damaged(&place, String::new()), Error::Damaged { .. }));
        }
    }

    #[test]
    fn parts_round_trip_and_corrupt_parts_are_never_returned() {
        let parts = [compressed(&[b"first", b" part"]), compressed(&[b""]), compressed(&[&[7; 100_000]])];
        let whole = parts.concat();
        assert_eq!(read(&whole).unwrap(), [&b"first part"[..], &[7; 100_000]].concat());
        // Corrupt each byte after the first part. A change to a gzip header may be harmless.
        for at in parts[0].len()..whole.len() {
            let mut damaged = whole.clone();
            damaged[at] ^= 0x10;
            let mut from = Verified::new(&damaged[..]);
            let mut first = [0; 10];
            from.read_exact(&mut first).unwrap();
            assert_eq!(&first, b"first part");
            let mut rest = Vec::new();
            assert!(from.read_to_end(&mut rest).is_err() || rest == [7; 100_000], "{at}");
        }
        assert!(read(&whole[..whole.len() - 1]).is_err());
    }
}
