"""Checks that a lock stays exclusive and a rate limit is never exceeded, while nodes are killed and the ring is scaled.

Four threads compete for one lock. Four more threads send requests to a rate limiter, which is a Lua script. After an error, a
client reconnects to the next node. The environment variable ANNULUS_TROUBLE holds the shell command that causes the faults.
"""

import os
import subprocess
import threading
import time

import redis

PASSWORD = redis.connection.parse_url(os.environ["REDIS_URL"])["password"]
NODES = [node.rsplit(":", 1) for node in os.environ["ANNULUS_NODES"].split()]
LIMIT = 5  # Requests that the rate limiter admits in each window.
WINDOWS = 40  # Each window has its own counter key.
ADMIT_SCRIPT = """
local used = tonumber(redis.call('GET', KEYS[1]) or '0')
if used >= tonumber(ARGV[1]) then return 0 end
redis.call('SET', KEYS[1], used + 1, 'EX', 600)
return 1
"""
UNLOCK_SCRIPT = "if redis.call('GET', KEYS[1]) == ARGV[1] then return redis.call('DEL', KEYS[1]) else return 0 end"
faults = subprocess.Popen(["bash", "-c", os.environ["ANNULUS_TROUBLE"]])
holders, holders_max, acquisitions, failures = 0, 0, 0, 0
admitted = [0] * WINDOWS
counters_mutex = threading.Lock()


class Client:
    """A connection that fails over to the next node after an error."""

    def __init__(self, node_index):
        self.node_index, self.connection = node_index, None

    def call(self, *command):
        """Returns the reply. Returns None for a null reply, and also after an error, when the command may or may not have run."""
        global failures
        try:
            if self.connection is None:
                host, port = NODES[self.node_index % len(NODES)]
                self.connection = redis.Redis(host, int(port), password=PASSWORD, socket_timeout=10, retry=None)
            return self.connection.execute_command(*command)
        except redis.RedisError:
            self.node_index, self.connection = self.node_index + 1, None
            with counters_mutex:
                failures += 1
            time.sleep(0.05)
            return None


def compete_for_lock(thread_index):
    global holders, holders_max, acquisitions
    client, iteration = Client(thread_index), 0
    while faults.poll() is None:
        iteration += 1
        token = f"{thread_index}-{iteration}".encode()
        # A SET whose reply was lost may still have acquired the lock, so check the token with GET before retrying.
        while client.call("SET", "exact:lock", token, "NX", "PX", 120_000) is None and client.call("GET", "exact:lock") != token:
            time.sleep(0.005)
            if faults.poll() is not None:
                return
        with counters_mutex:
            holders += 1
            holders_max = max(holders_max, holders)
        time.sleep(0.002)
        with counters_mutex:
            holders -= 1
            acquisitions += 1
        while client.call("EVAL", UNLOCK_SCRIPT, 1, "exact:lock", token) is None:
            pass


def exhaust_rate_limit(thread_index):
    client = Client(thread_index)
    for window in range(WINDOWS):
        for _ in range(LIMIT):
            if client.call("EVAL", ADMIT_SCRIPT, 1, f"exact:limit:{os.getpid()}:{window}", LIMIT) == 1:
                with counters_mutex:
                    admitted[window] += 1
        if faults.poll() is None:
            time.sleep(0.2)


threads = [threading.Thread(target=compete_for_lock, args=(n,)) for n in range(4)]
threads += [threading.Thread(target=exhaust_rate_limit, args=(n,)) for n in range(4)]
for thread in threads:
    thread.start()
for thread in threads:
    thread.join()
print(
    f"exact: {acquisitions} lock acquisitions, at most {holders_max} holders at a time; "
    f"at most {max(admitted)} of {LIMIT} requests admitted per window; {failures} failed requests"
)
assert faults.returncode == 0, "the ANNULUS_TROUBLE command failed"
assert acquisitions > 50 and holders_max == 1
# A request whose reply was lost uses up the limit without being counted here, so the total may fall short.
assert max(admitted) <= LIMIT and sum(admitted) > WINDOWS * LIMIT * 0.8
