"""Runs `annulus-node dev` with its sample load."""

import json
import os
import shutil
import signal
import subprocess
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import redis

RESP_PORT = 21801
TIMEOUT_SECONDS = 300


class LocalRing:
    """A ring that starts with three nodes, and rebalances slowly enough to be watched."""

    url = f"http://127.0.0.1:{RESP_PORT + 3000}"

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        command = self._command("--nodes=3", "--max-bytes-per-second=250000", f"--resp-port={RESP_PORT}", "--sample-load")
        with (directory / "log").open("w") as log:
            self.process = subprocess.Popen(command, stdout=log, stderr=log)

    def wait_for_sample_keys(self) -> None:
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while "Try in another" not in (log := (self.directory / "log").read_text()):
            assert self.process.poll() is None and time.monotonic() < deadline, log
            time.sleep(0.5)

    def run(self, *arguments: str) -> bytes:
        """Runs a subcommand of `annulus-node dev`, and returns its output."""
        return subprocess.check_output(self._command(*arguments), timeout=TIMEOUT_SECONDS)

    def client(self, node: int) -> redis.Redis:
        return redis.Redis("127.0.0.1", RESP_PORT + node, protocol=3, decode_responses=True, socket_timeout=TIMEOUT_SECONDS)

    def where(self, key: str) -> dict[str, Any]:
        return self.client(0).execute_command("ANNULUS", "WHERE", key)

    @contextmanager
    def reading(self, node: int, key: str) -> Iterator[None]:
        """Reads a key through a node, up to 2,000 times per second."""
        is_done = threading.Event()

        def read() -> None:
            pipeline = self.client(node).pipeline(transaction=False)
            while not is_done.wait(0.1):
                for _ in range(200):
                    pipeline.get(key)
                pipeline.execute()

        with ThreadPoolExecutor() as threads:
            reader = threads.submit(read)
            try:
                yield
            finally:
                is_done.set()
        reader.result()

    @contextmanager
    def paused(self, node: int) -> Iterator[None]:
        pid = json.loads(self.run("status", "--json"))["nodes"][node]["pid"]
        os.kill(pid, signal.SIGSTOP)
        try:
            yield
        finally:
            os.kill(pid, signal.SIGCONT)

    def remove(self) -> None:
        self.process.terminate()
        self.process.wait(TIMEOUT_SECONDS)
        shutil.rmtree(self.directory)

    def _command(self, *arguments: str) -> list[str]:
        return [os.environ["ANNULUS_NODE"], "dev", *arguments, f"--dir={self.directory / 'ring'}"]
