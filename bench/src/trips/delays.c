// An LD_PRELOAD library for the nodes of `annulus-bench trips`. delays.rs defines the macros.
#define _DEFAULT_SOURCE
#include <netinet/in.h>
#include <sys/syscall.h>
#include <unistd.h>

// Takes longer while the file SLOW_SYNC_FILE exists.
int fdatasync(int file) {
  if (access(SLOW_SYNC_FILE, F_OK) == 0) usleep(DELAY_US);
  return syscall(SYS_fdatasync, file);
}

// Redirects connections to a peer port to the proxy for that port.
int connect(int socket, const struct sockaddr *address, socklen_t length) {
  if (address->sa_family != AF_INET) return syscall(SYS_connect, socket, address, length);
  struct sockaddr_in target = *(const struct sockaddr_in *)address;
  int node = ntohs(target.sin_port) - PEER_PORT;
  if (node >= 0 && node < NODES) target.sin_port = htons(PROXY_PORT + node);
  return syscall(SYS_connect, socket, &target, sizeof target);
}
