"""A real cluster of processes on free loopback ports: a registry, `palm run` processes, and the `palm` command.

Every process is gone at the end, however the test ended.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import cache
from pathlib import Path
from typing import IO, Literal

import psutil

from palm.net.children.fork_server import Forked, ForkServer
from palm.process.palm_command import command, environment
from tests.support.etcd import Flavour, etcd

LETTERS = str(Path(__file__).with_name("letters.py"))
START_S = 30.0
"""For a process on two cores that others use, too."""


class Running:
    """One process of the cluster; what it says on both streams is kept."""

    def __init__(self, start: Callable[[IO[bytes]], Forked | subprocess.Popen[bytes]], log: Path) -> None:
        self._log = log
        with open(log, "wb") as file:
            self.process = start(file)

    @property
    def pid(self) -> int:
        return self.process.pid

    @property
    def said(self) -> str:
        return self._log.read_text(errors="replace")

    def wait_for(self, text: str, times: int = 1, within_s: float = START_S) -> str:
        """Until it has said `text` that often; all it said."""
        wait_until(
            lambda: self.said.count(text) >= times or self.process.poll() is not None,
            within_s,
            lambda: f"{text!r} was not said: {self.said}",
        )
        assert self.said.count(text) >= times, f"it ended with {self.process.returncode}: {self.said}"
        return self.said

    def interrupt(self) -> None:
        """Ctrl-C."""
        self.process.send_signal(signal.SIGINT)

    def wait(self, within_s: float = START_S) -> int:
        """Its exit code."""
        return self.process.wait(within_s)

    def kill(self) -> None:
        """SIGKILL; harmless when it is gone."""
        self.process.kill()
        self.process.wait()


class Cluster:
    def __init__(self, folder: Path, endpoint: str) -> None:
        self.endpoint = endpoint
        self.registry: Running | None = None
        """The process of the embedded one; None for an etcd."""
        self._folder = folder
        self._started: list[Running] = []

    def start_registry(self, *options: str) -> None:
        """The embedded one; where it has run before, empty, on the same port."""
        port, self.endpoint = self.endpoint.rpartition(":")[2] or "0", ""
        self.registry = self.start("registry", "--port", port, *options)
        ready = self.registry.wait_for("is ready on")
        self.endpoint = ready.partition("is ready on ")[2].split()[0]

    def start(self, *arguments: str, script: str = "") -> Running:
        """`palm ARGUMENTS`, or `python SCRIPT ARGUMENTS`, against this cluster's registry."""
        words = [*arguments, *(["--etcd", self.endpoint] if self.endpoint else [])]

        def start(log: IO[bytes]) -> Forked | subprocess.Popen[bytes]:
            if not script:
                return start_palm(words, None, log, log)
            program = [sys.executable, script, *words]
            return subprocess.Popen(
                program, env=environment(), stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True
            )

        self._started.append(Running(start, self._folder / f"{len(self._started)}.log"))
        return self._started[-1]

    def serve(self, *options: str, script: str = LETTERS) -> Running:
        """`palm run SCRIPT OPTIONS`, once it serves."""
        running = self.start("run", script, *options)
        running.wait_for("serves at")
        return running

    def palm(self, *arguments: str, stdin: bytes = b"", within_s: float = 60.0) -> subprocess.CompletedProcess[bytes]:
        """`palm ARGUMENTS` to its end."""
        return palm(*arguments, "--etcd", self.endpoint, stdin=stdin, within_s=within_s)

    def end(self) -> None:
        for running in reversed(self._started):
            workers: list[psutil.Process] = []
            if running.process.poll() is None:
                with suppress(psutil.NoSuchProcess):  # it ends just now
                    workers = psutil.Process(running.pid).children(recursive=True)
            running.kill()
            for worker in workers:
                if worker.is_running():
                    worker.kill()
            wait_gone(workers)


Place = tuple[str, str]
"""A network namespace and the name of the host that it stands for."""


def palm(
    *arguments: str, stdin: bytes = b"", within_s: float = 60.0, host: Place | None = None
) -> subprocess.CompletedProcess[bytes]:
    """The `palm` command to its end."""
    with tempfile.TemporaryFile() as given, tempfile.TemporaryFile() as out, tempfile.TemporaryFile() as errors:
        given.write(stdin)
        given.seek(0)
        process = start_palm(arguments, given, out, errors, host)
        try:
            code = process.wait(within_s)
        finally:
            process.kill()
        for file in (out, errors):
            file.seek(0)
        return subprocess.CompletedProcess(command(*arguments), code, out.read(), errors.read())


@cache
def fork_server() -> ForkServer:
    return ForkServer([sys.executable, "-P", "-m", "tests.support.palm_process"])


def start_palm(
    arguments: Sequence[str], stdin: IO[bytes] | None, out: IO[bytes], errors: IO[bytes], host: Place | None = None
) -> Forked:
    """`palm ARGUMENTS` in the folder and environment that are ours now."""
    with tempfile.TemporaryFile("w+") as asked, open(os.devnull) as nothing:
        json.dump([arguments, os.getcwd(), environment(), host], asked)
        asked.seek(0)
        given = nothing if stdin is None else stdin
        return fork_server().start([one.fileno() for one in (asked, given, out, errors)])


@contextmanager
def cluster(registry: Literal["embedded"] | Flavour = "embedded") -> Iterator[Cluster]:
    """A registry (`palm registry`, or a real etcd) and nothing else yet."""
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="palm-cluster-")))
        if registry != "embedded":
            made = Cluster(folder, stack.enter_context(etcd(registry)).endpoints[0])
            stack.callback(made.end)
        else:
            made = Cluster(folder, "")
            stack.callback(made.end)
            made.start_registry()
        yield made


def wait_until(condition: Callable[[], bool], within_s: float, otherwise: Callable[[], str]) -> None:
    """Look again and again until it holds; fails with `otherwise()` after `within_s`."""
    end = time.monotonic() + within_s
    while not condition():
        assert time.monotonic() < end, otherwise()
        time.sleep(0.02)


def is_alive(pid: int) -> bool:
    """A zombie is not, though whoever has inherited it may take seconds to collect it, or never do so."""
    try:
        return psutil.Process(pid).status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False


def wait_gone(processes: Iterable[psutil.Process]) -> None:
    """Until none of them is alive; they need not be our children."""
    pids = [process.pid for process in processes]
    wait_until(lambda: not any(map(is_alive, pids)), START_S, lambda: f"of {pids} {list(filter(is_alive, pids))} live")
