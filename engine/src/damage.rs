//! Damage to stored data: which errors show it, and what is known of it, noted in the engine's directory from one start to the next.

use nix::errno::Errno;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::path::Path;
use std::time::{SystemTime, UNIX_EPOCH};

/// The file that says when damage was found, in milliseconds since 1970, and in the next line what it is.
const NOTE: &str = "damage";

/// Why a store cannot be opened.
#[derive(Debug, thiserror::Error)]
pub(super) enum Fault {
    /// Something acknowledged is missing or unreadable.
    #[error("{0}")]
    Damaged(String),
    /// Something else is in the way.
    #[error("{0}")]
    Io(String),
}

/// What an error says of a file that has to be there.
pub(super) fn failed(path: &Path) -> impl FnOnce(io::Error) -> Fault {
    move |error| {
        let reason = format!("{} cannot be read: {error}", path.display());
        if shows_damage(&error) { Fault::Damaged(reason) } else { Fault::Io(reason) }
    }
}

/// Whether an error means that a file is damaged or gone, and not that something else is in the way.
fn shows_damage(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::NotFound | ErrorKind::UnexpectedEof | ErrorKind::InvalidData)
        || error
            .raw_os_error()
            .is_some_and(|number| matches!(Errno::from_raw(number), Errno::EIO | Errno::EUCLEAN | Errno::EBADMSG))
}

/// Whether an error of fjall means that its files are corrupt.
pub(super) fn is_damage(error: &fjall::Error) -> bool {
    match error {
        fjall::Error::Io(error) | fjall::Error::Storage(fjall::LsmError::Io(error)) => shows_damage(error),
        fjall::Error::Poisoned | fjall::Error::Locked | fjall::Error::KeyspaceDeleted => false,
        _ => true,
    }
}

/// What was damaged when the engine was last used.
pub(super) fn noted(directory: &Path) -> Option<String> {
    let text = fs::read(directory.join(NOTE)).ok()?;
    let text = String::from_utf8_lossy(&text);
    // Whatever became of the note, it was there.
    Some(text.split_once('\n').unwrap_or_default().1.trim_end().to_owned())
}

/// Notes damage that was found now.
pub(super) fn note(directory: &Path, what: &str) {
    let written = File::create(directory.join(NOTE)).and_then(|mut file| {
        writeln!(file, "{}\n{what}", now_ms())?;
        file.sync_all()
    });
    if let Err(error) = written {
        tracing::warn!(%error, "cannot note that the stored data is damaged");
    }
}

/// Forgets what was noted, since everything was read and is whole.
pub(super) fn forget(directory: &Path) -> io::Result<()> {
    match fs::remove_file(directory.join(NOTE)) {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

/// This machine's clock, in milliseconds since 1970.
#[must_use]
pub fn now_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}
