"""The test suites of other projects, against a ring of three nodes.

    python3 tests/compat/suites.py install SUITE
    ANNULUS_NODE=target/debug/annulus-node python3 tests/compat/suites.py run SUITE [TEST ...]

suites/SUITE.txt lists the tests that are expected to fail, below the reason. The program fails if another test does, or if one of them passes.
With REDIS_SERVER set to a binary, the suite runs against that instead, to see which tests fail with Redis, too.

The suites connect to fixed ports and flush what they find there, so each runs in a network namespace of its own, where only the ring listens."""

import fnmatch
import json
import os
import pathlib
import re
import shutil
import socket
import subprocess
import sys
import tempfile
import time
from xml.etree import ElementTree

CACHE = pathlib.Path(os.environ.get("XDG_CACHE_HOME", pathlib.Path.home() / ".cache")) / "annulus/compat/suites"
EXPECTED = pathlib.Path(__file__).resolve().with_suffix("")
PYTEST = ["pytest==9.1.1", "pytest-asyncio", "pytest-mock", "pytest-timeout"]


class Pytest:
    """The tests in the source distribution of a package on PyPI."""

    def __init__(self, package, version, needs, port, tests, options=()):
        self.package, self.version, self.needs, self.port, self.tests, self.options = package, version, needs, port, tests, options
        self.source = CACHE / f"{package}-{version}"
        self.programs = CACHE / f"{package}-venv/bin"

    def install(self):
        pinned = f"{self.package}=={self.version}"
        if not self.programs.exists():
            subprocess.run([sys.executable, "-m", "venv", self.programs.parent], check=True)
        subprocess.run([self.programs / "pip", "install", "-q", pinned, *PYTEST, *self.needs], check=True)
        if not self.source.exists():
            subprocess.run([self.programs / "pip", "download", "-q", "--no-deps", "--no-binary", self.package, pinned], check=True, cwd=CACHE)
            subprocess.run(["tar", "xf", f"{self.source.name}.tar.gz"], check=True, cwd=CACHE)

    def run(self, tests, left_out, log):
        """Whether each test passed. A name is the file without its directory, the class if there is one, and the function."""
        report = self.source / "report.xml"
        report.unlink(missing_ok=True)
        selection = " and ".join(f"not {name}" for name in left_out)
        options = ["-q", "--tb=short", "--timeout=60", f"--junitxml={report}", "-k", selection, *self.options]
        environment = {**os.environ, "PATH": f"{self.programs}:{os.environ['PATH']}", "PYTHONPATH": str(EXPECTED), "PYTHONDONTWRITEBYTECODE": "1"}
        pytest = [self.programs / "python", "-m", "pytest", *options, *(tests or self.tests)]
        subprocess.run(pytest, cwd=self.source, env=environment, stdout=log, stderr=log, check=False)
        results = {}
        for case in ElementTree.parse(report).iter("testcase"):
            if case.find("skipped") is None:
                place = re.sub(r"^.*\.(?=test_)", "", case.get("classname"))
                name = f"{place}.{case.get('name')}"
                results[name] = results.get(name, True) and case.find("failure") is None and case.find("error") is None
        return results


class GoTest:
    """The tests of some packages of a Go module."""

    port = 6379

    def __init__(self, module, packages):
        self.module, self.packages = module, packages
        self.source = CACHE / module.rsplit("/")[-1]

    def program(self, package):
        return self.source / package / "tests.bin"

    def install(self):
        if not self.source.exists():
            found = subprocess.run(["go", "mod", "download", "-json", self.module], check=True, capture_output=True, cwd=CACHE)
            shutil.copytree(json.loads(found.stdout)["Dir"], self.source)
            subprocess.run(["chmod", "-R", "u+w", self.source], check=True)
        for package in self.packages:
            subprocess.run(["go", "test", "-c", "-vet=off", "-o", self.program(package), package], check=True, cwd=self.source)

    def run(self, tests, left_out, log):
        """Whether each test passed. A test that started but did not finish counts as failed."""
        results = {}
        for package in self.packages:
            test = [self.program(package), "-test.v", "-test.timeout=25m", "-test.run", "|".join(tests), "-test.skip", "|".join(left_out)]
            done = subprocess.run(test, cwd=self.source / package, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False)
            log.write(done.stdout)
            ends = {name: end for end, name in re.findall(r"^--- (\w+): (\w+) ", done.stdout, re.MULTILINE)}
            started = re.findall(r"^=== RUN +(\w+)$", done.stdout, re.MULTILINE)
            results |= {f"{(self.source / package).name.split('@')[0]}.{name}": ends.get(name) == "PASS" for name in started if ends.get(name) != "SKIP"}
        return results


OF_REDIS_PY = ["commands", "encoding", "function", "hash", "lock", "monitor", "pipeline", "pubsub", "scripting"]
SUITES = {
    # With redis-py 8.2, a worker that exits may wait a minute for its Pub/Sub thread, because of a race between the two libraries.
    "rq": Pytest("rq", "3.1.0", ["psutil", "redis==7.1.0"], 6379, ["tests"]),
    "redis-py": Pytest(
        "redis",
        "8.2.1",
        ["numpy", "packaging", "pybreaker", "redis-entraid", "ujson", "xxhash", "opentelemetry-sdk"],
        6379,
        [f"tests/test_{name}.py" for name in OF_REDIS_PY],
        ["-m", "not onlycluster and not redismod and not replica and not ssl", "-p", "plain_client", "--redis-cluster-nodes=3"],
    ),
    "fakeredis": Pytest("fakeredis", "2.42.0", ["hypothesis", "lupa", "redis==8.2.1", "valkey"], 6390, ["test/test_mixins"], ["-m", "real"]),
    "asynq": GoTest("github.com/hibiken/asynq@v0.26.0", [".", "./internal/rdb"]),
}


def expectations(name):
    """Returns the marks by pattern. `-` fails, `~` is flaky, and `!` skips the tests whose names contain the pattern."""
    return {pattern: mark for mark, pattern in re.findall(r"^([-~!]) (\S+)$", (EXPECTED / f"{name}.txt").read_text(), re.MULTILINE)}


def surprises(results, marks, is_complete):
    """Returns the unexpected results. A pattern may contain `*`, and matches a test with all its parameters."""
    found, failed = [], {test for test, has_passed in results.items() if not has_passed}
    for pattern, mark in marks.items():
        tests = {test for test in results if fnmatch.fnmatchcase(test.split("[")[0], pattern)}
        if mark == "-" and (tests or is_complete) and all(results[test] for test in tests):
            found.append(f"unexpectedly passes: {pattern}")
        failed -= tests
    return found + [f"fails: {test}" for test in sorted(failed)]


def serve(port, place, log):
    """Starts the ring, and waits until it serves."""
    if redis := os.environ.get("REDIS_SERVER"):
        command, ready = [redis, "--port", str(port), "--save", "", "--dir", place], "Ready to accept"
    else:
        command = [os.environ["ANNULUS_NODE"], "dev", "--nodes", "3", "--partitions", "64", "--dir", f"{place}/ring", "--resp-port", str(port)]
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
    with tempfile.TemporaryDirectory(dir="/dev/shm") as place, serve(suite.port, place, CACHE / f"{name}-server.log") as server:
        try:
            with (CACHE / f"{name}.log").open("w") as log:
                results = suite.run(tests, [part for part, mark in marks.items() if mark == "!"], log)
        finally:
            server.terminate()
    found = surprises(results, marks, is_complete=not tests)
    print(*found, f"{name}: {sum(results.values())} of {len(results)} tests pass, {len(found)} unexpected results ({log.name})", sep="\n")
    return results and not found


def main(action, name, *tests):
    CACHE.mkdir(parents=True, exist_ok=True)
    if action == "install":
        subprocess.run(["unshare", "--map-root-user", "--net", "ip", "link"], check=True)
        SUITES[name].install()
    elif action == "run":
        os.execvp("unshare", ["unshare", "--map-root-user", "--net", sys.executable, __file__, "run-isolated", name, *tests])
    else:
        sys.exit(0 if run(name, tests) else 1)


main(*sys.argv[1:])
