//! `annulus-node convert-rdb`: converts a Redis RDB file to the Redis commands that recreate its data, for migration from Redis.

use annulus_redis::rdb::{ConversionStats, convert, verify};
use annulus_replication::storage::now_ms;
use anyhow::Context;
use std::fs::File;
use std::io::{self, BufReader, BufWriter, Seek, SeekFrom};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};

/// Size of the input buffer and of the output buffer.
const BUFFER_BYTES: usize = 1 << 20;

/// Flags of `convert-rdb`.
#[derive(clap::Args)]
pub struct Arguments {
    /// The RDB file, such as dump.rdb, or `-` for standard input.
    file: PathBuf,
    /// Replace existing keys instead of leaving them unchanged.
    #[arg(long)]
    replace: bool,
    /// Succeed even if Annulus cannot store the types of some keys, and list them.
    #[arg(long, env = "ANNULUS_ALLOW_SKIPPED_KEYS")]
    allow_skipped_keys: bool,
}

/// Writes the commands to standard output, and reports on standard error any data that cannot be converted.
pub fn run(arguments: &Arguments) -> anyhow::Result<()> {
    let path = &arguments.file;
    let input = open(path).with_context(|| format!("opening {}", path.display()))?;
    verify_if_regular(&input).with_context(|| format!("reading {}; nothing was converted", path.display()))?;
    let result = convert(
        BufReader::with_capacity(BUFFER_BYTES, input),
        BufWriter::with_capacity(BUFFER_BYTES, io::stdout().lock()),
        arguments.replace,
        now_ms(),
        |key, warning| eprintln!("key {:?}: {warning}", String::from_utf8_lossy(key)),
    );
    let stats = result.with_context(|| format!("reading {}; the output is incomplete", path.display()))?;
    let ConversionStats { keys, expired, unsupported, libraries, warning } = stats;
    if let Some(warning) = warning {
        eprintln!("warning: {warning}");
    }
    eprintln!(
        "{keys} keys converted; {libraries} function libraries converted; \
         skipped: {expired} expired keys, {unsupported} that cannot be stored"
    );
    anyhow::ensure!(
        unsupported == 0 || arguments.allow_skipped_keys,
        "the output lacks the keys that cannot be stored; to accept their loss, add --allow-skipped-keys"
    );
    Ok(())
}

fn open(path: &Path) -> io::Result<File> {
    match path.to_str() {
        Some("-") => io::stdin().as_fd().try_clone_to_owned().map(File::from),
        _ => File::open(path),
    }
}

/// Verifies a regular file, so that no command is written for an invalid one. A pipe can be read only once.
fn verify_if_regular(mut input: &File) -> anyhow::Result<()> {
    if input.metadata()?.is_file() {
        let start = input.stream_position()?;
        verify(BufReader::with_capacity(BUFFER_BYTES, input))?;
        input.seek(SeekFrom::Start(start))?;
    }
    Ok(())
}
