"""A suite for suites.py: Redisson's tests of its data structures, locks, queues and executors.

The tests are fetched from REDISSON_REPOSITORY. They normally start Redis with Docker. Here they share one running server, and those that
need further containers are skipped."""

import os
import pathlib
import re
import subprocess

TAG = "redisson-4.7.0"
ADAPTER = pathlib.Path(__file__).resolve().parent / "suites/redisson"
# The optimizing compiler costs these short runs more time than it saves.
JVM_OPTIONS = ["-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC"]
# The test classes. `Lock` stands for `RedissonLockTest`.
STRUCTURES = """
    AtomicDouble AtomicLong BinaryStream BitSet BloomFilter BloomFilterNative Bucket BucketCAS Buckets Deque DoubleAdder Geo HyperLogLog
    IdGenerator JsonBucket JsonBuckets LexSortedSet List ListMultimap LongAdder Map Queue RingBuffer ScoredSortedSet Script Set SetMultimap
    SortedSet Stream"""
CACHES = "ListMultimapCache ListMultimapCacheNative LocalCachedMap MapCache MapCacheNative SetCache SetMultimapCache SetMultimapCacheNative TimeSeries"
LOCKS = "CountDownLatch FairLock FencedLock Lock NonReentrantFairLock NonReentrantLock PermitExpirableSemaphore RateLimiter ReadWriteLock Semaphore SpinLock"
QUEUES = "BlockingDeque BlockingQueue PriorityBlockingDeque PriorityQueue ReliableTopic TransferQueue"
EXECUTORS = "ExecutorService ScheduledExecutorService"
# The classes that each process runs. Tests of anything but plain structures leave tasks running that change the keys of other classes.
PROCESSES = [STRUCTURES.split(), *([name] for name in f"{CACHES} {LOCKS} {QUEUES} {EXECUTORS}".split())]
CLASSES = {name: f"org.redisson{'.executor' * ('Executor' in name)}.Redisson{name}Test" for names in PROCESSES for name in names}
# Replacements in the sources, by file.
PATCHES = {
    # The base class of the tests.
    "RedisDockerTest.java": {
        r"GenericContainer<\?> CONTAINER = createContainer\(\)": "Server CONTAINER = new Server()",
        r"createConfig\(CONTAINER\)": "CONTAINER.config()",
        r"(void testWithParams.*?\{).*?\n    \}": r"\1 CONTAINER.testWith(redissonCallback, params); }",
        r"(Data create(Cluster|Replicated)\(\) \{)": r"\1 org.junit.jupiter.api.Assumptions.abort();",
    },
    # On slow CPUs, the subscriber needs more than the second that the test allows. A lost or repeated message still fails the test.
    "RedissonReliableTopicTest.java": {
        r"(void testConcurrency.*?)(Thread\.sleep\(1000\))": r"\1 Awaitility.await().until(() -> ii.get() >= 500); \2",
    },
}


class Redisson:
    port = 6379

    def __init__(self, cache):
        self.home = cache / TAG

    def install(self):
        source = self.home / "source"
        if not source.exists():
            repository = os.environ.get("REDISSON_REPOSITORY", "https://github.com/redisson/redisson")
            subprocess.run(["git", "-c", "advice.detachedHead=false", "clone", "-q", "--depth=1", "--branch", TAG, repository, source], check=True)
        subprocess.run(["mvn", "-q", "-B", "dependency:copy-dependencies", f"-DoutputDirectory={self.home}/lib"], check=True, cwd=ADAPTER)
        tests = source / "redisson/src/test/java"
        for file, patches in PATCHES.items():
            text = (tests / "org/redisson" / file).read_text()
            for pattern, replacement in patches.items():
                text, count = re.subn(pattern, replacement, text, flags=re.DOTALL)
                assert count, pattern
            (self.home / file).write_text(text)
        originals = [tests / f"{name.replace('.', '/')}.java" for name in CLASSES.values()]
        files = [*PATCHES, *ADAPTER.glob("*.java"), *(file for file in originals if file.name not in PATCHES)]
        javac = ["javac", *(f"-J{option}" for option in JVM_OPTIONS), "-g", "-nowarn", "-cp", "lib/*", "-d", "classes"]
        subprocess.run([*javac, "-sourcepath", tests, *files], check=True, cwd=self.home)

    def run(self, tests, skipped, log):
        """Returns whether each test passed, by name. A name has the form `Lock.testExpire`. `tests` may also name classes."""
        tests, results = tests or CLASSES, {}
        pattern = "".join(f"(?!.*{re.escape(name)})" for name in skipped) + f"({'|'.join(map(re.escape, tests))})(\\..*)?"
        agent = next(self.home.glob("lib/jmockit-*.jar"))
        java = ["java", *JVM_OPTIONS, f"-javaagent:{agent}", "-cp", "classes:source/redisson/src/test/resources:lib/*"]
        selected = {test.split(".")[0] for test in tests}
        for classes in filter(None, ([CLASSES[name] for name in names if name in selected] for names in PROCESSES)):
            output = subprocess.check_output([*java, "Runner", pattern, *classes], cwd=self.home, stderr=log, text=True)
            for status, test in re.findall(r"^(SUCCESSFUL|FAILED) (.+)$", output, re.MULTILINE):
                results[test] = results.get(test, True) and status == "SUCCESSFUL"
        return results
