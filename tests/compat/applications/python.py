"""Tests popular Python libraries that use Redis against an Annulus node. Each use case follows the library's own quick start.

Prints one line for each use case, and exits with status 1 if any of them fails. To run only some use cases, pass their function
names as arguments.
"""

import asyncio
import os
import signal
import sys
import threading
import time
import traceback

import redis

URL = os.environ["REDIS_URL"]
PASSWORD = redis.connection.parse_url(URL)["password"]
HOST, PORT = os.environ["ANNULUS_HOST"], int(os.environ["ANNULUS_PORT"])
SERVER = {"host": HOST, "port": PORT, "password": PASSWORD}
TIMEOUT_SECONDS = 40  # for each use case
USE_CASES = []


def use_case(function):
    """Registers a function for main() to run."""
    USE_CASES.append(function)
    return function


def client(**options):
    return redis.Redis(**SERVER, **options)


@use_case
def redis_lock():
    first, second = client().lock("py:lock", timeout=10), client().lock("py:lock", timeout=10)
    assert first.acquire() and not second.acquire(blocking=False)
    first.extend(5)
    first.reacquire()
    first.release()
    assert second.acquire(blocking=False)
    second.release()
    try:
        second.release()
        raise AssertionError("released twice")
    except redis.exceptions.LockError:
        pass


@use_case
def redis_pipeline():
    with client().pipeline() as pipe:
        pipe.set("py:tx:a", 1).incr("py:tx:a").get("py:tx:a").set("py:tx:b", 5)
        assert pipe.execute() == [True, 2, b"2", True]


@use_case
def redis_watch():
    def double(pipe):
        value = int(pipe.get("py:watched"))
        pipe.multi()
        pipe.set("py:watched", value * 2)

    client().set("py:watched", 1)
    threads = [threading.Thread(target=lambda: client().transaction(double, "py:watched")) for _ in range(4)]
    [thread.start() for thread in threads]
    [thread.join() for thread in threads]
    assert client().get("py:watched") == b"16"


@use_case
def redis_script():
    script = client().register_script("return redis.call('INCRBY', KEYS[1], ARGV[1])")
    client().delete("py:script")
    assert script(keys=["py:script"], args=[5]) == 5 and script(keys=["py:script"], args=[5]) == 10


@use_case
def redis_pubsub():
    listener = client().pubsub()
    listener.subscribe("py:channel")
    listener.psubscribe("py:pattern:*")
    while listener.get_message(timeout=1) is None or len(listener.channels) + len(listener.patterns) < 2:
        pass
    time.sleep(0.1)
    assert client().publish("py:channel", "hello") >= 1
    client().publish("py:pattern:1", "there")
    received, deadline = [], time.time() + 5
    while len(received) < 2 and time.time() < deadline:
        message = listener.get_message(ignore_subscribe_messages=True, timeout=0.2)
        if message:
            received.append(message["data"])
    assert received == [b"hello", b"there"], received


@use_case
def redlock():
    from redlock import Redlock

    locks = Redlock([{**SERVER, "db": 0}])
    lock = locks.lock("py:redlock", 1000)
    assert lock and not Redlock([{**SERVER, "db": 0}], retry_count=1).lock("py:redlock", 1000)
    locks.unlock(lock)
    assert locks.lock("py:redlock", 100)


@use_case
def python_redis_lock():
    import redis_lock as library

    with library.Lock(client(), "py-redis-lock", expire=5, auto_renewal=False):
        assert not library.Lock(client(), "py-redis-lock", expire=5).acquire(blocking=False)


@use_case
def flask_limiter():
    from flask import Flask
    from flask_limiter import Limiter

    app = Flask(__name__)
    limiter = Limiter(lambda: f"user-{os.getpid()}", app=app, storage_uri=URL, strategy="fixed-window")

    @app.route("/")
    @limiter.limit("5 per minute")
    def index():
        return "ok"

    codes = [app.test_client().get("/").status_code for _ in range(8)]
    assert codes == [200] * 5 + [429] * 3, codes


@use_case
def limits_strategies():
    from limits import parse, storage, strategies

    store = storage.storage_from_string(URL)
    for strategy in (strategies.FixedWindowRateLimiter, strategies.SlidingWindowCounterRateLimiter, strategies.MovingWindowRateLimiter):
        limiter = strategy(store)
        limiter.clear(parse("3/minute"), strategy.__name__)
        hits = [limiter.hit(parse("3/minute"), strategy.__name__) for _ in range(5)]
        assert hits == [True] * 3 + [False] * 2, (strategy, hits)


def configure_django():
    import django
    from django.conf import settings

    if settings.configured:
        return
    settings.configure(
        SECRET_KEY="x",
        CACHES={
            "default": {"BACKEND": "django.core.cache.backends.redis.RedisCache", "LOCATION": URL},
            "django_redis": {
                "BACKEND": "django_redis.cache.RedisCache",
                "LOCATION": URL + "/1",
                "OPTIONS": {"CLIENT_CLASS": "django_redis.client.DefaultClient"},
            },
        },
        SESSION_ENGINE="django.contrib.sessions.backends.cache",
        INSTALLED_APPS=["django.contrib.sessions"],
    )
    django.setup()


@use_case
def django_cache():
    configure_django()
    from django.core.cache import cache

    cache.set_many({"a": 1, "b": 2}, timeout=60)
    assert cache.get_many(["a", "b", "c"]) == {"a": 1, "b": 2}
    cache.set("n", 1)
    assert cache.incr("n") == 2 and cache.add("n", 5) is False and cache.get_or_set("o", 7) == 7
    cache.touch("n", 30)
    cache.delete_many(["a", "b", "n", "o"])
    assert cache.get("a") is None


@use_case
def django_session():
    configure_django()
    from django.contrib.sessions.backends.cache import SessionStore

    session = SessionStore()
    session["user"] = 7
    session.save()
    session.cycle_key()
    session.save()
    assert SessionStore(session.session_key)["user"] == 7


@use_case
def django_redis():
    configure_django()
    from django.core.cache import caches

    cache = caches["django_redis"]
    cache.set("a", {"x": 1}, timeout=60)
    assert cache.get("a") == {"x": 1} and cache.ttl("a") > 50
    cache.set("n", 1)
    assert cache.incr("n") == 2 and cache.decr("n") == 1
    cache.set_many({"k1": 1, "k2": 2})
    assert sorted(cache.keys("k*")) == ["k1", "k2"]
    with cache.lock("lock", timeout=5):
        pass
    assert cache.delete_pattern("k*") == 2
    assert client().get(":1:a") is None, "the key must be in database 1, not in database 0"


@use_case
def flask_caching():
    from flask import Flask
    from flask_caching import Cache

    app = Flask(__name__)
    cache = Cache(app, config={"CACHE_TYPE": "RedisCache", "CACHE_REDIS_URL": URL + "/2"})
    with app.app_context():
        cache.set("a", 1)
        cache.set_many({"b": 2, "c": 3})
        assert cache.get_many("a", "b", "c") == [1, 2, 3]
        cache.delete_many("a", "b", "c")


@use_case
def flask_session():
    from flask import Flask, session
    from flask_session import Session

    app = Flask(__name__)
    app.config.update(SESSION_TYPE="redis", SESSION_REDIS=client())
    Session(app)

    @app.route("/")
    def index():
        session["n"] = session.get("n", 0) + 1
        return str(session["n"])

    browser = app.test_client()
    assert [browser.get("/").text for _ in range(3)] == ["1", "2", "3"]


@use_case
def aiocache():
    from aiocache import RedisCache
    from aiocache.lock import RedLock

    async def main():
        async with RedisCache(endpoint=HOST, port=PORT, password=PASSWORD, namespace="aio") as cache:
            await cache.set("a", "1", ttl=10)
            await cache.multi_set([["b", "2"], ["c", "3"]], ttl=10)
            assert await cache.multi_get(["a", "b", "c"]) == ["1", "2", "3"]
            await cache.delete("n")
            assert await cache.increment("n", 2) == 2
            async with RedLock(cache, "lock", lease=1):
                pass

    asyncio.run(main())


@use_case
def cashews():
    from cashews import cache

    async def main():
        cache.setup(URL)
        await cache.set("a", 1, expire="10s")
        assert await cache.get("a") == 1
        async with cache.lock("lock", expire="5s"):
            pass
        assert await cache.incr("n" + str(time.time())) == 1
        await cache.delete_match("a*")
        await cache.close()

    asyncio.run(main())


@use_case
def fastapi_cache():
    from fastapi_cache.backends.redis import RedisBackend
    from redis import asyncio as aioredis

    async def main():
        backend = RedisBackend(aioredis.from_url(URL))
        await backend.set("fast", b"1", expire=10)
        ttl, value = await backend.get_with_ttl("fast")
        assert value == b"1" and 0 < ttl <= 10
        await backend.clear(namespace="fast")

    asyncio.run(main())


@use_case
def dogpile():
    from dogpile.cache import make_region

    region = make_region().configure(
        "dogpile.cache.redis",
        arguments={**SERVER, "distributed_lock": True, "thread_local_lock": False},
    )
    calls = []
    assert region.get_or_create("dogpile" + str(time.time()), lambda: calls.append(1) or 5) == 5 and calls == [1]


@use_case
def pottery():
    from pottery import NextID, RedisDict, RedisSet, Redlock

    connection = client()
    connection.delete("pottery:dict", "pottery:set")
    names = RedisDict({"a": 1}, redis=connection, key="pottery:dict")
    names["b"] = 2
    assert dict(names) == {"a": 1, "b": 2} and names.pop("a") == 1
    numbers = RedisSet({1, 2}, redis=connection, key="pottery:set")
    numbers.add(3)
    assert numbers == {1, 2, 3} and 1 in numbers
    with Redlock(key="pottery:lock", masters={connection}, auto_release_time=5):
        pass
    assert next(NextID(key="ids", masters={connection})) >= 1


@use_case
def celery_result():
    from celery import Celery, states

    app = Celery("x", broker="memory://", backend=URL + "/0")
    app.backend.store_result("py-task", {"answer": 42}, states.SUCCESS)
    result = app.AsyncResult("py-task")
    assert result.get(timeout=5) == {"answer": 42} and result.state == "SUCCESS"
    late_results = []
    late = app.AsyncResult("py-late-" + str(time.time()))
    thread = threading.Thread(target=lambda: late_results.append(late.get(timeout=8)))
    thread.start()
    time.sleep(0.5)
    app.backend.store_result(late.id, 7, states.SUCCESS)
    thread.join()
    assert late_results == [7]


@use_case
def channels_pubsub():
    from channels_redis.pubsub import RedisPubSubChannelLayer

    async def main():
        layer = RedisPubSubChannelLayer(hosts=[URL])
        name = await layer.new_channel()
        await layer.group_add("room", name)
        await layer.group_send("room", {"type": "hello"})
        assert (await asyncio.wait_for(layer.receive(name), 5))["type"] == "hello"
        await layer.flush()

    asyncio.run(main())


@use_case
def channels_core():
    from channels_redis.core import RedisChannelLayer

    async def main():
        layer = RedisChannelLayer(hosts=[URL])
        name = await layer.new_channel()
        await layer.group_add("room2", name)
        await layer.group_send("room2", {"type": "hello"})
        assert (await asyncio.wait_for(layer.receive(name), 5))["type"] == "hello"
        await layer.close_pools()

    asyncio.run(main())


@use_case
def socketio():
    import socketio as library

    async def main():
        received = []
        first, second = (library.AsyncRedisManager(URL) for _ in range(2))
        for manager in (first, second):
            server = library.AsyncServer(client_manager=manager)
            manager.set_server(server)
            manager.initialize()
        second._handle_emit = lambda message: received.append(message) or asyncio.sleep(0)
        await asyncio.sleep(0.5)
        await first.emit("event", {"x": 1}, room="r")
        for _ in range(50):
            if received:
                break
            await asyncio.sleep(0.1)
        assert received

    asyncio.run(main())


@use_case
def rq():
    from rq import Queue, SimpleWorker

    queue = Queue("py", connection=client())
    queue.empty()
    job = queue.enqueue(len, "four")
    SimpleWorker([queue], connection=client()).work(burst=True)
    job.refresh()
    assert job.get_status() == "finished" and job.return_value() == 4
    for number in range(100):
        queue.enqueue(len, str(number))
    assert queue.empty() == 100 and queue.count == 0


@use_case
def huey():
    from huey import RedisHuey

    app = RedisHuey("py", url=URL)
    task = app.task()(lambda a, b: a + b)
    result = task(1, 2)
    app.execute(app.dequeue())
    assert result(blocking=True, timeout=5) == 3


@use_case
def celery_broker():
    from kombu import Connection

    with Connection(URL) as connection:
        queue = connection.SimpleQueue("kombu")
        queue.put("hello")
        message = queue.get(timeout=5)
        assert message.payload == "hello"
        message.ack()
        queue.close()


@use_case
def celery_worker():
    from celery import Celery, chord
    from celery.contrib.testing.worker import start_worker

    app = Celery("worker", broker=URL, backend=URL)
    app.conf.task_default_queue = "worker" + str(time.time())

    @app.task(name="add")
    def add(a, b):
        return a + b

    @app.task(name="total")
    def total(numbers):
        return sum(numbers)

    with start_worker(app, perform_ping_check=False, pool="threads", concurrency=2):
        assert add.delay(1, 2).get(timeout=15) == 3
        assert chord([add.s(n, n) for n in range(4)])(total.s()).get(timeout=15) == 12
        assert add.apply_async((5, 5), countdown=1).get(timeout=15) == 10


@use_case
def dramatiq():
    import dramatiq as library
    from dramatiq.brokers.redis import RedisBroker
    from dramatiq.results import Results
    from dramatiq.results.backends import RedisBackend

    broker = RedisBroker(url=URL, namespace="dramatiq" + str(time.time()))
    broker.add_middleware(Results(backend=RedisBackend(url=URL)))
    library.set_broker(broker)
    add = library.actor(lambda a, b: a + b, actor_name="add", store_results=True)
    worker = library.Worker(broker, worker_timeout=100)
    worker.start()
    assert add.send(1, 2).get_result(block=True, timeout=10_000) == 3
    assert add.send_with_options(args=(3, 4), delay=500).get_result(block=True, timeout=10_000) == 7
    worker.stop()


@use_case
def apscheduler():
    from apscheduler.jobstores.redis import RedisJobStore
    from apscheduler.schedulers.background import BackgroundScheduler

    scheduler = BackgroundScheduler(jobstores={"default": RedisJobStore(**SERVER)})
    scheduler.start(paused=True)
    scheduler.add_job(print, "interval", seconds=60, id="py", replace_existing=True)
    assert scheduler.get_job("py")
    scheduler.remove_job("py")
    scheduler.shutdown()


@use_case
def walrus():
    from walrus import Database

    db = Database(**SERVER)
    limit = db.rate_limit("py-walrus", limit=3, per=60)
    limit_key = str(time.time())
    assert [limit.limit(limit_key) for _ in range(5)] == [False] * 3 + [True] * 2
    with db.lock("py-walrus", ttl=5000):
        pass


def main():
    selected, failed = sys.argv[1:], []
    for function in USE_CASES:
        if selected and function.__name__ not in selected:
            continue
        signal.alarm(TIMEOUT_SECONDS)
        try:
            function()
            print(f"ok      {function.__name__}", flush=True)
        except BaseException as error:  # noqa: BLE001 (some libraries raise SystemExit, which must not end the run)
            failed.append(function.__name__)
            lines = [line for line in f"{type(error).__name__}: {error}".splitlines() if line]
            print(f"FAILED  {function.__name__}: {lines[0][:300]}", flush=True)
            if selected:
                traceback.print_exc()
        signal.alarm(0)
    print(f"{len(USE_CASES if not selected else selected) - len(failed)} passed, {len(failed)} failed: {' '.join(failed)}")
    os._exit(1 if failed else 0)


def timed_out(_signal, _frame):
    raise TimeoutError("took too long")


signal.signal(signal.SIGALRM, timed_out)
main()
