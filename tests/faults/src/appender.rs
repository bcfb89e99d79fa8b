//! The appender, for the control experiment: it only appends to a file, syncs it, and reports how much is durable. Any data that
//! it loses in a power failure was lost by the sandbox or the file system, not by a node.

use anyhow::Context;
use std::fs::OpenOptions;
use std::io::{BufRead, BufReader, Read, Write};
use std::path::Path;

const RECORD_BYTES: usize = 1000;
/// Maximum number of records per sync.
const RECORDS_MAX: u64 = 20;

fn record(number: u64) -> Vec<u8> {
    number.to_le_bytes().repeat(RECORD_BYTES / 8)
}

/// Counts the valid records at the start of a file, ignoring anything after them.
///
/// # Errors
/// Fails if the file cannot be read.
pub fn count_records(path: &Path) -> anyhow::Result<u64> {
    let bytes = if path.exists() { std::fs::read(path)? } else { Vec::new() };
    let good = bytes.chunks(RECORD_BYTES).zip(0..).take_while(|(bytes, number)| **bytes == record(*number));
    Ok(good.count() as u64)
}

/// Appends after the last valid record until it is killed, and prints the number of records after each sync.
///
/// # Errors
/// Fails if the disk fails.
pub fn append(path: &Path) -> anyhow::Result<()> {
    let mut number = count_records(path)?;
    let mut file = OpenOptions::new().create(true).append(true).open(path)?;
    file.set_len(number * RECORD_BYTES as u64)?;
    loop {
        let next = number + 1 + number % RECORDS_MAX;
        file.write_all(&(number..next).flat_map(record).collect::<Vec<u8>>())?;
        file.sync_data()?;
        number = next;
        writeln!(std::io::stdout(), "{number}")?;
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
