// Injects disk and clock faults into the nodes of `annulus-node dev`, which load this library with LD_PRELOAD.
//
// The node `node-N` maps the file `$FAULT_SHIM_DIRECTORY/node-N.faults`, which a test changes while the node runs. The node also opens
// its connections from 127.0.1.N, so that a packet filter can tell the nodes apart. Other processes are not affected.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <netinet/in.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

// The control file. A negative delay makes the call fail with EIO.
struct control {
  _Atomic int64_t sync_delay_ms;
  _Atomic int64_t read_delay_ms;
  _Atomic int64_t clock_offset_seconds;
  // The node writes the remaining fields.
  _Atomic int64_t pid;
  _Atomic int64_t affected_calls;
};

constexpr int64_t POLL_INTERVAL_MS = 20;
constexpr uint32_t FIRST_SOURCE_ADDRESS = 0x7f'00'01'00;

static struct control no_faults;
static struct control *control = &no_faults;
static int ordinal = -1;
static int (*next_clock_gettime)(clockid_t, struct timespec *);

// glibc passes the program's arguments to constructors.
[[gnu::constructor]] static void map_control_file(int count, char **arguments) {
  next_clock_gettime = dlsym(RTLD_NEXT, "clock_gettime");
  const char *directory = getenv("FAULT_SHIM_DIRECTORY");
  for (int i = 1; directory && i + 1 < count; i++) {
    if (strcmp(arguments[i], "--name") == 0) sscanf(arguments[i + 1], "node-%d", &ordinal);
  }
  if (!directory || ordinal < 0) return;
  char path[PATH_MAX];
  snprintf(path, sizeof path, "%s/node-%d.faults", directory, ordinal);
  int file = open(path, O_RDWR | O_CREAT, 0600);
  if (file < 0 || ftruncate(file, sizeof *control) != 0 ||
      (control = mmap(nullptr, sizeof *control, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0)) == MAP_FAILED) {
    perror(path);
    _exit(1);
  }
  close(file);
  control->pid = getpid();
}

// Returns -1 if the call must fail. Rereads the delay while it waits, so that a test can end a hang.
static int delay_or_fail(_Atomic int64_t *delay_ms) {
  if (*delay_ms != 0) control->affected_calls++;
  for (int64_t waited_ms = 0, left_ms; (left_ms = *delay_ms - waited_ms) > 0; waited_ms += POLL_INTERVAL_MS) {
    usleep((left_ms < POLL_INTERVAL_MS ? left_ms : POLL_INTERVAL_MS) * 1000);
  }
  if (*delay_ms >= 0) return 0;
  errno = EIO;
  return -1;
}

int fdatasync(int file) { return delay_or_fail(&control->sync_delay_ms) ? -1 : syscall(SYS_fdatasync, file); }

int fsync(int file) { return delay_or_fail(&control->sync_delay_ms) ? -1 : syscall(SYS_fsync, file); }

ssize_t pread64(int file, void *buffer, size_t bytes, off64_t offset) {
  return delay_or_fail(&control->read_delay_ms) ? -1 : syscall(SYS_pread64, file, buffer, bytes, offset);
}

int clock_gettime(clockid_t clock, struct timespec *time) {
  int result = next_clock_gettime ? next_clock_gettime(clock, time) : syscall(SYS_clock_gettime, clock, time);
  if (result == 0 && clock == CLOCK_REALTIME) time->tv_sec += control->clock_offset_seconds;
  return result;
}

int connect(int socket, __CONST_SOCKADDR_ARG target, socklen_t length) {
  if (ordinal >= 0 && target.__sockaddr__->sa_family == AF_INET) {
    struct sockaddr_in source = {.sin_family = AF_INET, .sin_addr.s_addr = htonl(FIRST_SOURCE_ADDRESS + ordinal)};
    if (bind(socket, &source, sizeof source) != 0) return -1;
  }
  return syscall(SYS_connect, socket, target.__sockaddr__, length);
}
