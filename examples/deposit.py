"""Adds an amount to a balance exactly once, even if a node fails meanwhile: deposit.py ACCOUNT AMOUNT [URL ...]

Needs redis-py. Each attempt uses the next URL; the default is a sidecar.
"""

import itertools
import sys
import time
import uuid

import redis
from redis.backoff import NoBackoff
from redis.exceptions import ClusterDownError, TryAgainError
from redis.retry import Retry

ATTEMPTS = 5
TIMEOUT_SECONDS = 6
TRANSIENT_ERRORS = (redis.ConnectionError, redis.TimeoutError, ClusterDownError, TryAgainError)
TRANSIENT_PREFIXES = ("UNCERTAIN", "OVERLOADED", "IOERR")

# KEYS[2] records that this deposit has executed. It expires long after the last attempt.
DEPOSIT = """
if redis.call('EXISTS', KEYS[2]) == 0 then
    redis.call('INCRBY', KEYS[1], ARGV[1])
    redis.call('SET', KEYS[2], 'done', 'EX', 86400)
end
return redis.call('GET', KEYS[1])
"""


def connect(url: str) -> redis.Redis:
    """Returns a client that leaves all retries to `deposit`.

    It sends no handshake, so that even a hanging node receives the deposit, as it would on an established connection.
    """
    return redis.Redis.from_url(
        url, socket_timeout=TIMEOUT_SECONDS, retry=Retry(NoBackoff(), 0), protocol=2, driver_info=None
    )


def is_transient(error: redis.RedisError) -> bool:
    """Whether another attempt may succeed. redis-py has no classes for the errors that Redis does not have."""
    if isinstance(error, redis.AuthenticationError):
        return False
    return isinstance(error, TRANSIENT_ERRORS) or str(error).startswith(TRANSIENT_PREFIXES)


def deposit(stores: list[redis.Redis], account: str, amount: int) -> int:
    """Returns the new balance. All attempts send the same request ID, so at most one of them adds the amount."""
    request_id = uuid.uuid4()
    keys = [f"{{{account}}}:balance", f"{{{account}}}:deposit:{request_id}"]
    for attempt, store in zip(range(1, ATTEMPTS + 1), itertools.cycle(stores)):
        try:
            return int(store.eval(DEPOSIT, len(keys), *keys, amount))
        except redis.RedisError as error:
            if not is_transient(error):
                raise
            print(f"attempt {attempt} failed: {error}")
            time.sleep(0.1 * 2**attempt)
    raise SystemExit(f"the outcome of deposit {request_id} is unknown")


def main(account: str, amount: str, *urls: str) -> None:
    stores = [connect(url) for url in urls or ["redis://localhost:6379"]]
    print("balance:", deposit(stores, account, int(amount)))


if __name__ == "__main__":
    main(*sys.argv[1:])
