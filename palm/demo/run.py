"""Runs the demo: a registry, a pipeline of two servers, and a client that streams the standard library through it."""

from __future__ import annotations

import subprocess
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryFile
from typing import IO

from palm.client.client import Client
from palm.core.ledger import Ledger
from palm.demo.work import Totals, in_one_process, standard_library
from palm.errors import HandlerFailed, NoSuchServer, PalmError, WaitTimeout
from palm.process import palm_command

ROUTE = ["parse.outline", "score.score"]
SERVERS = ("parse", "score")
READY_TIMEOUT_S = 30.0
"""Timeout for the servers to start and for each result. It is generous because the machine may be busy."""

POLL_INTERVAL_S = 2.0
"""How long to wait for a result before checking that all child processes are still alive."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Report:
    """The outcome of the demo. `totals_match` is true if the cluster and a single process agree on every file."""

    seconds: float
    ledger: Ledger
    totals: Totals
    totals_match: bool

    @property
    def messages_per_s(self) -> float:
        return self.ledger.sent / self.seconds

    @property
    def is_correct(self) -> bool:
        """Whether the results are correct and every message is accounted for."""
        return self.totals_match and self.ledger.adds_up and self.ledger.in_flight == 0


def run_demo(*, progress: bool) -> Report:
    """Run the analysis on a new cluster and again in this process, compare the results, and stop the cluster.

    Raises PalmError, with the last line of output, if a child process exits early.
    """
    files = {path: Path(path).read_bytes() for path in standard_library()}
    with cluster() as processes, Client(processes.endpoint) as client:
        _wait_ready(client, processes)  # exclude startup from the measured time
        totals, ledger, seconds = _stream(client, processes, files, progress)
    return Report(seconds=seconds, ledger=ledger, totals=totals, totals_match=totals == in_one_process(files))


def _wait_ready(client: Client, processes: Processes) -> None:
    """Wait until a call passes through both servers."""
    until = time.monotonic() + READY_TIMEOUT_S
    while True:
        try:
            client.call(ROUTE, b"", timeout=POLL_INTERVAL_S)
            return
        except (NoSuchServer, WaitTimeout):
            processes.check()
            if time.monotonic() > until:
                raise


def _stream(
    client: Client, processes: Processes, files: dict[str, bytes], progress: bool
) -> tuple[Totals, Ledger, float]:
    totals = Totals()
    started_at = time.monotonic()
    job = client.job(list(files.values()), ROUTE, ordered=True, errors="yield")
    results = _while_alive(client.submit(job, timeout=POLL_INTERVAL_S, progress=progress), processes)
    # Results do not include the file name, but they arrive in input order.
    for path, result in zip(files, results, strict=True):
        if isinstance(result, HandlerFailed):
            totals.unparsed[path] = result.kind
        elif isinstance(result, PalmError):
            raise result
        else:
            totals.add(path, result)
    return totals, job.ledger, time.monotonic() - started_at


def _while_alive(results: Iterator[bytes | PalmError], processes: Processes) -> Iterator[bytes | PalmError]:
    """Yield the results, checking that the child processes are alive whenever a wait times out."""
    waits = 0
    while True:
        try:
            result = next(results)
        except StopIteration:
            return
        except WaitTimeout:
            processes.check()
            waits += 1
            if waits > READY_TIMEOUT_S / POLL_INTERVAL_S:
                raise
        else:
            waits = 0
            yield result


class Processes:
    """The registry and server processes, and their captured output. The caller must always call `close`."""

    def __init__(self, output: IO[bytes]) -> None:
        self.endpoint = ""
        self._output = output
        self._started: dict[str, palm_command.Child] = {}

    def start(self) -> None:
        registry = palm_command.start("registry", "--port", "0", stdout=subprocess.PIPE, stderr=self._output)
        self._started["registry"] = registry
        assert registry.stdout is not None, "it was started with a pipe"
        with registry.stdout as lines:
            words = lines.readline().decode().split()
        self.endpoint = next((word for word in words if word.startswith("127.0.0.1:")), "")
        if not self.endpoint:
            registry.wait(palm_command.STOP_TIMEOUT_S)
            self.check()
        for name in SERVERS:
            script = str(Path(__file__).with_name(f"{name}.py"))
            arguments = ("run", script, "--etcd", self.endpoint)
            self._started[name] = palm_command.start(*arguments, stdout=self._output, stderr=self._output)

    def check(self) -> None:
        """Raise PalmError, with the last line of output, if a process has exited."""
        for name, child in self._started.items():
            code = child.poll()
            if code is not None:
                raise PalmError(
                    f"the demo's process {name!r} exited with code {code}; last output: {self._last_output()}"
                )

    def close(self) -> None:
        # Stop the servers first, so that they can deregister.
        palm_command.stop([child for name, child in self._started.items() if name != "registry"])
        palm_command.stop(list(self._started.values()))

    def _last_output(self) -> str:
        self._output.seek(0)
        lines = self._output.read().decode(errors="replace").split("\n")
        return next((line for line in reversed(lines) if line.strip()), "none")


@contextmanager
def cluster() -> Iterator[Processes]:
    """Start a registry and the two servers as child processes, and stop them when the block ends."""
    with TemporaryFile() as output, closing(Processes(output)) as processes:
        processes.start()
        yield processes
