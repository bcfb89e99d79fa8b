"""Runs Celery tasks with `acks_late` until the file in ANNULUS_STOP exists. Fails if one fails or runs twice, or if the worker logs an
error. The worker requeues its running tasks whenever it loses a connection, also the one on which it has subscribed.
"""

import collections
import os
import pathlib
import subprocess
import sys
import time

from celery import Celery

STOP = pathlib.Path(os.environ["ANNULUS_STOP"])
EXECUTIONS = STOP.with_name("celery-executions")
WORKER_LOG = STOP.with_name("celery-log")
CONCURRENCY = 4
app = Celery("celery_tasks", broker=os.environ["REDIS_URL"], backend=os.environ["REDIS_URL"])
app.conf.update(task_acks_late=True, broker_connection_retry_on_startup=True, worker_send_task_events=True)


@app.task(name="work")
def work(number: int, seconds: float) -> int:
    with EXECUTIONS.open("a") as executions:
        executions.write(f"{number}\n")
    time.sleep(seconds)
    return number


def submit_until_stopped() -> int:
    """Keeps all of the worker's processes busy, some with long tasks. Returns the number of tasks."""
    pending, count = collections.deque(), 0
    while pending or not STOP.exists():
        while len(pending) < 2 * CONCURRENCY and not STOP.exists():
            pending.append((count, work.delay(count, 5 if count % 4 == 0 else 0.1)))
            count += 1
        number, result = pending.popleft()
        assert result.get(timeout=60) == number
    return count


def main() -> None:
    command = [sys.executable, "-m", "celery", "-A", "celery_tasks", "worker", f"--concurrency={CONCURRENCY}"]
    options = ["--loglevel=WARNING", f"--logfile={WORKER_LOG}"]
    environment = {**os.environ, "C_FORCE_ROOT": "1", "PYTHONDONTWRITEBYTECODE": "1", "PYTHONWARNINGS": "ignore"}
    directory = pathlib.Path(__file__).parent
    with subprocess.Popen([*command, *options], cwd=directory, env=environment, stdout=subprocess.DEVNULL) as worker:
        try:
            count = submit_until_stopped()
            log = WORKER_LOG.read_text()
        finally:
            worker.terminate()
    executions = collections.Counter(EXECUTIONS.read_text().split())
    repeated = [number for number, times in executions.items() if times > 1]
    print(f"celery: {count} tasks, of which {len(repeated)} ran twice")
    assert len(executions) == count and not repeated and "Traceback" not in log, log


if __name__ == "__main__":
    main()
