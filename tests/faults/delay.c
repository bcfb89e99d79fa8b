// Delays packets, also on kernels without netem.
//
//   delay MILLISECONDS    holds each packet that a rule sends to the netfilter queue with this number, for that many milliseconds
//
// It prints a line once it is ready. Run it in a private network namespace.
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <linux/netfilter.h>
#include <linux/netfilter/nfnetlink.h>
#include <linux/netfilter/nfnetlink_queue.h>
#include <linux/netlink.h>
#include <poll.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>

constexpr uint32_t PACKETS_MAX = 1 << 16;
constexpr int SOCKET_BYTES = 64 << 20;
constexpr int64_t NANOSECONDS = 1'000'000'000;

// The packets that are being held, as a ring buffer in order of arrival.
static struct {
  uint32_t id;
  int64_t due_ns;
} packets[PACKETS_MAX];
static uint64_t arrived, released;
static int netlink;
static uint16_t delay_ms;

[[noreturn]] static void fail(const char *operation) {
  perror(operation);
  exit(1);
}

static int64_t now_ns() {
  struct timespec now;
  clock_gettime(CLOCK_MONOTONIC, &now);
  return now.tv_sec * NANOSECONDS + now.tv_nsec;
}

// Sends a message with one attribute to the queue.
static void send_message(uint16_t type, uint16_t attribute, const void *value, uint16_t bytes) {
  struct {
    struct nlmsghdr header;
    struct nfgenmsg queue;
    struct nlattr attribute;
    char value[8];
  } message = {
      .header = {.nlmsg_len = sizeof message - sizeof message.value + NLA_ALIGN(bytes),
                 .nlmsg_type = NFNL_SUBSYS_QUEUE << 8 | type,
                 .nlmsg_flags = NLM_F_REQUEST},
      .queue = {.version = NFNETLINK_V0, .res_id = htons(delay_ms)},
      .attribute = {.nla_len = NLA_HDRLEN + bytes, .nla_type = attribute},
  };
  memcpy(message.value, value, bytes);
  if (send(netlink, &message, message.header.nlmsg_len, 0) < 0) fail("send");
}

static void bind_queue() {
  netlink = socket(AF_NETLINK, SOCK_RAW, NETLINK_NETFILTER);
  if (netlink < 0) fail("socket");
  if (setsockopt(netlink, SOL_SOCKET, SO_RCVBUFFORCE, &(int){SOCKET_BYTES}, sizeof(int)) != 0) fail("setsockopt");
  struct nfqnl_msg_config_cmd command = {.command = NFQNL_CFG_CMD_BIND};
  send_message(NFQNL_MSG_CONFIG, NFQA_CFG_CMD, &command, sizeof command);
  struct nfqnl_msg_config_params parameters = {.copy_mode = NFQNL_COPY_META};
  send_message(NFQNL_MSG_CONFIG, NFQA_CFG_PARAMS, &parameters, sizeof parameters);
  send_message(NFQNL_MSG_CONFIG, NFQA_CFG_QUEUE_MAXLEN, &(uint32_t){htonl(PACKETS_MAX)}, sizeof(uint32_t));
}

// Reads the announcement of a packet. Its first attribute has the packet's ID.
static void receive_packet() {
  struct {
    struct nlmsghdr header;
    struct nfgenmsg queue;
    struct nlattr attribute;
    struct nfqnl_msg_packet_hdr packet;
  } message;
  if (recv(netlink, &message, sizeof message, 0) < 0) fail("recv");
  if (message.header.nlmsg_type == NLMSG_ERROR) {
    // A verdict fails if the kernel has dropped the packet meanwhile, because the rules have changed.
    if (arrived > 0) return;
    fprintf(stderr, "cannot use the netfilter queue %u\n", delay_ms);
    exit(1);
  }
  packets[arrived % PACKETS_MAX].id = message.packet.packet_id;
  packets[arrived++ % PACKETS_MAX].due_ns = now_ns() + delay_ms * 1'000'000LL;
}

// Releases the packets that are due. Returns the time until the next one is, or a second if none is held.
static int64_t release_packets() {
  for (; released < arrived; released++) {
    int64_t wait_ns = packets[released % PACKETS_MAX].due_ns - now_ns();
    if (wait_ns > 0) return wait_ns;
    struct nfqnl_msg_verdict_hdr verdict = {.verdict = htonl(NF_ACCEPT), .id = packets[released % PACKETS_MAX].id};
    send_message(NFQNL_MSG_VERDICT, NFQA_VERDICT_HDR, &verdict, sizeof verdict);
  }
  return NANOSECONDS;
}

int main(int count, char **arguments) {
  if (count != 2 || (delay_ms = atoi(arguments[1])) == 0) {
    fputs("usage: delay MILLISECONDS\n", stderr);
    return 2;
  }
  bind_queue();
  puts("ready");
  fflush(stdout);
  for (;;) {
    int64_t wait_ns = release_packets();
    struct timespec timeout = {.tv_sec = wait_ns / NANOSECONDS, .tv_nsec = wait_ns % NANOSECONDS};
    if (ppoll(&(struct pollfd){.fd = netlink, .events = POLLIN}, 1, &timeout, nullptr) > 0) receive_packet();
  }
}
