"""Reads and writes files through the public API of whichever release is imported.

As a program, it answers pickled calls of its functions on its standard input and output.
"""

from __future__ import annotations

import json
import pickle
import sys
from pathlib import Path

import palm
from palm.testing import simulate


def read(path: Path, **options) -> list[dict | str] | str:
    """Return the rows of a file. An error's text takes the place of a row that fails, or of a file that is refused."""
    source, position, rows = palm.Files(path, **options), None, []
    try:
        while batch := source.read(position):
            rows += [json.loads(one) if isinstance(one, bytes) else one.reason for one in batch.payloads]
            position = batch.position
    except palm.ConnectorError as error:
        return str(error)
    finally:
        source.close()
    return rows


class Rows(palm.RegisteredServer):
    def same(self, row: dict) -> dict:
        return row


def write(rows: list[dict], paths: list[Path]) -> None:
    with simulate(Rows, name="rows") as sim:
        run = sim.client().run("job", rows, "rows.same", into=list(map(palm.Files, paths)))
        assert run.ledger.delivered == len(rows), list(run.failures())


if __name__ == "__main__":
    answer = palm.__file__
    while True:
        pickle.dump(answer, sys.stdout.buffer)
        sys.stdout.buffer.flush()
        if not sys.stdin.buffer.peek():
            break
        name, arguments, options = pickle.load(sys.stdin.buffer)
        answer = globals()[name](*arguments, **options)
