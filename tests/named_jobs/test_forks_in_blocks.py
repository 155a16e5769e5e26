"""A child that a function forks ends with its row, although its parent runs many rows in one loop."""

from __future__ import annotations

import json
import os
import sys
from collections import Counter
from dataclasses import dataclass

import pytest

import palm
from palm.direct.worker.blocks import queue
from palm.named_jobs.blocks.dispatcher import Dispatcher
from tests.support.cluster import cluster

ROWS, FORK_EVERY, EXIT_CODE = 40_000, 5000, 7


@dataclass
class Row:
    id: int


@dataclass
class Ended:
    exit_code: int | None


class Forking(palm.RegisteredServer):
    def on_start(self) -> None:
        queue.TURN_NS = queue.CONTENDED_SLICE_NS = 200_000_000  # a fork that outlasts its slice hides the fault

    def flat(self, row: Row) -> Ended:
        return Ended(self._fork(row.id))

    def untyped(self, row: dict) -> dict:
        return {"exit_code": self._fork(int(row["id"]))}

    def _fork(self, id: int) -> int | None:
        if id % FORK_EVERY:
            return None
        if (child := os.fork()) == 0:
            sys.exit(EXIT_CODE)
        return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])


@pytest.fixture(scope="module")
def serving():
    with cluster() as made:
        made.serve(script=f"{__file__}:Forking")
        yield made


@pytest.mark.parametrize(("function", "direct"), [("flat", False), ("untyped", False), ("flat", "shipped")])
def test_child_exits_with_its_own_code(serving, function, direct, tmp_path, monkeypatch):
    modes, set_mode = [], Dispatcher._set_mode
    monkeypatch.setattr(Dispatcher, "_set_mode", lambda self, mode: (modes.append(mode), set_mode(self, mode)))
    (tmp_path / "in.csv").write_text("id\n" + "".join(f"{id}\n" for id in range(ROWS)))

    with palm.Client(serving.endpoint, journal=f"{tmp_path}/journal.db") as client:
        source, into = palm.Files(tmp_path / "in.csv"), palm.Files(tmp_path / "out.jsonl")
        client.run("job", source, f"forking.{function}", into=into, direct=direct)

    assert direct or "blocks" in modes
    codes = Counter(json.loads(line)["exit_code"] for line in (tmp_path / "out.jsonl").read_text().splitlines())
    assert codes == {EXIT_CODE: ROWS // FORK_EVERY, None: ROWS - ROWS // FORK_EVERY}
