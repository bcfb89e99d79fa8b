//! File operations that differ between operating systems. Systems other than Linux are supported only for development.

#[cfg(target_os = "linux")]
pub(super) use linux::{CORRUPTION_ERRORS, allocate, evict_from_page_cache, sync_recursively};
#[cfg(not(target_os = "linux"))]
pub(super) use portable::{CORRUPTION_ERRORS, allocate, evict_from_page_cache, sync_recursively};

#[cfg(target_os = "linux")]
mod linux {
    use nix::errno::Errno;
    use nix::fcntl::{FallocateFlags, PosixFadviseAdvice, fallocate, posix_fadvise};
    use std::fs::File;
    use std::io;
    use std::path::Path;

    /// The errors with which file systems report corrupt data.
    pub const CORRUPTION_ERRORS: &[Errno] = &[Errno::EIO, Errno::EBADMSG, Errno::EUCLEAN];

    /// Makes a directory durable, with all its contents.
    pub fn sync_recursively(path: &Path) -> io::Result<()> {
        Ok(nix::unistd::syncfs(File::open(path)?)?)
    }

    /// Allocates disk space for an empty file.
    pub fn allocate(file: &File, bytes: u32) -> io::Result<()> {
        Ok(fallocate(file, FallocateFlags::empty(), 0, bytes.into())?)
    }

    /// Evicts the clean pages of a file.
    pub fn evict_from_page_cache(file: &File) -> io::Result<()> {
        // An offset and a length of 0 select the whole file.
        Ok(posix_fadvise(file, 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED)?)
    }
}

#[cfg(not(target_os = "linux"))]
mod portable {
    use nix::errno::Errno;
    use std::fs::{self, File};
    use std::io::{self, Write};
    use std::path::Path;

    pub const CORRUPTION_ERRORS: &[Errno] = &[Errno::EIO, Errno::EBADMSG];

    pub fn sync_recursively(path: &Path) -> io::Result<()> {
        if path.is_dir() {
            fs::read_dir(path)?.try_for_each(|entry| sync_recursively(&entry?.path()))?;
        }
        File::open(path)?.sync_all()
    }

    pub fn allocate(mut file: &File, bytes: u32) -> io::Result<()> {
        file.write_all(&vec![0; bytes as usize])
    }

    /// Has no portable equivalent. A node that restarts after a failed sync may therefore read data that is not on its disk.
    #[allow(clippy::unnecessary_wraps, reason = "it can fail on Linux")]
    pub fn evict_from_page_cache(_: &File) -> io::Result<()> {
        Ok(())
    }
}
