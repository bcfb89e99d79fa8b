//! The data directory: the identity of its data, and the lock that restricts it to one process.

use annulus_engine::BeforeSplit;
use std::fs::{self, File, OpenOptions, TryLockError};
use std::io::{ErrorKind, Write};
use std::path::{Path, PathBuf};
use uuid::Uuid;

/// The contents of the `format` file until the storage engine splits its data into shards.
const FORMAT: &str = "annulus data 1";
/// The contents of the `format` file once the storage engine has split its data into shards. Version 0.5.0 and earlier reject this
/// format, because they would not find the data in the shards.
const FORMAT_SHARDED: &str = "annulus data 2";
/// Discarded data is moved to this directory before it is deleted.
const TRASH_DIRECTORY: &str = "given-up";

/// A data directory, which this process locks exclusively until the value is dropped.
///
/// It contains:
///
/// * `data`: the storage engine's directory.
/// * `incarnation`: a UUID that identifies the contents of `data`, and changes only when they are discarded. Other nodes treat a
///   node with a new incarnation as a new member.
/// * `cluster`: the UID of the cluster that the directory belongs to.
/// * `format`: the version of the directory's layout.
/// * `lock`: the file that is locked.
#[derive(Debug)]
pub struct DataDirectory {
    directory: PathBuf,
    incarnation: Uuid,
    /// Closing this file releases the lock.
    _lock: File,
}

/// An error that makes a data directory unusable. The data is unchanged, unless the failed method documents otherwise.
#[derive(Debug, thiserror::Error)]
pub enum DirectoryError {
    /// A file cannot be read or written.
    #[error("{step} {path}: {source}")]
    Io {
        /// The operation that failed.
        step: &'static str,
        /// The path of the file.
        path: PathBuf,
        /// The underlying error.
        source: std::io::Error,
    },
    /// Another process has locked the directory.
    #[error("{0} is in use by another process; every node needs a data directory of its own")]
    InUse(PathBuf),
    /// The directory has an unsupported format.
    #[error("{path} contains \"{found}\"; this version supports \"{FORMAT}\" and \"{FORMAT_SHARDED}\"")]
    Format {
        /// The path of the `format` file.
        path: PathBuf,
        /// The contents of that file.
        found: String,
    },
    /// A required file is missing or corrupt, so the data must not be used.
    #[error(
        "{path} is missing or corrupt, but the directory contains data; restore the file, or start with an empty volume"
    )]
    Corrupt {
        /// The path of the file.
        path: PathBuf,
    },
}

impl DataDirectory {
    /// Opens a data directory, or creates one with a new incarnation.
    ///
    /// # Errors
    /// [`DirectoryError`].
    pub fn open(directory: &Path) -> Result<Self, DirectoryError> {
        fs::create_dir_all(directory).map_err(io_error("creating", directory))?;
        let lock = lock(directory)?;
        let format = directory.join("format");
        match read(&format)? {
            Some(found) if found == FORMAT || found == FORMAT_SHARDED => {}
            Some(found) => return Err(DirectoryError::Format { path: format, found }),
            None if directory.join("data").exists() => return Err(DirectoryError::Corrupt { path: format }),
            None => write_durably(&format, FORMAT)?,
        }
        let path = directory.join("incarnation");
        let incarnation = match read(&path)? {
            Some(text) => Uuid::parse_str(&text).map_err(|_| DirectoryError::Corrupt { path })?,
            // Do not replace a lost incarnation: with a new one, the node would no longer be the member that the data belongs to.
            None if directory.join("data").exists() => return Err(DirectoryError::Corrupt { path }),
            None => new_incarnation(&path)?,
        };
        remove(&directory.join(TRASH_DIRECTORY))?;
        Ok(Self { directory: directory.to_owned(), incarnation, _lock: lock })
    }

    /// Discards the data and assigns a new incarnation. The data must not be open.
    ///
    /// If this method is interrupted, either all of the data remains or none of it. If the data remains, call the method again.
    ///
    /// # Errors
    /// [`DirectoryError`]. The new incarnation may already have been stored.
    pub fn reset(&mut self) -> Result<(), DirectoryError> {
        // Change the incarnation before removing the data. If the process crashes in between, it restarts as a new member, which
        // is safe. In the opposite order, it would restart empty as the old member, and other nodes would still rely on its data.
        self.incarnation = new_incarnation(&self.directory.join("incarnation"))?;
        let data = self.data();
        let trash = self.directory.join(TRASH_DIRECTORY);
        remove(&trash)?;
        match fs::rename(&data, &trash) {
            Err(error) if error.kind() != ErrorKind::NotFound => return Err(io_error("renaming", &data)(error)),
            _ => sync_directory(&self.directory)?,
        }
        remove(&trash)?;
        write_durably(&self.directory.join("format"), FORMAT)
    }

    /// Returns the callback that the engine runs before it splits its data into shards. The callback updates the `format` file, so
    /// that version 0.5.0 and earlier reject the directory.
    pub fn before_split(&self) -> BeforeSplit {
        let path = self.directory.join("format");
        let mark_sharded = move || match read(&path)? {
            Some(found) if found == FORMAT_SHARDED => Ok(()),
            _ => write_durably(&path, FORMAT_SHARDED),
        };
        Box::new(move || mark_sharded().map_err(std::io::Error::other))
    }

    /// Returns the incarnation, which identifies the data in the directory.
    #[must_use]
    pub fn incarnation(&self) -> Uuid {
        self.incarnation
    }

    /// Returns the storage engine's directory.
    #[must_use]
    pub fn data(&self) -> PathBuf {
        self.directory.join("data")
    }

    /// Returns the UID of the cluster that the directory belongs to, or `None` if it is not bound to one yet.
    ///
    /// # Errors
    /// [`DirectoryError`].
    pub fn cluster(&self) -> Result<Option<Uuid>, DirectoryError> {
        let path = self.directory.join("cluster");
        let Some(text) = read(&path)? else { return Ok(None) };
        Uuid::parse_str(&text).map(Some).map_err(|_| DirectoryError::Corrupt { path })
    }

    /// Binds the directory to a cluster, replacing any previous binding.
    ///
    /// # Errors
    /// [`DirectoryError`]. The directory then has either the previous binding or the new one.
    pub fn bind_cluster(&self, cluster: Uuid) -> Result<(), DirectoryError> {
        write_durably(&self.directory.join("cluster"), &cluster.to_string())
    }
}

fn new_incarnation(path: &Path) -> Result<Uuid, DirectoryError> {
    let incarnation = Uuid::new_v4();
    write_durably(path, &incarnation.to_string())?;
    Ok(incarnation)
}

/// Removes a directory recursively, if it exists.
fn remove(path: &Path) -> Result<(), DirectoryError> {
    match fs::remove_dir_all(path) {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(io_error("removing", path)(error)),
        _ => Ok(()),
    }
}

fn lock(directory: &Path) -> Result<File, DirectoryError> {
    let path = directory.join("lock");
    let file = OpenOptions::new()
        .create(true)
        .truncate(false)
        .write(true)
        .open(&path)
        .map_err(io_error("opening", &path))?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => Err(DirectoryError::InUse(directory.to_owned())),
        Err(TryLockError::Error(source)) => Err(io_error("locking", &path)(source)),
    }
}

fn read(path: &Path) -> Result<Option<String>, DirectoryError> {
    match fs::read_to_string(path) {
        Ok(text) => Ok(Some(text.trim().to_owned())),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) if error.kind() == ErrorKind::InvalidData => {
            Err(DirectoryError::Corrupt { path: path.to_owned() })
        }
        Err(error) => Err(io_error("reading", path)(error)),
    }
}

/// Writes a small file atomically and durably: a crash never leaves it partially written.
fn write_durably(path: &Path, text: &str) -> Result<(), DirectoryError> {
    let temporary = path.with_extension("new");
    let mut file = File::create(&temporary).map_err(io_error("creating", &temporary))?;
    writeln!(file, "{text}").and_then(|()| file.sync_all()).map_err(io_error("writing", &temporary))?;
    fs::rename(&temporary, path).map_err(io_error("renaming", &temporary))?;
    sync_directory(path.parent().unwrap_or(Path::new(".")))
}

fn sync_directory(path: &Path) -> Result<(), DirectoryError> {
    File::open(path).and_then(|directory| directory.sync_all()).map_err(io_error("syncing", path))
}

fn io_error(step: &'static str, path: &Path) -> impl FnOnce(std::io::Error) -> DirectoryError {
    move |source| DirectoryError::Io { step, path: path.to_owned(), source }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn incarnation_and_cluster_persist_across_reopening() {
        let temp = tempfile::tempdir().unwrap();
        let cluster = Uuid::new_v4();
        let incarnation = {
            let directory = DataDirectory::open(temp.path()).unwrap();
            assert_eq!(directory.cluster().unwrap(), None);
            directory.bind_cluster(cluster).unwrap();
            directory.incarnation()
        };
        let directory = DataDirectory::open(temp.path()).unwrap();
        assert_eq!((directory.incarnation(), directory.cluster().unwrap()), (incarnation, Some(cluster)));
    }

    /// A *renewed* directory is one on which `reset` has been called.
    #[test]
    fn renewed_directory_is_empty_and_has_a_new_incarnation() {
        let temp = tempfile::tempdir().unwrap();
        let cluster = Uuid::new_v4();
        let mut directory = DataDirectory::open(temp.path()).unwrap();
        directory.bind_cluster(cluster).unwrap();
        let before = directory.incarnation();
        fs::create_dir(directory.data()).unwrap();
        fs::write(directory.data().join("values"), "old").unwrap();
        // Simulate the leftovers of an interrupted earlier reset.
        fs::create_dir(temp.path().join(TRASH_DIRECTORY)).unwrap();
        directory.reset().unwrap();
        let after = directory.incarnation();
        assert_ne!(after, before);
        assert!(!directory.data().exists() && !temp.path().join(TRASH_DIRECTORY).exists());
        drop(directory);
        let directory = DataDirectory::open(temp.path()).unwrap();
        assert_eq!((directory.incarnation(), directory.cluster().unwrap()), (after, Some(cluster)));
    }

    #[test]
    fn open_directory_is_locked_exclusively() {
        let temp = tempfile::tempdir().unwrap();
        let first = DataDirectory::open(temp.path()).unwrap();
        assert!(matches!(DataDirectory::open(temp.path()), Err(DirectoryError::InUse(_))));
        drop(first);
        DataDirectory::open(temp.path()).unwrap();
    }

    #[test]
    fn data_without_incarnation_or_format_file_is_rejected() {
        for lost in ["incarnation", "format"] {
            let temp = tempfile::tempdir().unwrap();
            fs::create_dir(DataDirectory::open(temp.path()).unwrap().data()).unwrap();
            fs::remove_file(temp.path().join(lost)).unwrap();
            let refused = DataDirectory::open(temp.path()).unwrap_err();
            assert!(matches!(refused, DirectoryError::Corrupt { path } if path.ends_with(lost)));
        }
    }

    #[test]
    fn format_is_sharded_after_a_split_until_the_directory_is_reset() {
        let temp = tempfile::tempdir().unwrap();
        let format = || read(&temp.path().join("format")).unwrap().unwrap();
        DataDirectory::open(temp.path()).unwrap().before_split()().unwrap();
        assert_eq!(format(), FORMAT_SHARDED);
        DataDirectory::open(temp.path()).unwrap().reset().unwrap();
        assert_eq!(format(), FORMAT);
    }

    #[test]
    fn newer_format_is_rejected() {
        let temp = tempfile::tempdir().unwrap();
        drop(DataDirectory::open(temp.path()).unwrap());
        fs::write(temp.path().join("format"), "annulus data 3\n").unwrap();
        assert!(matches!(DataDirectory::open(temp.path()), Err(DirectoryError::Format { .. })));
    }
}
