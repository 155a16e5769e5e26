"""Starts the processes of a benchmark: `palm` commands, and benchmark functions in child processes.

Everything listens on loopback without encryption, and exits with the `Fleet` that started it.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import time
from pathlib import Path
from tempfile import TemporaryDirectory
from threading import Timer
from types import TracebackType
from typing import Any, Callable, Self

REPOSITORY = Path(__file__).resolve().parents[2]

END_S = 10.0
"""How long a process may take to exit before it is killed."""

ROUND_S = 900.0
"""The timeout for one round, generous enough for a slow machine."""

LINE_S = 180.0
"""The timeout for a process to get ready."""


class Fleet:
    """A group of processes that are stopped at the end of a `with` block. They start in `folder`."""

    def __init__(self, folder: Path = REPOSITORY) -> None:
        self.folder = folder
        self._processes: list[subprocess.Popen[str]] = []

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, tb: TracebackType | None) -> None:
        # Stop the registry last, because servers deregister when they exit.
        for process in reversed(self._processes):
            if process.stdin is not None:
                process.stdin.close()
            elif process.poll() is None:
                process.send_signal(signal.SIGTERM)
            try:
                process.wait(END_S)
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()
            if process.stdout is not None:
                process.stdout.close()

    def start(self, *arguments: str, **environment: str) -> subprocess.Popen[str]:
        """Start Python with these arguments and additional environment variables. Its stdout can be read."""
        return self.program(sys.executable, *arguments, **environment)

    def program(self, *command: str, **environment: str) -> subprocess.Popen[str]:
        process = subprocess.Popen(
            command,
            cwd=self.folder,
            env=_environment() | environment,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            text=True,
        )
        self._processes.append(process)
        return process

    def registry(self, port: int = 0) -> str:
        """Start `palm registry`, and return its endpoint once it is ready."""
        process = self.start("-m", "palm", "registry", "--port", str(port))
        return first_line(process).split(" (")[0].rpartition(" ")[2]

    def turn_encryption_off(self, etcd: str) -> None:
        """Keep servers with `--advertise` unencrypted, like those on loopback and like the other systems."""
        command = [sys.executable, "-m", "palm", "secure", "off", "--etcd", etcd]
        subprocess.run(command, cwd=self.folder, env=_environment(), capture_output=True, check=True)

    def server(
        self, name: str, etcd: str, target: str = "bench.harness.servers:Bench", *options: str
    ) -> subprocess.Popen[str]:
        """Start a server with `palm run`, without waiting. Clients wait for it to register."""
        return self.start("-m", "palm", "run", target, "--name", name, "--etcd", etcd, *options)

    def child(self, target: str, **arguments: Any) -> subprocess.Popen[str]:
        """Start `module:function` in a child process."""
        return self.start("-m", "bench.harness.child", target, json.dumps(arguments))

    def announcing(self, target: str, **arguments: Any) -> Any:
        """Start `module:function`, and return the line of JSON that it prints once it is serving."""
        return json.loads(first_line(self.child(target, **arguments)))

    def rounds(self, target: str, package: Path = REPOSITORY, **arguments: Any) -> Callable[[], Any]:
        """Start the generator `module:function`, and return a function that gets its next value.

        The process stays warm from round to round. It imports `palm` from the folder `package`.
        """
        process = subprocess.Popen(
            [sys.executable, "-P", "-m", "bench.harness.child", target, json.dumps(arguments)],
            env=_environment() | {"PYTHONPATH": python_path(package)},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        self._processes.append(process)

        def next_value() -> Any:
            print(file=process.stdin, flush=True)
            return json.loads(first_line(process, ROUND_S))

        return next_value


def python_path(package: Path) -> str:
    """Return the PYTHONPATH with which `python -P` finds `palm` in `package`, and the benchmarks in the repository."""
    return os.pathsep.join([str(package), str(REPOSITORY)])


def answer_of(process: subprocess.Popen[str], timeout_s: float = ROUND_S) -> Any:
    """Wait for a child's function and return its result. Raises RuntimeError if the child failed."""
    output, _ = process.communicate(timeout=timeout_s)
    if process.returncode:
        raise RuntimeError(f"{process.args!r} ended with {process.returncode}; run it by hand to see why")
    return json.loads(output)


def ask(target: str, **arguments: Any) -> Any:
    """Run `module:function` in a new process, and return its result."""
    with Fleet() as fleet:
        return answer_of(fleet.child(target, **arguments))


def free_port() -> int:
    """Reserve a loopback port. A client that connects before the server listens cannot take it by accident."""
    from palm.testbed.etcd import Ports  # the previous release imports this file too, and has no such package

    ports = Ports(1)
    _held.append(ports)
    return ports.numbers[0]


_held: list[object] = []


def journal_folder() -> TemporaryDirectory[str]:
    """Return a folder on a disk. The default temporary folder may be in memory, where a sync costs nothing."""
    return TemporaryDirectory(prefix="palm-bench-", dir="/var/tmp")


def cpu_s(pids: list[int]) -> float:
    """Return the CPU time of live processes, from Linux's per-process clocks. /proc counts only whole ticks."""
    return sum(time.clock_gettime((~pid << 3) | 2) for pid in pids)


def peak_rss_kib(pid: int) -> int:
    """Return a live process's peak memory. Uses VmHWM, because `getrusage` includes the peak before `exec`."""
    for line in Path(f"/proc/{pid}/status").read_text().splitlines():
        if line.startswith("VmHWM:"):
            return int(line.split()[1])
    raise RuntimeError(f"process {pid} shows no VmHWM")


def _environment() -> dict[str, str]:
    """Return this process's environment without PALM's variables, which could point to another registry."""
    return {key: value for key, value in os.environ.items() if not key.startswith("PALM_")}


def first_line(process: subprocess.Popen[str], timeout_s: float = LINE_S) -> str:
    assert process.stdout is not None
    watchdog = Timer(timeout_s, process.kill)
    watchdog.start()
    try:
        line = process.stdout.readline()
    finally:
        watchdog.cancel()
    if not line:
        raise RuntimeError(f"{process.args!r} ended without an answer; run it by hand to see why")
    return line
