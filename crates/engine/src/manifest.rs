//! Parses the manifests of fjall, the LSM engine. Each keyspace (column family) has a manifest, which lists its tables (`SSTables`).
//!
//! In a keyspace's directory, the file `current` contains the number and the checksum of the newest manifest. Manifest 7, for
//! example, is the file `v7`. It contains the checksum of each table file.
//! fjall 3 writes these checksums but never verifies them.

use super::corruption::{OpenError, read_error};
use bytes::Buf;
use std::fs;
use std::path::Path;
use xxhash_rust::xxh3::xxh3_128;

/// Length of a manifest's trailer.
///
/// A manifest is an archive: named sections, then a table of contents (TOC), then the trailer. The trailer's fields are the magic
/// number (4 bytes), the version (1), the checksum type (1), and the TOC's checksum (16), offset (8) and length (8).
const TRAILER_BYTES: usize = 4 + 1 + 1 + 16 + 8 + 8;
/// Position of the TOC's offset within the trailer.
const TOC_OFFSET_POSITION: usize = 4 + 1 + 1 + 16;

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
pub(super) fn newest_manifest(keyspace: &Path) -> Result<(u64, u128), OpenError> {
    let path = keyspace.join("current");
    let current = fs::read(&path).map_err(read_error(&path))?;
    let mut fields = current.as_slice();
    let (Ok(number), Ok(checksum)) = (fields.try_get_u64_le(), fields.try_get_u128_le()) else {
        return Err(OpenError::Corrupt(format!("{} is truncated", path.display())));
    };
    Ok((number, checksum))
}

/// Verifies a keyspace's newest manifest, and returns the tables that it lists.
pub(super) fn read_tables(keyspace: &Path) -> Result<Vec<Table>, OpenError> {
    let (number, checksum) = newest_manifest(keyspace)?;
    let path = keyspace.join(format!("v{number}"));
    let manifest = fs::read(&path).map_err(read_error(&path))?;
    if xxh3_128(&manifest) != checksum {
        return Err(OpenError::Corrupt(format!("{} does not match its checksum", path.display())));
    }
    decode(&manifest).ok_or_else(|| OpenError::Corrupt(format!("{} cannot be parsed", path.display())))
}

fn decode(manifest: &[u8]) -> Option<Vec<Table>> {
    let trailer_start = manifest.len().checked_sub(TRAILER_BYTES)?;
    let toc_offset =
        usize::try_from((&manifest[trailer_start + TOC_OFFSET_POSITION..]).try_get_u64_le().ok()?).ok()?;
    // The section nests levels, sorted runs and tables. Each list starts with its length.
    let mut section = find_section(manifest.get(toc_offset..)?.strip_prefix(b"TOC!")?, manifest, b"tables")?;
    let mut tables = Vec::new();
    for level in 0..section.try_get_u8().ok()? {
        for _run in 0..section.try_get_u8().ok()? {
            for _table in 0..section.try_get_u32_le().ok()? {
                let id = section.try_get_u64_le().ok()?;
                let _checksum_type = section.try_get_u8().ok()?;
                let checksum = section.try_get_u128_le().ok()?;
                let _global_seqno = section.try_get_u64_le().ok()?;
                tables.push(Table { id, level, checksum });
            }
        }
    }
    Some(tables)
}

/// Looks up `name` in an archive's table of contents, and returns that section.
fn find_section<'a>(mut toc: &[u8], archive: &'a [u8], name: &[u8]) -> Option<&'a [u8]> {
    for _ in 0..toc.try_get_u32_le().ok()? {
        let offset = usize::try_from(toc.try_get_u64_le().ok()?).ok()?;
        let length = usize::try_from(toc.try_get_u64_le().ok()?).ok()?;
        let name_bytes = usize::from(toc.try_get_u16_le().ok()?);
        let (section_name, remaining) = toc.split_at_checked(name_bytes)?;
        if section_name == name {
            return archive.get(offset..offset.checked_add(length)?);
        }
        toc = remaining;
    }
    None
}
