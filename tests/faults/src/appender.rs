//! The *appender*: a process that only appends records to a file, syncs the file, and prints how many records are durable.
//!
//! It is the control in power failure tests. If the appender loses synced data, the fault lies with the test environment or the
//! file system, not with Annulus.

use anyhow::Context;
use std::fs::OpenOptions;
use std::io::{BufRead, BufReader, Read, Write};
use std::path::Path;

const RECORD_BYTES: usize = 1000;
const RECORDS_PER_SYNC_MAX: u64 = 20;

fn record(number: u64) -> Vec<u8> {
    number.to_le_bytes().repeat(RECORD_BYTES / 8)
}

/// Counts the valid records at the start of a file, ignoring anything after them.
///
/// # Errors
/// Fails if the file cannot be read.
pub fn count_records(path: &Path) -> anyhow::Result<u64> {
    let bytes = if path.exists() { std::fs::read(path)? } else { Vec::new() };
    let valid = bytes.chunks(RECORD_BYTES).zip(0..).take_while(|(bytes, number)| **bytes == record(*number));
    Ok(valid.count() as u64)
}

/// Appends after the last valid record until the process is killed, and prints the number of records after each sync.
///
/// # Errors
/// Fails if the disk fails.
pub fn append(path: &Path) -> anyhow::Result<()> {
    let mut count = count_records(path)?;
    let mut file = OpenOptions::new().create(true).append(true).open(path)?;
    file.set_len(count * RECORD_BYTES as u64)?;
    loop {
        // Vary the size of the writes, between 1 and `RECORDS_PER_SYNC_MAX` records.
        let new_count = count + 1 + count % RECORDS_PER_SYNC_MAX;
        file.write_all(&(count..new_count).flat_map(record).collect::<Vec<u8>>())?;
        file.sync_data()?;
        count = new_count;
        writeln!(std::io::stdout(), "{count}")?;
    }
}

/// Parses the output of a terminated appender. Returns the number of durable records and the number of syncs.
///
/// # Errors
/// Fails if a line is not a number.
pub fn parse_output(output: impl Read) -> anyhow::Result<(u64, u64)> {
    let (mut durable, mut syncs) = (0, 0);
    for line in BufReader::new(output).lines() {
        let line = line?;
        durable = line.parse().with_context(|| format!("{line:?} is not a number of records"))?;
        syncs += 1;
    }
    Ok((durable, syncs))
}
