"""Runs the test suite of Redis 7.0 against a ring of three nodes, and against Redis itself.

    ANNULUS_NODE=target/debug/annulus-node python3 tests/compat/redis_tests.py [UNIT ...]

The tests connect to one node. They see only that node's connections and settings, but their writes are replicated. Tests that need
Redis replication, persistence files, DEBUG or maxmemory are skipped.

A unit is one file of the suite, such as type/list. For each unit, this script prints how many tests passed, failed and were not
reached. redis_tests.txt lists the tests that fail by design, with the reasons. The script fails if an unlisted test fails, or if a
test that is listed as failing passes."""

import collections
import os
import pathlib
import re
import shutil
import subprocess
import sys
import tempfile
import time

UNITS = """type/string type/incr type/list type/list-2 type/list-3 type/set type/zset type/hash type/stream type/stream-cgroups keyspace expire
    scan sort geo bitops bitfield hyperloglog dump other multi scripting functions pubsub tracking protocol querybuf info-command introspection
    introspection-2 slowlog latency-monitor quit"""
CACHE = pathlib.Path(os.environ.get("XDG_CACHE_HOME", pathlib.Path.home() / ".cache")) / "annulus/compat/redis-tests"
SOURCE = "redis-7.0.15"
ARCHIVE = CACHE / f"{SOURCE.replace('-', '_')}.orig.tar.gz"
DIFFERENCES = pathlib.Path(__file__).with_suffix(".txt")
RING_PORT, REDIS_PORT = 17700, 17699
SKIPPED_TAGS = "-needs:debug -needs:pfdebug -needs:repl -needs:save -needs:config-maxmemory"
OPTIONS = ["--durable", "--ignore-encoding", "--ignore-digest", "--no-latency", "--timeout", "300", "--tags", SKIPPED_TAGS]

# Edits to the downloaded tests, as (file, old text, new text).
PATCHES = [
    # A rejected CONFIG SET must not abort the unit.
    ("support/server.tcl", "        r config set $param $val\n", "        catch {r config set $param $val}\n"),
    ("unit/latency-monitor.tcl", "    r config set latency-monitor-threshold 200\n", "    catch {r config set latency-monitor-threshold 200}\n"),
    # Reconnect after a test aborts with an exception, so that the state of its connection does not affect the next test.
    ("support/test.tcl", "            if {$::stop_on_failure} {", "            if {!$assertion} {catch {reconnect}}\n            if {$::stop_on_failure} {"),
    # The previous test closes a blocked client that has pipelined another command. A node counts it until its next poll, and this test
    # would take it for its own client.
    ("unit/type/list.tcl", '"client unblock tests" {\n', '"client unblock tests" {\n        wait_for_blocked_clients_count 0 500\n'),
    # Run fewer iterations, because each write waits for two nodes.
    ("unit/type/list-2.tcl", "$i < 1000", "$i < 50"),
    ("unit/type/list-3.tcl", "set cycles 1000\n", "set cycles 200\n"),
    ("unit/type/list-3.tcl", "$j < 200", "$j < 10"),
    ("unit/type/set.tcl", "$j < 100}", "$j < 10}"),
    ("unit/type/set.tcl", "$j < 20}", "$j < 3}"),
    ("unit/type/zset.tcl", "$j < 100}", "$j < 10}"),
    ("unit/type/stream.tcl", "10000", "1000"),
    ("unit/scripting.tcl", "10000}", "500}"),
    ("unit/sort.tcl", "        10000 ", "        1000 "),
    ("unit/scan.tcl", "$k < 100}", "$k < 10}"),
    ("unit/hyperloglog.tcl", "$x < 10000}", "$x < 500}"),
    ("unit/geo.tcl", "set attempt 30 }", "set attempt 5 }"),
]


def fetch():
    """Downloads the tests in Debian's source package from apt's configured mirror."""
    shutil.rmtree(CACHE, ignore_errors=True)
    (CACHE / "lists/partial").mkdir(parents=True)
    targets = ["apt-get", "indextargets", "--format", "$(REPO_URI) $(RELEASE)", "Created-By: Packages", "Component: main"]
    mirror = subprocess.run(targets, check=True, capture_output=True, text=True).stdout.splitlines()[0]
    vendor, component = ("ubuntu", "universe") if "ID=ubuntu" in pathlib.Path("/etc/os-release").read_text() else ("debian", "main")
    (CACHE / "sources").write_text(f"deb-src [signed-by=/usr/share/keyrings/{vendor}-archive-keyring.gpg] {mirror} {component}\n")
    settings = {"Etc::SourceList": CACHE / "sources", "Etc::SourceParts": "/dev/null", "State::Lists": CACHE / "lists", "Cache::srcpkgcache": ""}
    apt = ["apt-get", "-qq", "-oAPT::Sandbox::User=root", *(f"-oDir::{name}={value}" for name, value in settings.items())]
    subprocess.run([*apt, "update"], check=True, cwd=CACHE)
    subprocess.run([*apt, "source", "--download-only", "redis"], check=True, cwd=CACHE)


def extract():
    """Extracts the tests and patches them."""
    subprocess.run(["tar", "xf", ARCHIVE, f"{SOURCE}/tests"], check=True, cwd=CACHE)
    for name, before, after in PATCHES:
        file = CACHE / SOURCE / "tests" / name
        text = file.read_text()
        assert before in text, f"{name} has no {before!r}"
        file.write_text(text.replace(before, after))


def known_differences():
    """Parses redis_tests.txt into a mark for each (unit, test name): `-` always fails, `~` sometimes fails, and `!` is not run."""
    tests = re.findall(r"^([-~!]) (\S+): (.*)$", DIFFERENCES.read_text(), re.MULTILINE)
    return {(unit, name): mark for mark, unit, name in tests}


def run(unit, port, skipped=()):
    """Runs a unit against the server on `port`. Returns a map from each test's name to whether it passed."""
    test = ["tclsh", "tests/test_helper.tcl", "--host", "127.0.0.1", "--port", str(port), "--single", f"unit/{unit}", *OPTIONS]
    for name in skipped:
        test += ["--skiptest", name]
    done = subprocess.run(test, cwd=CACHE / SOURCE, env={**os.environ, "TERM": "dumb"}, capture_output=True, check=False)
    log = done.stdout.decode(errors="replace")
    (CACHE / f"{unit.replace('/', '-')}-{port}.log").write_text(log)
    passed = re.findall(r"^\[ok\]: (.*) \(\d+ ms\)$", log, re.MULTILINE)
    failed = re.findall(r"^\[err\]: (.*) in tests/unit/", log, re.MULTILINE)
    return dict.fromkeys(passed, True) | dict.fromkeys(failed, False)


def compare(units, directory):
    """Prints the counts of each unit, and then the results that contradict redis_tests.txt. Returns True if there are none."""
    known, unexpected = known_differences(), []
    print(f"{'passed, failed, not reached':28}{'Annulus':>16}{'Redis':>16}")
    for unit in units:
        marks = {name: mark for (test_unit, name), mark in known.items() if test_unit == unit}
        ours = run(unit, RING_PORT, [name for name, mark in marks.items() if mark == "!"])
        # Start a new Redis server for each unit, because some units leave changed settings behind.
        server = ["redis-server", "--port", str(REDIS_PORT), "--bind", "127.0.0.1", "--save", "", "--dir", directory]
        with subprocess.Popen(server, stdout=subprocess.DEVNULL) as redis:
            time.sleep(1)
            theirs = run(unit, REDIS_PORT)
            redis.terminate()
        assert theirs, f"no test of {unit} has run: {CACHE} has what was said"
        counts = [collections.Counter(results.get(name) for name in theirs) for results in (ours, theirs)]
        print(f"{unit:28}" + "".join(f"{count[True]:6}{count[False]:5}{count[None]:5}" for count in counts), flush=True)
        # Of the tests that pass on Redis, the unmarked ones must pass on Annulus, and those marked `-` or `!` must not.
        for name in filter(theirs.get, theirs):
            passes, mark = ours.get(name, False), marks.pop(name, None)
            if mark != "~" and passes == (mark is not None):
                unexpected.append(f"{'passes now' if passes else 'fails'}: {unit}: {name}")
        unexpected += [f"is no test that Redis passes: {unit}: {name}" for name in marks]
    print("", *unexpected, f"{len(unexpected)} tests are not as {DIFFERENCES.name} says", sep="\n")
    return not unexpected


def main():
    if not (CACHE / SOURCE).exists():
        fetch()
    extract()
    with tempfile.TemporaryDirectory(dir="/dev/shm") as directory:
        log = pathlib.Path(directory, "log")
        ring = [os.environ["ANNULUS_NODE"], "dev", "--nodes", "3", "--partitions", "256", "--dir", f"{directory}/ring", "--resp-port", str(RING_PORT)]
        with log.open("wb") as output, subprocess.Popen(ring, stdout=output, stderr=output) as nodes:
            try:
                while not re.search(r"^ready", log.read_text(), re.MULTILINE):
                    assert nodes.poll() is None, log.read_text()
                    time.sleep(0.1)
                return compare(sys.argv[1:] or UNITS.split(), directory)
            finally:
                nodes.terminate()


sys.exit(0 if main() else 1)
