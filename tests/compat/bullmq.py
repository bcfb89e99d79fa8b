"""A suite for suites.py: BullMQ's tests, with a given key prefix. The tests are fetched from BULLMQ_REPOSITORY."""

import json
import os
import pathlib
import re
import shutil
import subprocess
from collections.abc import Sequence
from typing import TextIO

TAG = "v6.2.0"
# Fewer tests have a result if a file cannot be loaded, a hook fails, or a worker process crashes.
TEST_COUNT = 821
# BullMQ's other development dependencies are for its documentation and releases.
DEPENDENCIES = "@types/node fast-glob glob ioredis minimatch moment pg progress redis rrule sinon ts-node typescript vitest"


class BullMq:
    port = 6379

    def __init__(self, cache: pathlib.Path, prefix: str) -> None:
        self.source, self.prefix = cache / f"bullmq-{TAG}", prefix

    def install(self) -> None:
        if (self.source / "installed").exists():
            return
        shutil.rmtree(self.source, ignore_errors=True)
        repository = os.environ.get("BULLMQ_REPOSITORY", "https://github.com/taskforcesh/bullmq")
        subprocess.run(["git", "-c", "advice.detachedHead=false", "clone", "-q", "--depth=1", "--branch", TAG, repository, self.source], check=True)
        manifest = self.source / "package.json"
        package = json.loads(manifest.read_text())
        package["devDependencies"] = {name: version for name, version in package["devDependencies"].items() if name in DEPENDENCIES.split()}
        manifest.write_text(json.dumps(package))
        for command in [
            "npm install --no-audit --no-fund --ignore-scripts --legacy-peer-deps",
            "env TS_NODE_TRANSPILE_ONLY=true npm run generate:raw:scripts",
            "npm run transform:commands",
            "npx tsc -p tsconfig-cjs.json --noCheck",
        ]:
            subprocess.run(command.split(), check=True, cwd=self.source)
        (self.source / "installed").touch()

    def run(self, tests: Sequence[str], skipped: Sequence[str], log: TextIO) -> dict[str, bool]:
        """Returns whether each test passed, by its full name. `tests` names files."""
        outcomes = self.vitest(tests, "^" + "".join(f"(?!.*{re.escape(name)})" for name in skipped), log)
        assert tests or len(outcomes) == TEST_COUNT, f"{len(outcomes)} of {TEST_COUNT} tests have run; see {log.name}"
        # A test that has timed out leaves requests in flight, which can fail the next one. So each failed test runs again, alone.
        for file, name in [test for test, has_passed in outcomes.items() if not has_passed]:
            outcomes[file, name] = self.vitest([file], f"{re.escape(name)}$", log).get((file, name), False)
        failed = {name for (_, name), has_passed in outcomes.items() if not has_passed}
        return {name: name not in failed for _, name in outcomes}

    def vitest(self, files: Sequence[str], pattern: str, log: TextIO) -> dict[tuple[str, str], bool]:
        """Runs the tests whose names match. Returns whether each passed, by file and name."""
        report = self.source / f"report-{self.prefix}.json"
        report.unlink(missing_ok=True)
        # Many tests depend on timing, so each gets three tries.
        options = ["--no-file-parallelism", "--retry=2", "--reporter=verbose", "--reporter=json", f"--outputFile={report}", "-t", pattern]
        # After one test, a hook deletes 7,000 jobs. With a debug build, that can exceed the default timeout of 10 s.
        options.append("--hookTimeout=30000")
        environment = {**os.environ, "BULLMQ_TEST_PREFIX": self.prefix, "REDIS_HOST": "127.0.0.1"}
        subprocess.run(["npx", "vitest", "run", *options, *files], cwd=self.source, env=environment, stdout=log, stderr=log, check=False)
        outcomes: dict[tuple[str, str], bool] = {}
        for file in json.loads(report.read_text())["testResults"]:
            for test in file["assertionResults"]:
                if test["status"] in ("passed", "failed"):
                    key = file["name"], test["fullName"]
                    outcomes[key] = outcomes.get(key, True) and test["status"] == "passed"
        return outcomes
