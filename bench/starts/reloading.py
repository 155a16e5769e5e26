"""The time from an edit under `palm run --reload` until the new code answers, beside the previous release.

A client calls the server every 10 ms. Each edit comes after a pause, as a programmer's would.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory

import palm
from bench.harness.figures import Figure, among, by_system
from bench.harness.processes import LINE_S, REPOSITORY, Fleet
from bench.harness.release import released_tree
from bench.harness.table import RELEASE

PAUSE_S = 2.5
"""Long enough for the replaced worker to exit, and for the next spare to start."""

SERVER = """
import palm

class App(palm.RegisteredServer):
    def version(self, message):
        return {version!r}
"""


def measure(*, smoke: bool, rounds: int) -> Figure:
    with released_tree("palm") as release, TemporaryDirectory() as root, ExitStack() as stack:
        etcd = stack.enter_context(Fleet()).registry()
        with palm.Client(etcd) as client:

            def start(name: str, package: Path) -> Callable[[], float]:
                file = Path(root, name, "app.py")
                file.parent.mkdir()
                file.write_text(SERVER.format(version=b"first"))
                command = "-m", "palm", "run", "app.py:App", "--reload", "--name", name, "--etcd", etcd
                stack.enter_context(Fleet(file.parent)).start(
                    *command, PYTHONPATH=str(package), PYTHONDONTWRITEBYTECODE=""
                )
                client.call(f"{name}.version", b"")
                return lambda: _time_edit(client, name, file)

            seconds = by_system(rounds, {"PALM": start("new", REPOSITORY), RELEASE: start("old", release)})
    return among("reloading", "s", seconds, RELEASE, "at most", 1.1)


def _time_edit(client: palm.Client, name: str, file: Path) -> float:
    time.sleep(PAUSE_S)
    began = time.perf_counter()
    version = str(began).encode()
    file.write_text(SERVER.format(version=version))
    while client.call(f"{name}.version", b"") != version:
        if time.perf_counter() - began > LINE_S:
            raise RuntimeError(f"the edit of {file} was not reloaded")
        time.sleep(0.01)
    return time.perf_counter() - began
