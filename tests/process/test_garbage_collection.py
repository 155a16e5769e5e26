"""Objects that a server creates during startup are excluded from garbage collection while it serves."""

from __future__ import annotations

from pathlib import Path

from palm import Client
from tests.support.cluster import cluster

SERVER = """
import gc
from palm import RegisteredServer

class Table(RegisteredServer):
    def __init__(self):
        self.rows = [[number] for number in range(200_000)]

    def watched(self, message):
        return b"%d" % len(gc.get_objects())
"""


def test_large_table_is_not_scanned_by_the_garbage_collector(tmp_path: Path) -> None:
    """Each full collection would visit every row, and delay heartbeats and lease renewals."""
    script = tmp_path / "table.py"
    script.write_text(SERVER)
    with cluster() as made, Client(made.endpoint, timeout=60) as client:
        made.serve(script=str(script))
        assert int(client.call("table.watched", b"")) < 100_000
