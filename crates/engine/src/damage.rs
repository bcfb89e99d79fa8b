//! Corruption of stored data: classifies errors, and maintains a marker file that reports detected corruption to the next start.

use nix::errno::Errno;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::path::Path;
use std::time::{SystemTime, UNIX_EPOCH};

/// Name of the corruption marker. Its first line is the time of detection in Unix milliseconds, and its second describes the
/// corruption.
const NOTE: &str = "damage";

/// The reason why a store cannot be opened.
#[derive(Debug, thiserror::Error)]
pub(super) enum Fault {
    /// Acknowledged data is missing or corrupt.
    #[error("{0}")]
    Damaged(String),
    /// Any other error.
    #[error("{0}")]
    Io(String),
}

/// Returns a function that converts an I/O error on a required file into a `Fault`.
pub(super) fn failed(path: &Path) -> impl FnOnce(io::Error) -> Fault {
    move |error| {
        let reason = format!("{} cannot be read: {error}", path.display());
        if shows_damage(&error) { Fault::Damaged(reason) } else { Fault::Io(reason) }
    }
}

/// Returns whether an I/O error means that a file is corrupt or missing.
fn shows_damage(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::NotFound | ErrorKind::UnexpectedEof | ErrorKind::InvalidData)
        || error
            .raw_os_error()
            .is_some_and(|number| matches!(Errno::from_raw(number), Errno::EIO | Errno::EUCLEAN | Errno::EBADMSG))
}

/// Returns whether a fjall error means that its files are corrupt.
pub(super) fn is_damage(error: &fjall::Error) -> bool {
    match error {
        fjall::Error::Io(error) | fjall::Error::Storage(fjall::LsmError::Io(error)) => shows_damage(error),
        fjall::Error::Poisoned | fjall::Error::Locked | fjall::Error::KeyspaceDeleted => false,
        _ => true,
    }
}

/// Returns the description in the corruption marker, if the marker exists.
pub(super) fn noted(directory: &Path) -> Option<String> {
    let text = fs::read(directory.join(NOTE)).ok()?;
    let text = String::from_utf8_lossy(&text);
    // A truncated or garbled marker still counts as a marker.
    Some(text.split_once('\n').unwrap_or_default().1.trim_end().to_owned())
}

/// Writes the corruption marker, with the current time.
pub(super) fn note(directory: &Path, what: &str) {
    let written = File::create(directory.join(NOTE)).and_then(|mut file| {
        writeln!(file, "{}\n{what}", now_ms())?;
        file.sync_all()
    });
    if let Err(error) = written {
        tracing::warn!(%error, "cannot record that the stored data is corrupt");
    }
}

/// Removes the corruption marker. Call it only after all data has been verified.
pub(super) fn forget(directory: &Path) -> io::Result<()> {
    match fs::remove_file(directory.join(NOTE)) {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

/// Returns the system time in Unix milliseconds.
#[must_use]
pub fn now_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}
