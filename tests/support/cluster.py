"""A real cluster of processes on free loopback ports: a registry, `palm run` processes, and the `palm` command.

All processes are stopped at the end, however the test ends.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import IO, Literal

import psutil

from palm.net.children.fork_server import ForkedProcess
from palm.process.palm_command import command, environment
from tests.support import forked
from tests.support.etcd import Flavour, etcd
from tests.support.forked import HostNamespace

LETTERS = str(Path(__file__).with_name("letters.py"))
START_S = 30.0
"""The startup timeout, which allows for a busy two-core machine."""


class Running:
    """One process of the cluster, whose stdout and stderr are captured."""

    def __init__(self, start: Callable[[IO[bytes]], ForkedProcess | subprocess.Popen[bytes]], log: Path) -> None:
        self._log = log
        with open(log, "wb") as file:
            self.process = start(file)

    @property
    def pid(self) -> int:
        return self.process.pid

    @property
    def output(self) -> str:
        return self._log.read_text(errors="replace")

    def wait_for(self, text: str, times: int = 1, within_s: float = START_S) -> str:
        """Wait until the output contains `text` at least `times` times, and return the output."""
        wait_until(
            lambda: self.output.count(text) >= times or self.process.poll() is not None,
            within_s,
            lambda: f"{text!r} is not in the output: {self.output}",
        )
        assert self.output.count(text) >= times, f"the process exited with {self.process.returncode}: {self.output}"
        return self.output

    def interrupt(self) -> None:
        """Send SIGINT, as Ctrl-C does."""
        self.process.send_signal(signal.SIGINT)

    def wait(self, within_s: float = START_S) -> int:
        """Wait for the process to exit, and return its exit code."""
        return self.process.wait(within_s)

    def kill(self) -> None:
        """Send SIGKILL, which is harmless if the process has already exited."""
        self.process.kill()
        self.process.wait()


class Cluster:
    def __init__(self, folder: Path, endpoint: str) -> None:
        self.endpoint = endpoint
        self.registry: Running | None = None
        """The embedded registry's process, or None for a real etcd."""
        self._folder = folder
        self._started: list[Running] = []

    def start_registry(self, *options: str) -> None:
        """Start the embedded registry. After a restart, it is empty and uses the same port."""
        port, self.endpoint = self.endpoint.rpartition(":")[2] or "0", ""
        self.registry = self.start("registry", "--port", port, *options)
        ready = self.registry.wait_for("is ready on")
        self.endpoint = ready.partition("is ready on ")[2].split()[0]

    def start(self, *arguments: str, script: str = "", fresh: bool = False) -> Running:
        """Start `palm ARGUMENTS`, or `python SCRIPT ARGUMENTS`, against this cluster's registry.

        A script gets a new interpreter if `fresh` is true, or if it is beside the `palm` package of an older release.
        """
        argv = [*arguments, *(["--etcd", self.endpoint] if self.endpoint else [])]

        def start(log: IO[bytes]) -> ForkedProcess | subprocess.Popen[bytes]:
            if not script:
                return start_palm(argv, None, log, log)
            program = [sys.executable, script, *argv]
            module = subprocess if fresh or Path(script).with_name("palm").exists() else forked
            return module.Popen(
                program, env=environment(), stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True
            )

        self._started.append(Running(start, self._folder / f"{len(self._started)}.log"))
        return self._started[-1]

    def serve(self, *options: str, script: str = LETTERS) -> Running:
        """Start `palm run SCRIPT OPTIONS`, and wait until it serves."""
        running = self.start("run", script, *options)
        running.wait_for("serves at")
        return running

    def serve_classes(self, script: object, instances: Mapping[str, int]) -> None:
        """Serve this many instances of each class in a script, under the class's name in lower case."""
        for name, count in instances.items():
            for _ in range(count):
                self.serve("--name", name.lower(), script=f"{script}:{name}")

    def palm(self, *arguments: str, stdin: bytes = b"", within_s: float = 60.0) -> subprocess.CompletedProcess[bytes]:
        """Run `palm ARGUMENTS` to completion."""
        return palm(*arguments, "--etcd", self.endpoint, stdin=stdin, within_s=within_s)

    def end(self) -> None:
        for running in reversed(self._started):
            workers: list[psutil.Process] = []
            if running.process.poll() is None:
                with suppress(psutil.NoSuchProcess):  # it may have just exited
                    workers = psutil.Process(running.pid).children(recursive=True)
            running.kill()
            for worker in workers:
                if worker.is_running():
                    worker.kill()
            wait_gone(workers)


def palm(
    *arguments: str, stdin: bytes = b"", within_s: float = 60.0, host: HostNamespace | None = None
) -> subprocess.CompletedProcess[bytes]:
    """Run the `palm` command to completion."""
    with tempfile.TemporaryFile() as input_file, tempfile.TemporaryFile() as out, tempfile.TemporaryFile() as errors:
        input_file.write(stdin)
        input_file.seek(0)
        process = start_palm(arguments, input_file, out, errors, host)
        try:
            code = process.wait(within_s)
        finally:
            process.kill()
        for file in (out, errors):
            file.seek(0)
        return subprocess.CompletedProcess(command(*arguments), code, out.read(), errors.read())


def start_palm(
    arguments: Sequence[str],
    stdin: IO[bytes] | None,
    out: IO[bytes],
    errors: IO[bytes],
    host: HostNamespace | None = None,
) -> ForkedProcess:
    """Start `palm ARGUMENTS` in the current directory and environment."""
    with open(os.devnull) as nothing:
        files = (nothing if stdin is None else stdin, out, errors)
        fds = {number: file.fileno() for number, file in enumerate(files)}
        return forked.fork(command(*arguments), fds, env=environment(), host=host)


@contextmanager
def cluster(registry: Literal["embedded"] | Flavour = "embedded") -> Iterator[Cluster]:
    """Start a cluster that has only a registry: `palm registry` or a real etcd."""
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="palm-cluster-")))
        if registry != "embedded":
            new_cluster = Cluster(folder, stack.enter_context(etcd(registry)).endpoints[0])
            stack.callback(new_cluster.end)
        else:
            new_cluster = Cluster(folder, "")
            stack.callback(new_cluster.end)
            new_cluster.start_registry()
        yield new_cluster


def wait_until(
    condition: Callable[[], bool], within_s: float, describe_failure: Callable[[], str], every_s: float = 0.02
) -> None:
    """Poll until `condition` holds, and fail with `describe_failure()` after `within_s`. Long waits poll less often."""
    start = time.monotonic()
    while not condition():
        waited_s = time.monotonic() - start
        assert waited_s < within_s, describe_failure()
        time.sleep(max(every_s, min(waited_s / 10, 0.1)))


def is_alive(pid: int) -> bool:
    """Return whether the process is running. Zombies count as dead, because they may be reaped late or never."""
    try:
        return psutil.Process(pid).status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False


def wait_gone(processes: Iterable[psutil.Process]) -> None:
    """Wait until all the processes are dead. They need not be our children."""
    pids = [process.pid for process in processes]
    wait_until(lambda: not any(map(is_alive, pids)), START_S, lambda: f"still running: {list(filter(is_alive, pids))}")
