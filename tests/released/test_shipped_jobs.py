"""A shipped job that an earlier release began continues, and the releases' clients and workers run one together.

These are the tests of direct jobs. With small files, only two processes of the working tree use groups of operations.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from palm import Client
from tests.released.test_direct_jobs import (
    ROWS_PER_FILE,
    Job,
    test_client_runs_a_job_on_workers_of_both_releases,
    test_job_that_the_release_began_continues_and_retries_its_failed_rows,
    test_map_reduce_that_the_release_began_keeps_its_tables,
    test_map_reduce_that_the_release_began_to_merge_writes_each_key_once,
)
from tests.released.test_together import RELEASES, released
from tests.support.cluster import cluster

__all__ = [  # a fixture, and the tests
    "released",
    "test_client_runs_a_job_on_workers_of_both_releases",
    "test_job_that_the_release_began_continues_and_retries_its_failed_rows",
    "test_map_reduce_that_the_release_began_keeps_its_tables",
    "test_map_reduce_that_the_release_began_to_merge_writes_each_key_once",
]

pytestmark = pytest.mark.parametrize("release", RELEASES[RELEASES.index("7a91420c") :])


@pytest.fixture(params=[pytest.param(ROWS_PER_FILE, marks=pytest.mark.long), 30])
def job(
    request: pytest.FixtureRequest, released: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Job]:
    monkeypatch.setenv("JOB_FOLDER", str(tmp_path))
    (tmp_path / "shipped").touch()
    with cluster() as deployment, Client(deployment.endpoint, journal=str(tmp_path / "journal.db")) as client:
        yield Job(deployment, client, tmp_path, released, rows_per_file=request.param)
