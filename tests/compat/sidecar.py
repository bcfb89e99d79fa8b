"""Measures the cost of a sidecar: its CPU and memory use while idle, and the latency that it adds to a GET.

GETs through the sidecar alternate with GETs sent directly to a node, so that both run under the same machine load. Both use
persistent connections.
"""

import os
import socket
import statistics
import time

GETS = int(os.environ.get("GETS", "20000"))
IDLE_SECONDS = 10
PASSWORD = os.environ["REDIS_URL"].split("@")[0].rsplit(":", 1)[1]


def connect(port):
    connection = socket.create_connection(("127.0.0.1", int(port)))
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return connection


def timed_request(connection, request):
    """Returns the reply and its latency in microseconds."""
    started = time.perf_counter()
    connection.sendall(request)
    reply = connection.recv(4096)
    return reply, (time.perf_counter() - started) * 1e6


def cpu_seconds(pid):
    with open(f"/proc/{pid}/stat") as stat:
        fields = stat.read().rsplit(")", 1)[1].split()
    # utime and stime, in clock ticks.
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def private_memory_mib(pid):
    """Returns the anonymous resident memory. It excludes the executable, which all sidecars on a host share."""
    with open(f"/proc/{pid}/status") as status:
        return next(int(line.split()[1]) for line in status if line.startswith("RssAnon")) / 1024


sidecar_pid = os.environ["ANNULUS_SIDECAR"]
sidecar_port = os.environ["ANNULUS_PORT"]
node_port = os.environ["ANNULUS_NODES"].split()[0].rsplit(":", 1)[1]
idle = [connect(sidecar_port) for _ in range(20)]
for connection in idle:
    assert timed_request(connection, b"PING\r\n")[0] == b"+PONG\r\n"
cpu_before = cpu_seconds(sidecar_pid)
time.sleep(IDLE_SECONDS)
millicores = (cpu_seconds(sidecar_pid) - cpu_before) / IDLE_SECONDS * 1000
memory_mib = private_memory_mib(sidecar_pid)
print(f"sidecar: idle with 20 connections, {millicores:.1f} millicores and {memory_mib:.0f} MiB of memory")

direct, via_sidecar = connect(node_port), connect(sidecar_port)
assert timed_request(direct, f"AUTH default {PASSWORD}\r\n".encode())[0] == b"+OK\r\n"
assert timed_request(via_sidecar, b"SET sidecar:a x\r\n")[0] == b"+OK\r\n"
GET = b"*2\r\n$3\r\nGET\r\n$9\r\nsidecar:a\r\n"
latencies = {direct: [], via_sidecar: []}
for _ in range(GETS):
    for connection, samples in latencies.items():
        reply, microseconds = timed_request(connection, GET)
        assert reply == b"$1\r\nx\r\n", reply
        samples.append(microseconds)
medians = {connection: statistics.median(samples) for connection, samples in latencies.items()}
print(
    f"sidecar: GET takes {medians[via_sidecar]:.0f} µs, directly {medians[direct]:.0f} µs:"
    f" {medians[via_sidecar] - medians[direct]:.0f} µs more (medians of {GETS})"
)
