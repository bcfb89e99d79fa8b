//! Joins the files of a backup into one RDB file, because Redis loads only one.
//!
//! No key is in two files, and each file selects a database before its first key. The files' contents can therefore be concatenated
//! without decoding them, between a single header and trailer.

use crate::choice::Purpose;
use crate::encryption::Identity;
use crate::file::{Download, download_whole, read_verified};
use crate::rdb_restore::check_decryption_key;
use crate::source::{RdbFiles, RestoreOptions, Source, find};
use crate::{Error, Location, Manifest};
use annulus_redis::rdb::FileWriter;
use std::io::{self, Read, Write};
use tokio::sync::mpsc;

/// Size of an RDB file's trailer: the end-of-file opcode and the checksum.
const TRAILER_BYTES: usize = 9;
/// Number of bytes that are copied at a time.
const CHUNK_BYTES: u64 = 1 << 20;

/// Writes a backup to `output` as one uncompressed RDB file, in constant memory, and returns its manifest. `from` is a backup, or a
/// directory whose latest backup is used. `identity` is the private key of an encrypted backup.
///
/// # Errors
/// Fails with [`Error`]. The output then has no trailer, so Redis refuses to load it.
pub async fn export(
    from: &Location,
    identity: Option<&Identity>,
    now_ms: u64,
    mut output: impl Write,
) -> Result<Manifest, Error> {
    let found = find(from, Purpose::Keys(None), &RestoreOptions::default(), now_ms).await?;
    let (directory, manifest) = match found.source {
        Some(Source::Files(RdbFiles::Backup(directory, manifest))) => (directory, manifest),
        Some(Source::Files(RdbFiles::Dump(..))) => {
            return Err(Error::Invalid(format!("{} is already an RDB file; specify a backup", from.path())));
        }
        _ => return Err(Error::Invalid(String::from("an archive cannot be exported; specify a backup"))),
    };
    found.warning.inspect(|warning| tracing::warn!(warning));
    check_decryption_key(&manifest, identity)?;
    let unwritable = |error: io::Error| Error::Invalid(format!("cannot write the RDB file: {error}"));
    let (mut rdb, header) = FileWriter::begin();
    output.write_all(&header).map_err(unwritable)?;
    for file in &manifest.files {
        let location = directory.child(&file.name);
        let download = Download::start(download_whole(&location, file.bytes));
        let error_handle = download.error_handle();
        let (sender, mut chunks) = mpsc::channel(1);
        let file = file.clone();
        let identity = identity.cloned();
        let header = header.clone();
        let reading = tokio::task::spawn_blocking(move || {
            read_verified(download, identity.as_ref(), &file, |input| {
                send_contents(input, &header, &sender).map_err(|error| error.to_string())
            })
        });
        while let Some(chunk) = chunks.recv().await {
            rdb.add(&chunk);
            output.write_all(&chunk).map_err(unwritable)?;
        }
        let read = reading.await.map_err(|error| Error::Cluster(error.to_string()))?;
        read.map_err(|why| error_handle.or_corrupt(&location, why))?;
    }
    output.write_all(&rdb.end()).and_then(|()| output.flush()).map_err(unwritable)?;
    Ok(*manifest)
}

/// Sends the bytes between the header and the trailer of an RDB file.
fn send_contents(input: &mut dyn Read, header: &[u8], chunks: &mpsc::Sender<Vec<u8>>) -> io::Result<()> {
    let mut buffer = vec![0; header.len()];
    input.read_exact(&mut buffer)?;
    if buffer != header {
        return Err(io::Error::other("it does not have the expected RDB version"));
    }
    buffer.clear();
    while input.take(CHUNK_BYTES).read_to_end(&mut buffer)? > 0 {
        // Hold back the last bytes, which may be the trailer.
        let last = buffer.split_off(buffer.len().saturating_sub(TRAILER_BYTES));
        chunks.blocking_send(std::mem::replace(&mut buffer, last)).map_err(io::Error::other)?;
    }
    Ok(())
}
