// Preloaded into a server, this delays each pread that misses the page cache by READ_DELAY_US, as a network volume does. Concurrent reads
// do not delay each other.
#define _GNU_SOURCE
#include <sys/syscall.h>
#include <sys/uio.h>
#include <unistd.h>

ssize_t pread64(int file, void *buffer, size_t length, off64_t offset) {
  ssize_t cached = preadv2(file, &(struct iovec){buffer, length}, 1, offset, RWF_NOWAIT);
  if (cached >= 0 && (size_t)cached == length) {
    return cached;
  }
  usleep(READ_DELAY_US);
  return syscall(SYS_pread64, file, buffer, length, offset);
}

[[gnu::alias("pread64")]] ssize_t pread(int file, void *buffer, size_t length, off_t offset);
