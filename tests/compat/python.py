"""Tests redis-py's standalone and cluster clients with RESP2 and RESP3, also while the ring is scaled and nodes are killed.

run.sh sets the environment variables. Three of them are shell commands that disrupt the ring: ANNULUS_RESIZE scales it to five nodes
and back to three, ANNULUS_KILL kills a node, and ANNULUS_TROUBLE kills nodes while the ring is scaled.
"""

import os
import subprocess
import sys
import threading
import time

import redis
from redis.backoff import ExponentialBackoff
from redis.cache import CacheConfig
from redis.cluster import LoadBalancingStrategy, RedisCluster
from redis.retry import Retry

URL = os.environ["REDIS_URL"]
LOGIN = {key: value for key, value in redis.connection.parse_url(URL).items() if key in ("username", "password")}
NODES = [address.rsplit(":", 1) for address in os.environ["ANNULUS_NODES"].split()]


def check_commands(client):
    client.delete("py:s", "py:n", "py:set", "py:h", "py:lock", "py:f")
    assert client.set("py:s", "v", ex=100) is True
    assert client.get("py:s") == b"v"
    assert 95 <= client.ttl("py:s") <= 100
    assert client.set("py:lock", "a", nx=True) is True
    assert client.set("py:lock", "b", nx=True) is None
    assert client.set("py:lock", "c", xx=True, get=True) == b"a"
    assert client.incr("py:n") == 1 and client.incrby("py:n", 9) == 10 and client.decr("py:n") == 9
    assert client.incrbyfloat("py:f", 1.5) == 1.5
    assert client.sadd("py:set", "a", "b", "c") == 3 and client.srem("py:set", "c") == 1
    assert client.smembers("py:set") == {b"a", b"b"} and client.sismember("py:set", "a")
    assert client.smismember("py:set", ["a", "x"]) == [1, 0]
    assert client.hset("py:h", mapping={"f": "1", "g": "2"}) == 2
    assert client.hgetall("py:h") == {b"f": b"1", b"g": b"2"}
    assert client.hincrby("py:h", "f", 4) == 5 and client.hdel("py:h", "g") == 1
    assert dict(client.hscan_iter("py:h")) == {b"f": b"5"}
    assert client.type("py:h") == b"hash" and client.expire("py:h", 50) and client.persist("py:h")
    assert client.getdel("py:lock") == b"c" and not client.exists("py:lock")
    try:
        client.incr("py:set")
        raise AssertionError("no WRONGTYPE")
    except redis.ResponseError as error:
        assert str(error).startswith("WRONGTYPE"), error
    pipe = client.pipeline(transaction=False)
    for number in range(500):
        pipe.set(f"py:p{number}", number)
        pipe.get(f"py:p{number}")
    replies = pipe.execute()
    assert replies[1::2] == [str(number).encode() for number in range(500)]
    assert set(client.scan_iter(match="py:p*", count=500)) >= {f"py:p{n}".encode() for n in range(500)}
    assert "annulus_version" in client.info() if not isinstance(client, RedisCluster) else True


def check_client_side_cache():
    """A client with a local cache soon reads the value that another client has written."""
    caching_client, writer = redis.Redis.from_url(URL, protocol=3, cache_config=CacheConfig()), redis.Redis.from_url(URL)
    for value in b"1", b"2", b"3":
        writer.set("py:cached", value)
        deadline = time.time() + 20
        while caching_client.get("py:cached") != value:
            assert time.time() < deadline, "the cached value is stale"
            time.sleep(0.01)
    assert caching_client.get_cache().size > 0, "nothing is cached"


def check_concurrent_increments(connect):
    """No increment is lost, whichever node receives it."""
    connect().delete("py:total")

    def add():
        client = connect()
        for _ in range(100):
            client.incr("py:total")

    workers = [threading.Thread(target=add) for _ in range(6)]
    [worker.start() for worker in workers]
    [worker.join() for worker in workers]
    assert int(connect().get("py:total")) == 600, connect().get("py:total")


def check_writes_during(disruption, client_name, client):
    """Writes keys while the command in ANNULUS_<disruption> runs, and then checks that every acknowledged write can be read."""
    written, failed, number, longest_pause = [], 0, 0, 0.0
    started = last_success = time.time()
    script = subprocess.Popen(os.environ[f"ANNULUS_{disruption}"], shell=True)
    while script.poll() is None or time.time() < started + 6:
        number += 1
        try:
            client.set(f"py:{client_name}:{disruption}:{number}", number)
            written.append(number)
            longest_pause, last_success = max(longest_pause, time.time() - last_success), time.time()
        except (redis.RedisError, OSError) as error:
            failed += 1
            print(f"redis-py {client_name}: {error!r}")
            time.sleep(0.05)
    assert script.returncode == 0, f"the script {disruption} failed"
    for number in written:
        for attempt in range(100):
            try:
                got = client.get(f"py:{client_name}:{disruption}:{number}")
                assert got == str(number).encode(), f"{number} is {got}"
                break
            except (redis.RedisError, OSError):
                time.sleep(0.1)
        else:
            raise AssertionError(f"{number} cannot be read")
    print(f"redis-py {client_name}, {disruption}: {len(written)} written, {failed} failed, longest pause {longest_pause:.1f} s")
    assert len(written) >= 60, "too few writes succeeded"
    assert disruption != "RESIZE" or failed == 0, "writes failed although no node was killed"


def main():
    retry = {"retry": Retry(ExponentialBackoff(cap=0.5), 20), "retry_on_error": [redis.ConnectionError, redis.TimeoutError]}
    for protocol in (2, 3):
        check_commands(redis.Redis.from_url(URL, protocol=protocol))
        check_commands(RedisCluster.from_url(URL, protocol=protocol))
        print(f"redis-py {redis.__version__}, RESP{protocol}: standalone and cluster")
    check_client_side_cache()
    print("redis-py: cached values are invalidated")
    counter = iter(range(10**6))
    check_concurrent_increments(lambda: redis.Redis(*NODES[next(counter) % 3], **LOGIN))
    check_concurrent_increments(lambda: RedisCluster.from_url(URL))
    print("redis-py: no increment lost")
    cluster = RedisCluster.from_url(URL, socket_timeout=2)
    check_writes_during("RESIZE", "cluster", cluster)
    check_writes_during("TROUBLE", "cluster", cluster)
    cluster = RedisCluster.from_url(URL, load_balancing_strategy=LoadBalancingStrategy.ROUND_ROBIN)
    cluster.set("py:r", "x")
    assert all(cluster.get("py:r") == b"x" for _ in range(20))
    check_writes_during("KILL", "standalone", redis.Redis.from_url(URL, socket_timeout=2, **retry))


sys.exit(main())
