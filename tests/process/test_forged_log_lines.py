"""Text from a user's exception cannot start a line of a log, whatever its line separator and whoever logs it."""

from __future__ import annotations

import json
import logging
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

import palm
from palm.core.text.printable import log_text
from palm.testing import simulate
from tests.support.forking_cluster import forking_cluster

SEPARATORS = ["\n", "\r\n", "\r", "\v", "\f", "\x1c", "\x85", "\u2028", "\u2029", "\n\n"]
FORGED = "".join(f"x{separator}2030-01-01 00:00:00,000 ERROR   palm.server forged" for separator in SEPARATORS)

SERVER = f"""
import logging, palm

class Forger(palm.RegisteredServer):
    def raises(self, text: str) -> None:
        raise ValueError(text) from KeyError(text)

    @palm.function(process=True)
    def raises_in_child(self, text: str) -> None:
        raise ValueError(text)

    def logs(self, text: str) -> None:
        logging.warning("got %s", text, exc_info=ValueError(text))

    def on_stop(self) -> None:
        raise ValueError({FORGED!r})
"""


def assert_logged_but_not_forged(log: str, times: int) -> None:
    assert log.count("forged") >= times * len(SEPARATORS)
    assert not [line for line in log.splitlines() if line.startswith("2030")]


@given(st.lists(st.sampled_from([*SEPARATORS, " ", "\t", "a", "\x1b"])).map("".join))
def test_only_the_first_line_is_not_indented(text: str) -> None:
    escaped = log_text(text)
    assert all(line[:1] in ("", " ", "\t") for line in escaped.splitlines()[1:])
    assert log_text(escaped) == escaped and escaped.count("a") == text.count("a")


@pytest.mark.parametrize("is_json", [False, True])
def test_log_of_a_server(tmp_path: Path, is_json: bool) -> None:
    (tmp_path / "forger.py").write_text(SERVER)
    with forking_cluster() as cluster, palm.Client(cluster.endpoint) as client:
        server = cluster.serve(*["--json-logs"] * is_json, script=str(tmp_path / "forger.py"))
        for function in "raises", "raises_in_child", "logs":
            list(client.map([FORGED], f"forger.{function}", errors="skip"))
        server.interrupt()
        server.wait()
        assert_logged_but_not_forged(server.output, 5)
        if is_json:
            events = [event for event in map(json.loads, server.output.splitlines()) if "exception" in event]
            assert len(events) >= 3 and not any("Traceback" in event["message"] for event in events)


class Forger(palm.RegisteredServer):
    def raises(self, text: str) -> None:
        raise ValueError(text)


def test_log_with_the_programs_own_formatter(caplog: pytest.LogCaptureFixture) -> None:
    def payloads():
        yield FORGED
        raise ValueError(FORGED)

    with caplog.at_level(logging.WARNING), simulate(Forger, name="forger") as sim:
        sim.client().map(payloads(), "forger.raises")
        sim.run(5)
    assert_logged_but_not_forged(caplog.text, 2)
