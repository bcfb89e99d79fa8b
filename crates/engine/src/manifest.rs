//! Parses fjall's manifests. Each keyspace has one, which lists its tables.
//!
//! In a keyspace's directory, the file `current` contains the number and the checksum of the newest manifest. The manifest, for
//! example `v7`, contains the checksum of each table file. fjall 3 writes these checksums but never verifies them.

use super::damage::{Fault, failed};
use bytes::Buf;
use std::fs;
use std::path::Path;
use xxhash_rust::xxh3::xxh3_128;

/// Length of the trailer of a manifest, which is an archive of named sections: magic, version, checksum type, and the checksum,
/// offset and length of the table of contents.
const TRAILER_BYTES: usize = 4 + 1 + 1 + 16 + 8 + 8;

/// A table file, as listed in a manifest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Table {
    /// The table's ID, which is also its file name.
    pub(super) id: u64,
    /// The table's level in the LSM tree.
    pub(super) level: u8,
    /// The 128-bit XXH3 of the whole file.
    pub(super) checksum: u128,
}

/// Returns the number and the checksum of a keyspace's newest manifest. Each manifest has a higher number than its predecessor.
pub(super) fn newest_list(keyspace: &Path) -> Result<(u64, u128), Fault> {
    let path = keyspace.join("current");
    let current = fs::read(&path).map_err(failed(&path))?;
    let mut fields = current.as_slice();
    let (Ok(number), Ok(checksum)) = (fields.try_get_u64_le(), fields.try_get_u128_le()) else {
        return Err(Fault::Damaged(format!("{} is truncated", path.display())));
    };
    Ok((number, checksum))
}

/// Verifies a keyspace's newest manifest, and returns the tables that it lists.
pub(super) fn read_tables(keyspace: &Path) -> Result<Vec<Table>, Fault> {
    let (number, checksum) = newest_list(keyspace)?;
    let path = keyspace.join(format!("v{number}"));
    let list = fs::read(&path).map_err(failed(&path))?;
    let tables = if xxh3_128(&list) == checksum { decode(&list) } else { None };
    tables.ok_or_else(|| Fault::Damaged(format!("{} does not match its checksum", path.display())))
}

fn decode(list: &[u8]) -> Option<Vec<Table>> {
    let trailer = list.len().checked_sub(TRAILER_BYTES)?;
    let contents = usize::try_from((&list[trailer + 22..]).try_get_u64_le().ok()?).ok()?;
    let mut tables = section(list.get(contents..)?.strip_prefix(b"TOC!")?, list, b"tables")?;
    let mut found = Vec::new();
    for level in 0..tables.try_get_u8().ok()? {
        for _run in 0..tables.try_get_u8().ok()? {
            for _table in 0..tables.try_get_u32_le().ok()? {
                let id = tables.try_get_u64_le().ok()?;
                let _kind_of_checksum = tables.try_get_u8().ok()?;
                let checksum = tables.try_get_u128_le().ok()?;
                let _first_seqno = tables.try_get_u64_le().ok()?;
                found.push(Table { id, level, checksum });
            }
        }
    }
    Some(found)
}

/// Returns the section of an archive with the given name.
fn section<'a>(mut contents: &[u8], archive: &'a [u8], name: &[u8]) -> Option<&'a [u8]> {
    for _ in 0..contents.try_get_u32_le().ok()? {
        let from = usize::try_from(contents.try_get_u64_le().ok()?).ok()?;
        let length = usize::try_from(contents.try_get_u64_le().ok()?).ok()?;
        let name_bytes = usize::from(contents.try_get_u16_le().ok()?);
        let (its_name, others) = contents.split_at_checked(name_bytes)?;
        if its_name == name {
            return archive.get(from..from.checked_add(length)?);
        }
        contents = others;
    }
    None
}
