"""Tests the migration methods in docs/from-redis.md against a real Redis server.

They are: `annulus-node copy` while clients write to Redis; an application that writes to both stores; and a copy in each direction
with the library of RIOT, Redis's import and export tool. run.sh starts the Annulus ring and sets the environment variables.
"""

import itertools
import json
import os
import pathlib
import re
import subprocess
import tempfile
import threading
import time

import redis

# The "new" store is Annulus, and the "old" store is the Redis server that this script starts.
NEW_URL = os.environ["REDIS_URL"]
REDIS_PORT = 17690
OLD_URL = f"redis://127.0.0.1:{REDIS_PORT}"
HERE = pathlib.Path(__file__).parent
# The CA certificate is RING_DIRECTORY/tls/ca.crt.
RING_DIRECTORY = pathlib.Path(os.environ["ANNULUS_CA"]).parents[1]
# A node's port for peers is its Redis port plus this offset.
PEER_PORT_OFFSET = 2000
document = (HERE.parents[1] / "docs/from-redis.md").read_text()
# The document's only Python example defines `write`, which sends a command to both stores.
[example] = re.findall(r"```python\n(.*?)```", document, re.DOTALL)
old, new = redis.Redis.from_url(OLD_URL), redis.Redis.from_url(NEW_URL)
exec(example, example_globals := {"old": old, "cluster": new})  # noqa: S102, the document is part of this repository


def content(store):
    """Maps each key of a store to its value and to whether it has a TTL."""
    readers = {
        b"string": store.get,
        b"list": lambda key: store.lrange(key, 0, -1),
        b"set": store.smembers,
        b"zset": lambda key: store.zrange(key, 0, -1, withscores=True),
        b"hash": store.hgetall,
        b"stream": store.xrange,
    }
    return {key: (readers[store.type(key)](key), store.ttl(key) > 0) for key in store.scan_iter(count=1000)}


def start_copy(*flags):
    """Starts `annulus-node copy`, which connects to a node's peer port without joining the ring."""
    cluster = json.loads((RING_DIRECTORY / "settings.json").read_text())["cluster"]
    peer = f"127.0.0.1:{int(os.environ['ANNULUS_PORT']) + PEER_PORT_OFFSET}"
    ring_flags = ["--node", peer, "--peer-tls", RING_DIRECTORY / "tls", "--cluster", cluster]
    return subprocess.Popen([os.environ["ANNULUS_NODE"], "copy", "--from", OLD_URL, *flags, *ring_flags], stderr=subprocess.PIPE)


def fill():
    """Empties both stores, and writes keys of every type to Redis."""
    for store in (old, new):
        store.flushall()
    pipeline = old.pipeline(transaction=False)
    for number in range(2000):
        pipeline.set(f"value:{number}", number, ex=3600 if number % 2 else None)
    pipeline.hset("hash", mapping={f"field:{number}": number for number in range(2000)})
    pipeline.rpush("list", *range(2000)).sadd("set", *range(600)).zadd("ranking", {str(number): number / 7 for number in range(600)})
    pipeline.xadd("stream", {"number": 1}).incrby("counter", 7)
    pipeline.execute()


def start_writer(send):
    """Starts a thread that keeps changing keys through `send`. Returns a function that stops the thread."""
    stop = threading.Event()

    def run():
        for number in itertools.count():
            if stop.is_set():
                return
            send("SET", f"value:{number % 500}", f"new {number}")
            send("INCR", "counter")
            send("HSET", "hash", f"field:{number % 3000}", number)
            send("LPOP", "list")
            send("DEL", f"value:{1000 + number % 500}")

    thread = threading.Thread(target=run)
    thread.start()
    return lambda: (stop.set(), thread.join())


def assert_same_content(first_store, second_store, method):
    first, second = content(first_store), content(second_store)
    different = [key for key in first.keys() | second.keys() if first.get(key) != second.get(key)]
    assert not different, f"{method}: {len(different)} of {len(first)} keys differ, such as {different[:3]}"
    print(f"from-redis: {method}, {len(first)} keys")


with tempfile.TemporaryDirectory() as data_dir:
    server_command = ["redis-server", "--port", str(REDIS_PORT), "--bind", "127.0.0.1", "--save", "", "--dir", data_dir]
    server = subprocess.Popen(server_command, stdout=subprocess.DEVNULL)
    try:
        while True:
            try:
                old.ping()
                break
            except redis.ConnectionError:
                time.sleep(0.05)

        fill()
        stop_writer = start_writer(old.execute_command)
        copy = start_copy()
        time.sleep(5)
        stop_writer()
        # The copy command exits when this key appears.
        old.set("annulus:switch", 1)
        log = copy.communicate(timeout=120)[1]
        old.delete("annulus:switch")
        assert copy.returncode == 0, log.decode()
        assert_same_content(old, new, "copied while it changes")

        stop_writer = start_writer(example_globals["write"])
        time.sleep(2)
        stop_writer()
        assert_same_content(old, new, "written to both")

        for source, target in (OLD_URL, NEW_URL), (NEW_URL, OLD_URL):
            redis.Redis.from_url(target).flushall()
            program = ["java", "-cp", os.environ["ANNULUS_RIOT"] + "/*", HERE / "riot/Copy.java", source, target]
            subprocess.run(program, check=True, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
            assert_same_content(old, new, "copied by RIOT's library")
    finally:
        server.terminate()
        server.wait()
