"""Tests the large transactions that redis-py and Django send by default: each must execute exactly once, and fail no other client.

run.sh sets the environment variables.
"""

import os
import time
from concurrent.futures import ThreadPoolExecutor

import redis
from django.core.cache.backends.redis import RedisCache
from redis.backoff import NoBackoff
from redis.retry import Retry

URL = os.environ["REDIS_URL"]
# The default is 5 seconds, which only optimized nodes meet with certainty when three of them share two CPUs.
TIMEOUT_SECONDS = 60


def check_pipeline():
    """With its defaults, redis-py wraps a pipeline in MULTI, and sends it again after a timeout."""
    client = redis.Redis(**redis.connection.parse_url(URL))
    keys = [f"large:{time.time()}:{number}" for number in range(10_000)]
    pipeline = client.pipeline()
    for key in keys:
        pipeline.incr(key)
    assert pipeline.execute() == [1] * len(keys)
    assert client.mget(keys) == [b"1"] * len(keys)
    print(f"redis-py: {len(keys)} INCRs in a pipeline have executed once")


def check_set_many():
    cache = RedisCache(URL, {"OPTIONS": {"socket_timeout": TIMEOUT_SECONDS}})
    other = redis.Redis.from_url(URL, socket_timeout=TIMEOUT_SECONDS, retry=Retry(NoBackoff(), 0))
    values = {f"many:{number}": number for number in range(50_000)}
    waits = []
    with ThreadPoolExecutor() as threads:
        stored = threads.submit(cache.set_many, values, timeout=600)
        while not stored.done():
            started = time.monotonic()
            other.incr(f"beside:{len(waits)}")
            waits.append(time.monotonic() - started)
    assert stored.result() == []
    assert cache.get_many(values) == values
    print(f"Django: set_many of {len(values)} keys; another client's INCRs have waited for up to {max(waits):.1f} s")


check_pipeline()
check_set_many()
