"""On real processes, messages queued behind a slow one move to a newly started instance."""

from __future__ import annotations

from pathlib import Path

from palm import Client
from tests.support.cluster import cluster

SERVER = """
import os, time
from palm import RegisteredServer

class Uneven(RegisteredServer):
    def work(self, message):
        path = message.decode()
        until = time.monotonic() + 30
        while path and not os.path.exists(path) and time.monotonic() < until:
            time.sleep(0.01)
        return message
"""


def test_messages_behind_a_slow_one_move_to_a_new_instance(tmp_path: Path) -> None:
    """The slow message ends only after all others, so they cannot have waited for it."""
    script, over = tmp_path / "uneven.py", tmp_path / "over"
    script.write_text(SERVER)
    with cluster() as made, Client(made.endpoint, timeout=60) as client:
        made.serve(script=str(script))
        job = client.job([bytes(over), *[b""] * 20], "uneven.work")
        results = client.submit()
        made.serve(script=str(script))
        received = [next(results) for _ in range(20)]
        over.touch()
        assert received == [b""] * 20 and list(results) == [bytes(over)]
    assert job.ledger.delivered == 21
