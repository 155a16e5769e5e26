"""A call that the sandbox refuses affects the verdict, even if user code swallows the error."""

from __future__ import annotations

from pathlib import Path

import pytest

from palm import RegisteredServer
from palm.errors import HandlerFailed, HarnessError
from palm.scenario.checks.verdict import Verdict
from palm.scenario.run.simulation import Result, run
from palm.scenario.scenario import load
from palm.testing import simulate

SERVERS = """
import asyncio
import subprocess
import _thread
import urllib.request

from palm import RegisteredServer


class Words(RegisteredServer):
    def request(self, line):
        try:
            urllib.request.urlopen("http://prices.example/")
        except Exception:
            return b"no price"

    def thread(self, line):
        try:
            _thread.start_new_thread(print, ())
        except Exception:
            return line

    def process(self, line):
        try:
            subprocess.run(["true"])
        except Exception:
            return line

    async def connection(self, line):
        try:
            await asyncio.open_connection("prices.example", 80)
        except Exception:
            return line

    async def group(self, line):
        async with asyncio.TaskGroup() as group:
            group.create_task(self.connect())

    async def connect(self):
        await asyncio.open_connection("prices.example", 443)

    def nothing(self, line):
        return line
"""
SCENARIO = """
palm: scenario/1
name: refused
about: A short job.
clock: {limit: 30s}
world:
  hosts: {edge: , one: }
  servers:
    words: {run: "words.py:Words", hosts: [one]}
load:
  - {id: main, client: edge, route: [words.FUNCTION], messages: {count: 3, payload: words}}
"""


def result_of(function: str, folder: Path) -> Result:
    (folder / "words.py").write_text(SERVERS)
    file = folder / "refused.yaml"
    file.write_text(SCENARIO.replace("FUNCTION", function))
    return run(load(file), 7)


@pytest.mark.parametrize(
    ("function", "line", "advice"),
    [
        ("request", 'urllib.request.urlopen("http://prices.example/")', "put the outside world behind a server"),
        ("thread", "_thread.start_new_thread(print, ())", "use `threading.Thread`"),
        ("process", 'subprocess.run(["true"])', "do the work in the function"),
        ("connection", 'await asyncio.open_connection("prices.example", 80)', "behind a server of its own"),
        ("group", 'await asyncio.open_connection("prices.example", 443)', "behind a server of its own"),
    ],
)
def test_refused_call_makes_a_run_inconclusive(function: str, line: str, advice: str, tmp_path: Path) -> None:
    """The file, line, call and advice are reported, even if the error is swallowed or inside an ExceptionGroup."""
    result = result_of(function, tmp_path)
    [refused] = [check for check in result.checks if check.check == "refused"]
    number = SERVERS.splitlines().index(next(one for one in SERVERS.splitlines() if one.endswith(line))) + 1
    assert result.verdict is refused.verdict is Verdict.INCONCLUSIVE
    assert f"{tmp_path / 'words.py'}:{number}: {line}: " in refused.why and advice in refused.why


def test_run_without_refusals_reports_none(tmp_path: Path) -> None:
    """Refusals from an earlier run in the same process do not carry over."""
    result_of("request", tmp_path)
    result = result_of("nothing", tmp_path)
    assert result.verdict is Verdict.HOLDS and "refused" not in [check.check for check in result.checks]


class Prices(RegisteredServer):
    def price(self, line: bytes) -> bytes:
        import socket

        try:
            socket.create_connection(("prices.example", 80))
        except Exception:
            return b"no price"
        return b"1.00"

    def raises(self, line: bytes) -> bytes:
        import socket

        socket.create_connection(("prices.example", 80))
        return b"1.00"

    def imports(self, line: bytes) -> bytes:
        """Import a module that probes the machine, as libraries do to detect IPv6."""
        import tests.support.probing_library

        return b"%d" % tests.support.probing_library.COULD_OPEN_SOCKET


def test_swallowed_refusal_fails_the_test() -> None:
    """It is raised when the simulation ends, because the test's own assertions may still pass."""
    with pytest.raises(HarnessError, match=r"(?s)test_refused.py:\d+: socket.create_connection.*behind a server"):
        with simulate(Prices, name="prices", seed=7) as sim:
            assert sim.client().call("prices.price", b"x") == b"no price"


def test_refusal_that_reached_the_test_is_not_raised_again() -> None:
    """The message failed with it, and the test has handled that."""
    with simulate(Prices, name="prices", seed=7) as sim:
        with pytest.raises(HandlerFailed, match="socket cannot be opened"):
            sim.client().call("prices.raises", b"x")


def test_module_imported_by_a_function_may_probe_the_machine() -> None:
    """Top-level code of a module does not count as a user's call, wherever it is imported."""
    with simulate(Prices, name="prices", seed=7) as sim:
        assert sim.client().call("prices.imports", b"x") == b"1"
