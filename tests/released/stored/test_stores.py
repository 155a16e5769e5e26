"""The store that a release has kept on disk is served with all its keys."""

from __future__ import annotations

from pathlib import Path

import pytest

from palm import Client
from tests.released.stored.shutdown import shut_down
from tests.released.trees import released, releases_from
from tests.support.cluster import cluster

__all__ = ["released"]  # a fixture

SERVER = """
import palm

class Notes(palm.RegisteredServer):
    def write(self, text):
        for number in range(50):
            self.store.set(text * number, f"nöte/{number}")
        self.store.append(b"!", "nöte/1")
        self.store.delete("nöte/2")
        return b"written"
"""
TEXT = "0123456789" * 100


@pytest.mark.parametrize("release", releases_from(0))
def test_store_of_a_killed_instance_has_every_write(released: str, tmp_path: Path) -> None:
    (tmp_path / "notes.py").write_text(SERVER, encoding="utf-8")
    arguments = "run", f"{tmp_path}/notes.py:Notes", "--name", "notes", "--db", str(tmp_path / "db")
    expected = {f"nöte/{number}": TEXT.encode() * number for number in range(50) if number != 2}
    expected["nöte/1"] += b"!"
    with cluster() as deployment:
        old = deployment.start(*arguments, script=released)
        old.wait_for("serves at")
        call = deployment.start("call", "notes.write", TEXT, script=released)
        assert call.wait(120) == 0, call.output
        shut_down(deployment, old)

        deployment.start(*arguments).wait_for("serves at")
        with Client(deployment.endpoint, timeout=60) as client:
            store = client.store("notes")
            assert {key: store.get(key) for key in store.list()} == expected
            assert store.increment("later") == 1
