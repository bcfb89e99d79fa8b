"""A suite for suites.py that compares Annulus with Redis 8.8.

It derives a call of every command and option from `COMMAND DOCS`. Annulus must accept the call, reject it as unsupported, or fail like
Redis. It also checks that Redis gives the replies in redis_8.txt and scripts_8.txt, which the tests of the crate `redis` expect
from Annulus."""

import pathlib
import re
import socket
import subprocess
import tempfile
import time

TRANSCRIPTS = sorted(pathlib.Path(__file__).resolve().parents[2].glob("crates/redis/tests/resp/*_8.txt"))
REDIS_VERSION = "8.8.0"
REDIS_PORT = 6390
# Errors that may mean that the server does not know a command or an option.
NOT_UNDERSTOOD = re.compile("unknown (sub)?command|unrecognized|syntax|wrong number", re.IGNORECASE)


def read_reply(stream):
    """Returns an array as a list, and any other reply as it is written in the transcript."""
    line = stream.readline().decode(errors="replace").strip()
    if line in ("$-1", "*-1"):
        return "nil"
    if line.startswith("*"):
        return [read_reply(stream) for _ in range(int(line[1:]))]
    return stream.read(int(line[1:]) + 2)[:-2].decode(errors="replace") if line.startswith("$") else line.removeprefix("+")


def call(port, line):
    """Executes a command on a new connection. The PING provides a reply for commands that have none."""
    with socket.create_connection(("127.0.0.1", port), timeout=60) as connection, connection.makefile("rb") as stream:
        connection.sendall(f"{line}\r\nCLIENT REPLY ON\r\nPING\r\n".encode())
        return read_reply(stream)


def text(reply):
    return f"({' '.join(map(text, reply))})" if isinstance(reply, list) else reply


def to_dict(pairs):
    return dict(zip(pairs[::2], pairs[1::2], strict=True))


def forms(argument):
    """Returns ways to write an argument, which together contain all its tokens."""
    if argument["type"] == "oneof":
        values = [form for choice in argument["arguments"] for form in forms(to_dict(choice))]
    elif argument["type"] == "block":
        values = sequences(argument["arguments"])
    else:
        values = [{"pure-token": [], "key": ["KEY"]}.get(argument["type"], ["1"])]
    return [[argument["token"] or '""', *value] for value in values] if "token" in argument else values


def sequences(arguments):
    """Returns the required arguments, followed by variants that each add or change one argument."""
    choices = [([[]] if "optional" in argument.get("flags", []) else []) + forms(argument) for argument in map(to_dict, arguments)]
    required = [choice[0] for choice in choices]
    variants = [[*required[:index], form, *required[index + 1 :]] for index, choice in enumerate(choices) for form in choice[1:]]
    return [[word for form in variant for word in form] for variant in [required, *variants]]


def calls(commands):
    for name, pairs in sorted(to_dict(commands).items()):
        command = to_dict(pairs)
        if "subcommands" in command:
            yield from calls(command["subcommands"])
        else:
            yield from (" ".join([*name.split("|"), *words]) for words in sequences(command.get("arguments", [])))


class Redis8:
    """The commands and options of Redis 8.8, from conda-forge."""

    port = 6379

    def __init__(self, cache):
        self.prefix = cache / f"redis-server-{REDIS_VERSION}"

    def install(self):
        if not self.prefix.exists():
            subprocess.run(["micromamba", "create", "-qy", "-p", self.prefix, "-c", "conda-forge", f"redis-server=={REDIS_VERSION}"], check=True)

    def run(self, _tests, _skipped, log):
        """Returns whether each call passed. Its name is the call, with underscores for spaces."""
        command = [self.prefix / "bin/redis-server", "--bind", "127.0.0.1", "--port", str(REDIS_PORT), "--save", "", "--logfile", "log"]
        with tempfile.TemporaryDirectory() as directory, subprocess.Popen(command, cwd=directory) as redis:
            try:
                redis_log = pathlib.Path(directory, "log")
                while not (redis_log.exists() and "Ready to accept" in redis_log.read_text()):
                    assert redis.poll() is None, "Redis has exited"
                    time.sleep(0.1)
                return {"transcript": self.check_transcript(log)} | dict(self.compare_calls(log))
            finally:
                redis.terminate()

    @staticmethod
    def check_transcript(log):
        matches = True
        for request, expected in re.findall("^(.*) => (.*)$", "".join(path.read_text() for path in TRANSCRIPTS), re.MULTILINE):
            found = text(call(REDIS_PORT, request))
            if not (found.startswith(expected[:-1]) if expected.endswith("…") else found == expected):
                print(f"{request}\n  Redis: {found}\n  transcript: {expected}", file=log)
                matches = False
        return matches

    def compare_calls(self, log):
        for number, line in enumerate(calls(call(REDIS_PORT, "COMMAND DOCS"))):
            request = re.sub(r"\bKEY\b", f"key{number}", line)
            if request.startswith("hotkeys start"):
                # The previous call has started a session, and may have reached only one of the servers.
                for port in (self.port, REDIS_PORT):
                    call(port, "HOTKEYS STOP")
            ours = text(call(self.port, request))
            has_passed = not ours.startswith("-ERR") or "ANNULUS unsupported" in ours
            if not has_passed:
                theirs = text(call(REDIS_PORT, request))
                has_passed = theirs.startswith("-") and bool(NOT_UNDERSTOOD.search(theirs) or not NOT_UNDERSTOOD.search(ours))
                if not has_passed:
                    print(f"{line}\n  Redis: {theirs[:200]}\n  Annulus: {ours}", file=log)
            yield line.replace(" ", "_"), has_passed
