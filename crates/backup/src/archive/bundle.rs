//! The file format of segments and of the parts of a base. A *bundle* is a header with any number of entries.
//!
//! Entries are compressed and encrypted in *chunks*. The last chunk follows the header. Earlier chunks are files with unique names, which
//! are uploaded first. One conditional create therefore commits a bundle, even if two processes write it.
//!
//! ```text
//! bundle = SHA-256 of the rest, in hexadecimal  "\n"  JSON  "\n"  chunk
//! chunk  = age(gzip(entry*))
//! entry  = key_length:u32  object_length:u32  key  object        big endian; an empty object is a deletion
//! ```

use crate::encryption::{Encryptor, Identity, Recipient, plaintext};
use crate::file::{compress, hex};
use crate::retry::cluster_error;
use crate::{Error, Location};
use annulus_redis::dataset::Entry;
use bytes::{Buf, BufMut, Bytes};
use dynamo::object::Object;
use flate2::bufread::GzDecoder;
use ring::digest::{SHA256, digest};
use serde::de::{DeserializeOwned, IgnoredAny};
use serde::{Deserialize, Serialize};
use std::io::Read;
use tokio::task::JoinSet;
use uuid::Uuid;

const FORMAT: u32 = 1;
/// A chunk ends once its entries have this size.
const CHUNK_BYTES: usize = 2 << 20;
/// Maximum decompressed size of a chunk that is accepted. It is above `CHUNK_BYTES` plus the longest entry that the format allows.
const CHUNK_BYTES_MAX: u64 = 5 << 30;
/// Larger chunks are compressed on another thread, so that they do not prolong the pause of a cut.
const INLINE_BYTES_MAX: usize = 256 << 10;

#[derive(Serialize, Deserialize)]
struct Envelope<H> {
    format: u32,
    header: H,
    /// The name and SHA-256 of each chunk that is in a file of its own.
    files: Vec<(String, String)>,
    /// Size of all chunks.
    bytes: u64,
}

/// A bundle that is being written.
pub(super) struct BundleWriter {
    location: Location,
    recipient: Option<Recipient>,
    entries: Vec<u8>,
    /// The name of each chunk that is in a file of its own, and its SHA-256 once it is uploaded.
    files: Vec<(String, String)>,
    bytes: u64,
    /// Each task compresses and uploads a chunk, and returns its index in `files`, its SHA-256 and its size.
    uploads: JoinSet<Result<(usize, String, u64), Error>>,
    uploads_max: usize,
}

/// A bundle that has been opened.
pub(super) struct Bundle<H> {
    pub(super) header: H,
    /// Size of all chunks.
    pub(super) bytes: u64,
    location: Location,
    files: std::vec::IntoIter<(String, String)>,
    last_chunk: Option<Bytes>,
}

impl BundleWriter {
    pub(super) fn new(location: Location, recipient: Option<Recipient>) -> Self {
        let (entries, files, uploads) = Default::default();
        Self { location, recipient, entries, files, bytes: 0, uploads, uploads_max: 1 }
    }

    /// Lets this many chunks be compressed and uploaded concurrently, while the next one is filled.
    pub(super) fn with_uploads(self, uploads_max: usize) -> Self {
        Self { uploads_max: uploads_max.max(1), ..self }
    }

    /// Adds a key and its encoded object.
    pub(super) async fn add(&mut self, key: &[u8], object: &[u8]) -> Result<(), Error> {
        [key, object].iter().for_each(|part| self.entries.put_u32(part.len() as u32));
        [key, object].iter().for_each(|part| self.entries.put_slice(part));
        if self.entries.len() >= CHUNK_BYTES {
            self.wait_for_uploads(self.uploads_max - 1).await?;
            let index = self.files.len();
            let name = format!("{}.{}", self.location.name(), Uuid::new_v4());
            let file = sibling(&self.location, &name);
            let chunk = encode(std::mem::take(&mut self.entries), self.recipient);
            self.files.push((name, String::new()));
            self.uploads.spawn(async move {
                let chunk = chunk.await?;
                let uploaded = (index, checksum(&chunk), chunk.len() as u64);
                file.write(chunk).await.map(|()| uploaded)
            });
        }
        Ok(())
    }

    /// Creates the bundle, unless it exists. `header` receives the size of the chunks. Returns the header and size of the stored bundle,
    /// whichever process has written it.
    pub(super) async fn commit<H: Serialize + DeserializeOwned>(
        mut self,
        header: impl FnOnce(u64) -> H,
    ) -> Result<(H, u64), Error> {
        let chunk = encode(std::mem::take(&mut self.entries), self.recipient).await?;
        if let Err(error) = self.wait_for_uploads(0).await {
            self.discard().await;
            return Err(error);
        }
        self.bytes += chunk.len() as u64;
        let envelope =
            Envelope { format: FORMAT, header: header(self.bytes), files: self.files, bytes: self.bytes };
        let rest = [&serde_json::to_vec(&envelope).map_err(cluster_error)?[..], &chunk].join(&b'\n');
        if self.location.create([checksum(&rest).as_bytes(), &rest].join(&b'\n').into()).await? {
            return Ok((envelope.header, envelope.bytes));
        }
        let stored = Bundle::find(&self.location).await?.map(|stored| (stored.header, stored.bytes));
        stored.ok_or_else(|| Error::Cluster(format!("another process is writing {}", self.location.path())))
    }

    /// Deletes the chunks that were uploaded. Retention eventually deletes any that remain.
    pub(super) async fn discard(mut self) {
        // An upload that is cancelled could still complete after its file has been deleted.
        while self.uploads.join_next().await.is_some() {}
        for (name, _) in &self.files {
            if sibling(&self.location, name).remove().await.is_err() {
                return;
            }
        }
    }

    async fn wait_for_uploads(&mut self, remaining_max: usize) -> Result<(), Error> {
        while self.uploads.len() > remaining_max
            && let Some(uploaded) = self.uploads.join_next().await
        {
            let (index, checksum, bytes) = uploaded.map_err(cluster_error)??;
            self.files[index].1 = checksum;
            self.bytes += bytes;
        }
        Ok(())
    }
}

impl<H: DeserializeOwned> Bundle<H> {
    /// Opens a bundle that must exist.
    pub(super) async fn open(location: Location) -> Result<Self, Error> {
        Self::find(&location).await?.ok_or_else(|| corrupt(&location, "it is missing"))
    }

    pub(super) async fn find(location: &Location) -> Result<Option<Self>, Error> {
        let Some(file) = location.read().await? else { return Ok(None) };
        let verified = split_line(&file).filter(|(expected, rest)| *expected == checksum(rest));
        let (json, chunk) = verified
            .and_then(|(_, rest)| split_line(&rest))
            .ok_or_else(|| corrupt(location, "its checksum does not match"))?;
        if serde_json::from_slice::<Envelope<IgnoredAny>>(&json).is_ok_and(|envelope| envelope.format > FORMAT) {
            return Err(Error::Invalid(format!(
                "{} was written by a later release; upgrade to read it",
                location.path()
            )));
        }
        let Envelope { header, files, bytes, .. } =
            serde_json::from_slice(&json).map_err(|error| corrupt(location, error))?;
        Ok(Some(Self {
            header,
            bytes,
            location: location.clone(),
            files: files.into_iter(),
            last_chunk: Some(chunk),
        }))
    }

    /// Verifies the checksums of all chunks, and returns the header.
    pub(super) async fn verify(self) -> Result<H, Error> {
        for (name, expected) in self.files {
            read_chunk(&sibling(&self.location, &name), &expected).await?;
        }
        Ok(self.header)
    }

    /// Returns the entries of the next chunk, or `None` at the end.
    pub(super) async fn next_chunk(&mut self, identity: Option<&Identity>) -> Result<Option<Vec<Entry>>, Error> {
        let chunk = match self.files.next() {
            Some((name, expected)) => Some(read_chunk(&sibling(&self.location, &name), &expected).await?),
            None => self.last_chunk.take(),
        };
        chunk
            .map(|chunk| decode_chunk(&chunk, identity).map_err(|error| corrupt(&self.location, error)))
            .transpose()
    }
}

async fn read_chunk(file: &Location, expected: &str) -> Result<Bytes, Error> {
    let chunk = file.read().await?.filter(|chunk| checksum(chunk) == expected);
    chunk.ok_or_else(|| corrupt(file, "it is missing, or its checksum does not match"))
}

async fn encode(entries: Vec<u8>, recipient: Option<Recipient>) -> Result<Bytes, Error> {
    if entries.len() <= INLINE_BYTES_MAX {
        return encode_chunk(&entries, recipient);
    }
    tokio::task::spawn_blocking(move || encode_chunk(&entries, recipient)).await.map_err(cluster_error)?
}

fn encode_chunk(entries: &[u8], recipient: Option<Recipient>) -> Result<Bytes, Error> {
    let compressed = compress(&[entries]);
    let Some(recipient) = recipient else { return Ok(compressed) };
    let (mut encryptor, header) = Encryptor::start(&recipient)?;
    Ok([header, encryptor.add(&compressed)?, encryptor.finish()?].concat().into())
}

fn decode_chunk(chunk: &[u8], identity: Option<&Identity>) -> Result<Vec<Entry>, Box<dyn std::error::Error>> {
    let mut rest = Vec::new();
    if GzDecoder::new(plaintext(chunk, identity)?).take(CHUNK_BYTES_MAX).read_to_end(&mut rest)? as u64
        == CHUNK_BYTES_MAX
    {
        return Err("a chunk is too large".into());
    }
    rest.shrink_to_fit();
    let mut rest = Bytes::from(rest);
    let mut entries = Vec::new();
    while !rest.is_empty() {
        let key_length = rest.try_get_u32()? as usize;
        let object_length = rest.try_get_u32()? as usize;
        if key_length.saturating_add(object_length) > rest.len() {
            return Err("an entry is truncated".into());
        }
        let (key, object) = (rest.split_to(key_length), rest.split_to(object_length));
        entries.push((key, if object.is_empty() { Object::default() } else { Object::decode(object)? }));
    }
    Ok(entries)
}

fn split_line(bytes: &Bytes) -> Option<(Bytes, Bytes)> {
    let end = bytes.iter().position(|&byte| byte == b'\n')?;
    Some((bytes.slice(..end), bytes.slice(end + 1..)))
}

fn checksum(bytes: &[u8]) -> String {
    hex(digest(&SHA256, bytes).as_ref())
}

fn sibling(file: &Location, name: &str) -> Location {
    file.parent().unwrap_or_else(|| file.clone()).child(name)
}

fn corrupt(file: &Location, why: impl ToString) -> Error {
    Error::Corrupt { file: file.path().to_owned(), why: why.to_string() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dynamo::hlc::Hlc;
    use dynamo::object::{Actor, Context, Payload, Value};

    #[tokio::test]
    #[ignore = "slow: make unit-long"]
    async fn bundle_holds_an_object_of_hundreds_of_mebibytes() {
        let payload = Payload::Bytes(vec![7; 8 << 20].into());
        let value = Value { timestamp: Hlc(1), expires_at_ms: None, payload, is_overwrite: false };
        let put = |object: Object, birth| {
            object.put(Actor { incarnation: 1, birth }, &Context::default(), value.clone())
        };
        let (object, location) = ((1..=33).fold(Object::default(), put), Location::in_memory().child("bundle"));
        let mut writer = BundleWriter::new(location.clone(), None);
        writer.add(b"key", &object.encode()).await.unwrap();
        writer.commit(|_| ()).await.unwrap();
        let entries = Bundle::<()>::open(location).await.unwrap().next_chunk(None).await.unwrap();
        assert!(entries == Some(vec![(Bytes::from("key"), object)]));
    }
}
