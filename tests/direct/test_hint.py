"""An ordinary job that keeps its client busy says once that it could be direct."""

from __future__ import annotations

import time
from http import HTTPMethod
from types import SimpleNamespace

import pytest

import palm
from palm import Files
from palm.named_jobs import direct_hint


class Slow(palm.RegisteredServer):
    def copy(self, row: dict) -> dict:
        time.sleep(1)
        return row


class Audited(Files):
    def read(self, position):
        return super().read(position)


@pytest.fixture
def hints_of(sim, caplog, monkeypatch):
    """Runs a job of a row each second. `cpu` has the shares of a core that the client and its commits seem to use."""

    def run(seconds=25, cpu=(0.9, 0.2), route="slow.copy", source=Files, **options):
        if cpu:
            clocks = SimpleNamespace(
                monotonic=lambda: time.monotonic(),
                process_time=lambda: cpu[0] * time.monotonic(),
                thread_time=lambda: cpu[1] * time.monotonic(),
            )
            monkeypatch.setattr(direct_hint, "time", clocks)
        (sim.folder / "in.csv").write_text("method\n" + "GET\n" * seconds)
        sim.serve(Slow, name="slow", allow_files=[sim.folder] if options.get("direct") else [])
        sim.serve(Slow, name="other")
        options.setdefault("into", Files(sim.folder / "out/{id}.jsonl"))
        assert sim.client().run("job", source(sim.folder / "in.csv"), route, **options).ledger.delivered == seconds
        return [record.getMessage() for record in caplog.records if record.name == "palm.client.data"]

    return run


def test_busy_client_logs_one_hint(hints_of):
    [hint] = hints_of()
    assert 'direct="shipped"' in hint and "direct=True" in hint and "--allow-files" in hint


WITHOUT_HINT = {
    "short": {"seconds": 8},
    "idle client": {"cpu": (0.1, 0.02)},
    "busy with other work": {"cpu": (1, 0.005)},
    "simulated client": {"cpu": None},
    "already direct": {"direct": True},
    "two servers": {"route": ["slow.copy", "other.copy"]},
    "results in the journal": {"into": None},
    "not files": {"source": lambda path: [{}] * 25},
    "own reader": {"source": Audited},
    "own type": {"source": lambda path: Files(path, types={"method": HTTPMethod})},
}


@pytest.mark.parametrize("case", WITHOUT_HINT)
def test_other_jobs_get_no_hint(hints_of, case):
    assert hints_of(**WITHOUT_HINT[case]) == []
