//! Corruption of stored data: classifies errors, and maintains a marker file, so that detected corruption is still known
//! after a restart.

use crate::platform::CORRUPTION_ERRORS;
use nix::errno::Errno;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::path::Path;
use std::time::{SystemTime, UNIX_EPOCH};

/// File name of the corruption marker. The file's first line is the time of detection in Unix milliseconds. The second line
/// describes the corruption.
const MARKER_FILE: &str = "damage";

/// The reason why a store cannot be opened.
#[derive(Debug, thiserror::Error)]
pub(super) enum OpenError {
    /// Acknowledged data is missing or corrupt.
    #[error("{0}")]
    Corrupt(String),
    /// Any other error.
    #[error("{0}")]
    Io(String),
}

/// Returns a function that converts an I/O error on a required file into an `OpenError`.
pub(super) fn read_error(path: &Path) -> impl FnOnce(io::Error) -> OpenError {
    move |error| {
        let reason = format!("{} cannot be read: {error}", path.display());
        if is_io_corruption(&error) { OpenError::Corrupt(reason) } else { OpenError::Io(reason) }
    }
}

/// Returns whether an I/O error means that a file is corrupt or missing.
fn is_io_corruption(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::NotFound | ErrorKind::UnexpectedEof | ErrorKind::InvalidData)
        || error.raw_os_error().is_some_and(|errno| CORRUPTION_ERRORS.contains(&Errno::from_raw(errno)))
}

/// Returns whether an error from fjall, the LSM engine, means that the engine's files are corrupt.
pub(super) fn is_corruption(error: &fjall::Error) -> bool {
    match error {
        fjall::Error::Io(error) | fjall::Error::Storage(fjall::LsmError::Io(error)) => is_io_corruption(error),
        fjall::Error::Poisoned | fjall::Error::Locked | fjall::Error::KeyspaceDeleted => false,
        _ => true,
    }
}

/// Returns the description in the corruption marker, if the marker exists.
pub(super) fn read_marker(directory: &Path) -> Option<String> {
    // An unreadable, truncated or garbled marker still counts as a marker.
    let text = match fs::read(directory.join(MARKER_FILE)) {
        Err(error) if error.kind() == ErrorKind::NotFound => return None,
        text => text.unwrap_or_default(),
    };
    let text = String::from_utf8_lossy(&text);
    Some(text.split_once('\n').unwrap_or_default().1.trim_end().to_owned())
}

/// Writes the corruption marker, with the current time.
pub(super) fn write_marker(directory: &Path, description: &str) {
    let written = File::create(directory.join(MARKER_FILE)).and_then(|mut file| {
        writeln!(file, "{}\n{description}", now_ms())?;
        file.sync_all()?;
        File::open(directory)?.sync_all()
    });
    if let Err(error) = written {
        tracing::warn!(%error, "cannot record that the stored data is corrupt");
    }
}

/// Removes the corruption marker. Call it only after all data has been verified.
pub(super) fn remove_marker(directory: &Path) -> io::Result<()> {
    match fs::remove_file(directory.join(MARKER_FILE)) {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

/// Returns the system time in Unix milliseconds.
#[must_use]
pub fn now_ms() -> u64 {
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since_epoch.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unreadable_marker_counts_as_a_marker() {
        let directory = tempfile::tempdir().unwrap();
        assert_eq!(read_marker(directory.path()), None);
        // Reading a directory fails.
        fs::create_dir(directory.path().join(MARKER_FILE)).unwrap();
        assert_eq!(read_marker(directory.path()), Some(String::new()));
    }
}
