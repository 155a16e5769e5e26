"""A worker warns if its clock differs from PostgreSQL's."""

from __future__ import annotations

import time
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import pytest

from palm.journal.urls import open_journal
from palm.tasks.dispatch import clock_check
from tests.support.forking_cluster import forking_cluster

SERVER = """
import time, palm

real_time = time.time
time.time = lambda: real_time() + 300

class Mail(palm.RegisteredServer):
    def send(self, payload): ...
"""


def test_worker_whose_clock_is_ahead_warns_when_it_connects(postgres_url: str, tmp_path: Path) -> None:
    (tmp_path / "mail.py").write_text(SERVER)
    with forking_cluster() as real:
        real.serve("--journal", postgres_url, script=str(tmp_path / "mail.py")).wait_for(" s ahead of that of the")


@pytest.mark.parametrize(
    ("offsets_s", "warning"),
    [((0, 0), ""), ((-60, 60), ""), ((-60, -60), " s behind ")],
    ids=["same", "slow", "behind"],
)
def test_only_a_real_difference_is_reported_and_only_once(
    postgres_url, monkeypatch, caplog, offsets_s, warning
) -> None:
    """`offsets_s` are those of the clock before and after the request."""
    offsets = iter(offsets_s * 2)
    monkeypatch.setattr(clock_check, "time", SimpleNamespace(time=lambda: time.time() + next(offsets)))
    check = clock_check.ClockCheck("web-1")
    with closing(open_journal(postgres_url)) as journal:
        check.run(journal)
        check.run(journal)
    assert len(caplog.records) == bool(warning) and warning in caplog.text
