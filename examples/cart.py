"""A shopping cart that loses no item when clients add to it concurrently: cart.py KEY [ITEM ...]

Needs redis-py. REDIS_URL is the store's address; the default is a sidecar.
"""

import json
import os
import sys

import redis

ATTEMPTS = 5


def get(store: redis.Redis, key: str) -> tuple[set[str], str]:
    """Returns the items of all siblings, and the context that covers them."""
    reply = store.execute_command("ANNULUS", "GET", key)
    # A sibling without a value is a deletion.
    carts = [json.loads(sibling["value"]) for sibling in reply["siblings"] if sibling["value"]]
    return set().union(*carts), reply["context"]


def add(store: redis.Redis, key: str, item: str) -> None:
    """Adds an item. A retry is safe, because adding it twice has the same result."""
    for attempts_left in reversed(range(ATTEMPTS)):
        try:
            items, context = get(store, key)
            store.execute_command("ANNULUS", "PUT", key, json.dumps(sorted(items | {item})), "CONTEXT", context)
            return
        except redis.RedisError:
            if not attempts_left:
                raise


def main(key: str, *items: str) -> None:
    url = os.environ.get("REDIS_URL", "redis://localhost:6379")
    store = redis.Redis.from_url(url, protocol=3, decode_responses=True)
    for item in items:
        add(store, key, item)
    print(*sorted(get(store, key)[0]))


if __name__ == "__main__":
    main(*sys.argv[1:])
