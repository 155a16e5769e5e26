"""Release 0.9.0 converts nearly every row by itself, through JSON, so it defines what the faster paths must give."""

from __future__ import annotations

import json
import re
import shutil
from pathlib import Path

import pytest

from tests.released.trees import COMMITS, copy_for_release, released, releases_since
from tests.support.cluster import cluster
from tests.support.examples import seeds

__all__ = ["released"]  # a fixture

JOBS = Path(__file__).with_name("typed_jobs.py")
WAIT_S = 240


def report_of(folder: Path, monkeypatch: pytest.MonkeyPatch, released: str = "") -> dict:
    folder.mkdir()
    monkeypatch.setenv("JOB_FOLDER", str(folder))
    script = copy_for_release(str(JOBS), released, folder) if released else shutil.copy(JOBS, folder)
    with cluster() as deployment:
        worker = deployment.start("run", f"{script}:Shop", "--allow-files", str(folder), script=released)
        worker.wait_for("serves at", within_s=WAIT_S)
        client = deployment.start(script=script, fresh=True)
        assert client.wait(WAIT_S) == 0, client.output
    report = (folder / "report.json").read_text()
    return json.loads(re.sub(r"instance [\w-]+", "instance", report))


@pytest.mark.parametrize(
    "release", [COMMITS["0.9.0"], *(pytest.param(later, marks=pytest.mark.long) for later in releases_since("0.10.0"))]
)
@pytest.mark.parametrize("seed", seeds(6))
def test_generated_jobs_end_as_in_the_release(released, seed, tmp_path, monkeypatch):
    """The rows, column types, errors and ledgers are equal, and so are the calls of functions and validators."""
    monkeypatch.setenv("JOB_SEED", str(seed))

    expected = report_of(tmp_path / "old", monkeypatch, released)
    found = report_of(tmp_path / "new", monkeypatch)

    for name, parts in expected.items():
        for part, value in parts.items():
            assert found[name].get(part) == value, f"the {part} of {name}: {parts.get('job')}"
    calls = [call for call in found["all"]["calls"] if "'Row'" in call]
    assert len(calls) == len(set(calls)), "a validator has run twice"
    assert sum(bool(job.get("rows") and job["failures"]) for job in found.values()) > len(found) / 3
