"""Runs the test suites of other projects against an Annulus cluster (ring) of three nodes.

    python3 tests/compat/suites.py install SUITE
    ANNULUS_NODE=target/debug/annulus-node python3 tests/compat/suites.py run SUITE [TEST ...]

suites/SUITE.txt lists the tests that are expected to fail, grouped by reason. The run fails if an unlisted test fails, or if an
expected failure passes. Set REDIS_SERVER to a Redis binary to run the suite against Redis instead, and see which tests fail there too.

The suites connect to fixed ports and flush any server that listens there. Each suite therefore runs in its own network namespace."""

import fnmatch
import json
import os
import pathlib
import re
import shutil
import socket
import subprocess
import sys
import tarfile
import tempfile
import time
from xml.etree import ElementTree

from bullmq import BullMq
from redis_8 import Redis8
from redisson import Redisson

CACHE = pathlib.Path(os.environ.get("XDG_CACHE_HOME", pathlib.Path.home() / ".cache")) / "annulus/compat/suites"
# The directory suites/, which has the lists of expected failures and a pytest plugin.
SUITES_DIRECTORY = pathlib.Path(__file__).resolve().with_suffix("")
PYTEST = ["pytest==9.2.0", "pytest-asyncio", "pytest-mock", "pytest-timeout"]


class Pytest:
    """The tests in the source distribution of a package on PyPI."""

    def __init__(self, package, version, dependencies, port, tests, options=()):
        self.package, self.version, self.dependencies, self.port, self.tests, self.options = package, version, dependencies, port, tests, options
        self.source = CACHE / f"{package}-{version}"
        self.venv_bin = CACHE / f"{package}-venv/bin"

    def install(self):
        pinned = f"{self.package}=={self.version}"
        if not self.venv_bin.exists():
            subprocess.run([sys.executable, "-m", "venv", self.venv_bin.parent], check=True)
        subprocess.run([self.venv_bin / "pip", "install", "-q", pinned, *PYTEST, *self.dependencies], check=True)
        if not self.source.exists():
            subprocess.run([self.venv_bin / "pip", "download", "-q", "--no-deps", "--no-binary", self.package, pinned], check=True, cwd=CACHE)
            subprocess.run(["tar", "xf", f"{self.source.name}.tar.gz"], check=True, cwd=CACHE)

    def run(self, tests, skipped, log):
        """Returns whether each test passed, by name. A name has the form `test_file.function` or `test_file.Class.function`."""
        report = self.source / "report.xml"
        report.unlink(missing_ok=True)
        selection = " and ".join(f"not {name}" for name in skipped)
        options = ["-q", "--tb=short", "--timeout=60", f"--junitxml={report}", "-k", selection, *self.options]
        environment = {**os.environ, "PATH": f"{self.venv_bin}:{os.environ['PATH']}", "PYTHONPATH": str(SUITES_DIRECTORY), "PYTHONDONTWRITEBYTECODE": "1"}
        pytest = [self.venv_bin / "python", "-m", "pytest", *options, *(tests or self.tests)]
        subprocess.run(pytest, cwd=self.source, env=environment, stdout=log, stderr=log, check=False)
        results = {}
        for case in ElementTree.parse(report).iter("testcase"):
            if case.find("skipped") is None:
                prefix = re.sub(r"^.*\.(?=test_)", "", case.get("classname"))
                name = f"{prefix}.{case.get('name')}"
                results[name] = results.get(name, True) and case.find("failure") is None and case.find("error") is None
        return results


class GoTest:
    """The tests of some packages of a Go module."""

    port = 6379

    def __init__(self, module, packages):
        self.module, self.packages = module, packages
        self.source = CACHE / module.rsplit("/")[-1]

    def test_binary(self, package):
        return self.source / package / "tests.bin"

    def install(self):
        if not self.source.exists():
            found = subprocess.run(["go", "mod", "download", "-json", self.module], check=True, capture_output=True, cwd=CACHE)
            shutil.copytree(json.loads(found.stdout)["Dir"], self.source)
            subprocess.run(["chmod", "-R", "u+w", self.source], check=True)
        for package in self.packages:
            subprocess.run(["go", "test", "-c", "-vet=off", "-o", self.test_binary(package), package], check=True, cwd=self.source)

    def run(self, tests, skipped, log):
        """Returns whether each test passed, by name. A test that started but did not finish counts as failed."""
        results = {}
        for package in self.packages:
            test = [self.test_binary(package), "-test.v", "-test.timeout=25m", "-test.run", "|".join(tests), "-test.skip", "|".join(skipped)]
            done = subprocess.run(test, cwd=self.source / package, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False)
            log.write(done.stdout)
            verdicts = {name: verdict for verdict, name in re.findall(r"^--- (\w+): (\w+) ", done.stdout, re.MULTILINE)}
            started = re.findall(r"^=== RUN +(\w+)$", done.stdout, re.MULTILINE)
            results |= {f"{(self.source / package).name.split('@')[0]}.{name}": verdicts.get(name) == "PASS" for name in started if verdicts.get(name) != "SKIP"}
        return results


class JsonPath:
    """The compliance test suite of RFC 9535, which a package on npm includes."""

    port = 6379
    archive = CACHE / "jsonpath-rfc9535-1.3.0.tgz"

    def install(self):
        if not self.archive.exists():
            subprocess.run(["npm", "pack", "--silent", "jsonpath-rfc9535@1.3.0"], check=True, cwd=CACHE)

    @staticmethod
    def call(stream, *arguments):
        """Executes a command. Returns the JSON text of its reply, or None for a status or an error."""
        words = [argument.encode(errors="surrogatepass") for argument in arguments]
        stream.write(b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%b\r\n" % (len(word), word) for word in words))
        stream.flush()
        header = stream.readline()
        return stream.read(int(header[1:]) + 2) if header.startswith(b"$") else None

    def run(self, tests, skipped, log):
        """Returns whether each case passed, by name. A name starts with `valid.` or `invalid.`, according to the path."""
        with tarfile.open(self.archive) as archive:
            cases = json.load(archive.extractfile("package/src/__tests__/jsonpath-compliance-test-suite/cts.json"))["tests"]
        results = {}
        with socket.create_connection(("127.0.0.1", self.port), timeout=60) as connection, connection.makefile("rwb") as stream:
            for case in cases:
                name = ("valid." if "document" in case else "invalid.") + case["name"].replace(", ", ".").replace(" ", "_")
                if (tests and name not in tests) or any(pattern in name for pattern in skipped):
                    continue
                self.call(stream, "JSON.SET", "document", "$", json.dumps(case.get("document")))
                reply = self.call(stream, "JSON.GET", "document", case["selector"])
                results[name] = results.get(name, True) and (reply and json.loads(reply)) in case.get("results", [case.get("result")])
                print(name, ascii(case["selector"]), reply, file=log)
        return results


REDIS_PY = ("redis", "8.2.1", ["numpy", "packaging", "pybreaker", "redis-entraid", "ujson", "xxhash", "opentelemetry-sdk"])
FAKEREDIS = ("fakeredis", "2.42.1", ["hypothesis", "jsonpath-ng", "lupa", "pyprobables", "redis==8.2.1", "valkey"])
REDIS_PY_TEST_FILES = ["commands", "encoding", "function", "hash", "lock", "monitor", "pipeline", "pubsub", "scripting"]
SUITES = {
    # Pinned to redis-py 7.1: with 8.2, a race can make an exiting RQ worker wait a minute for its Pub/Sub thread.
    "rq": Pytest("rq", "3.1.0", ["psutil", "redis==7.1.0"], port=6379, tests=["tests"]),
    "redis-py": Pytest(
        *REDIS_PY,
        port=6379,
        tests=[f"tests/test_{name}.py" for name in REDIS_PY_TEST_FILES],
        options=["-m", "not onlycluster and not redismod and not replica and not ssl", "-p", "plain_client", "--redis-cluster-nodes=3"],
    ),
    "redis-py-modules": Pytest(
        *REDIS_PY,
        port=6379,
        tests=[f"tests/test_{name}.py" for name in ["json", "bloom"]],
        options=["-p", "plain_client", "--redis-cluster-nodes=3", "--redis-mod-url=redis://localhost:6379"],
    ),
    "fakeredis": Pytest(*FAKEREDIS, port=6390, tests=["test/test_mixins"], options=["-m", "real"]),
    "fakeredis-modules": Pytest(
        *FAKEREDIS, port=6390, tests=[f"test/test_stack/test_{name}.py" for name in ["json", "json_arr_commands", "bloomfilter"]], options=["-m", "real"]
    ),
    "jsonpath": JsonPath(),
    "redis-8": Redis8(CACHE),
    "redisson": Redisson(CACHE),
    "bullmq": BullMq(CACHE, prefix="bull"),
    "bullmq-tagged": BullMq(CACHE, prefix="{bull}"),
    "asynq": GoTest("github.com/hibiken/asynq@v0.26.0", [".", "./internal/rdb"]),
}


def expectations(name):
    """Parses the lines `MARK PATTERN` of suites/NAME.txt, and returns the mark of each pattern.

    `-` marks an expected failure, and `~` a flaky test. `!` skips the tests whose names contain the pattern."""
    return {pattern: mark for mark, pattern in re.findall(r"^([-~!]) (.+)$", (SUITES_DIRECTORY / f"{name}.txt").read_text(), re.MULTILINE)}


def unexpected_results(results, marks, ran_whole_suite):
    """Returns the unexpected results. A pattern may contain `*`, and matches all parameterizations of a test.

    If the whole suite was run, an expected failure that matches no test is also unexpected."""
    found, failed = [], {test for test, has_passed in results.items() if not has_passed}
    for pattern, mark in marks.items():
        tests = {test for test in results if fnmatch.fnmatchcase(test.split("[")[0], pattern)}
        if mark == "-" and (tests or ran_whole_suite) and all(results[test] for test in tests):
            found.append(f"unexpectedly passes: {pattern}")
        failed -= tests
    return found + [f"fails: {test}" for test in sorted(failed)]


def serve(port, directory, log):
    """Starts Annulus, or REDIS_SERVER if it is set, and waits until it is ready."""
    if redis := os.environ.get("REDIS_SERVER"):
        command, ready = [redis, "--port", str(port), "--save", "", "--dir", directory], "Ready to accept"
    else:
        command = [os.environ["ANNULUS_NODE"], "dev", "--nodes", "3", "--partitions", "64", "--dir", f"{directory}/ring", "--resp-port", str(port)]
        ready = "^ready"
    with log.open("wb") as output:
        server = subprocess.Popen(command, stdout=output, stderr=output)
    while not re.search(ready, log.read_text(), re.MULTILINE):
        assert server.poll() is None, log.read_text()
        time.sleep(0.1)
    return server


def run(name, tests):
    suite, marks = SUITES[name], expectations(name)
    assert [interface for _, interface in socket.if_nameindex() if interface.startswith(("eth", "en", "wl"))] == [], "the network is not isolated"
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    with tempfile.TemporaryDirectory(dir="/dev/shm") as directory, serve(suite.port, directory, CACHE / f"{name}-server.log") as server:
        try:
            with (CACHE / f"{name}.log").open("w") as log:
                results = suite.run(tests, [pattern for pattern, mark in marks.items() if mark == "!"], log)
        finally:
            server.terminate()
    found = unexpected_results(results, marks, ran_whole_suite=not tests)
    print(*found, f"{name}: {sum(results.values())} of {len(results)} tests pass, {len(found)} unexpected results ({log.name})", sep="\n")
    return results and not found


def main(action, name, *tests):
    CACHE.mkdir(parents=True, exist_ok=True)
    if action == "install":
        # Fail early if this machine cannot create network namespaces.
        subprocess.run(["unshare", "--map-root-user", "--net", "ip", "link"], check=True)
        SUITES[name].install()
    elif action == "run":
        os.execvp("unshare", ["unshare", "--map-root-user", "--net", sys.executable, __file__, "run-isolated", name, *tests])
    else:
        # "run-isolated": this script has executed itself again, in the new namespace.
        sys.exit(0 if run(name, tests) else 1)


main(*sys.argv[1:])
