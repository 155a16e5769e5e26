"""What user code is refused shows in the verdict, whatever it does with the error."""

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
        ("process", 'subprocess.run(["true"])', "call the work directly"),
        ("connection", 'await asyncio.open_connection("prices.example", 80)', "behind a server of its own"),
        ("group", 'await asyncio.open_connection("prices.example", 443)', "behind a server of its own"),
    ],
)
def test_a_refused_call_makes_a_run_inconclusive(function: str, line: str, advice: str, tmp_path: Path) -> None:
    """Swallowed, or inside an ExceptionGroup: file, line and call are named, and what to do instead."""
    result = result_of(function, tmp_path)
    [refused] = [check for check in result.checks if check.check == "refused"]
    number = SERVERS.splitlines().index(next(one for one in SERVERS.splitlines() if one.endswith(line))) + 1
    assert result.verdict is refused.verdict is Verdict.INCONCLUSIVE
    assert f"{tmp_path / 'words.py'}:{number}: {line}: " in refused.why and advice in refused.why


def test_a_run_that_is_refused_nothing_says_nothing_of_it(tmp_path: Path) -> None:
    """Also after one in the same process that was."""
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
        """As libraries do that ask whether there is IPv6."""
        import tests.support.looks_around

        return b"%d" % tests.support.looks_around.SAW


def test_a_test_whose_servers_swallow_a_refusal_fails() -> None:
    """At the end of its simulation, as its own asserts may hold all the same."""
    with pytest.raises(HarnessError, match=r"(?s)test_refused.py:\d+: socket.create_connection.*behind a server"):
        with simulate(Prices, name="prices", seed=7) as sim:
            assert sim.client().call("prices.price", b"x") == b"no price"


def test_a_test_that_was_told_of_a_refusal_is_not_told_again() -> None:
    """The message has failed of it, and the test says what it thinks of that."""
    with simulate(Prices, name="prices", seed=7) as sim:
        with pytest.raises(HandlerFailed, match="socket cannot be opened"):
            sim.client().call("prices.raises", b"x")


def test_a_module_that_a_function_imports_may_look_around() -> None:
    """As one that its file imports: what stands at the top of a module is no user's call."""
    with simulate(Prices, name="prices", seed=7) as sim:
        assert sim.client().call("prices.imports", b"x") == b"1"
