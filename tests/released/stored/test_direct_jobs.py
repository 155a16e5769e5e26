"""A direct job that an earlier release began continues, whether or not it is shipped."""

from __future__ import annotations

import pytest

from tests.released.stored import direct_job
from tests.released.stored.direct_job import ROWS, SLOW_FROM
from tests.released.stored.direct_job_driver import (
    DELIVERED,
    FOLDERS,
    OUTPUTS,
    ROWS_PER_FILE,
    UNREADABLE,
    WAIT_S,
    Job,
    job,
)
from tests.released.stored.shutdown import shut_down
from tests.released.trees import released, releases_since
from tests.support.cluster import wait_until

__all__ = ["job", "released"]  # fixtures

pytestmark = pytest.mark.parametrize(
    ("release", "mode"),
    [
        *((release, "direct") for release in releases_since("0.7.0")),
        *(pytest.param(release, "shipped", marks=pytest.mark.long) for release in releases_since("0.15.0")),
        *((release, "small shipped") for release in releases_since("0.15.0")),
    ],
)


@pytest.mark.parametrize("files", ["unpublished", "published"])
def test_job_that_the_release_began_continues_and_retries_its_failed_rows(job: Job, files: str) -> None:
    """The release commits a part of a file, with failed rows. Its client dies before or after publishing that part."""
    job.set_flags("slow rows", *["crash"] * (files == "unpublished"))
    old_worker, old_client = job.serve("old", "Billing"), job.start("old", OUTPUTS)
    job.drain_when_slow(old_worker, old_client)
    if files == "unpublished":
        assert old_client.wait(WAIT_S) == direct_job.CRASHED, old_client.output
        assert list(job.folder.glob("parquet/*.parquet")) == []
    else:
        wait_until(lambda: any(job.folder.glob("jsonl/*.jsonl")), WAIT_S, lambda: old_client.output)
    shut_down(job.deployment, old_client)
    begun = job.named_jobs.info("job").ledger
    assert begun.failed and SLOW_FROM <= begun.delivered + begun.failed < ROWS_PER_FILE

    job.set_flags()
    new_worker = job.serve("new", "Billing")
    job.finish("new", OUTPUTS)

    job.check_ending()
    pids = job.check_invoices(DELIVERED)
    assert pids == [old_worker.pid] * begun.delivered + [new_worker.pid] * (len(DELIVERED) - begun.delivered)

    job.set_flags("repaired")
    job.named_jobs.retry("job")
    job.finish("new", OUTPUTS)
    job.check_invoices(sorted(set(range(ROWS)) - UNREADABLE))


def test_map_reduce_that_the_release_began_keeps_its_tables(job: Job) -> None:
    job.set_flags("slow rows")
    old_worker, old_client = job.serve("old", "Totals"), job.start("old", FOLDERS)
    job.drain_when_slow(old_worker, old_client)
    wait_until(lambda: job.named_jobs.info("job").ledger.failed > 0, WAIT_S, lambda: old_client.output)
    shut_down(job.deployment, old_client)
    assert 0 < job.named_jobs.info("job").share_done < 1

    job.set_flags()
    new_worker = job.serve("new", "Totals")
    job.finish("new", FOLDERS)

    job.check_ending()
    pids = job.check_totals()
    assert set(pids[: DELIVERED.index(SLOW_FROM)]) == {old_worker.pid} and pids[-1] == new_worker.pid


def test_map_reduce_that_the_release_began_to_merge_writes_each_key_once(job: Job) -> None:
    """Half of the keys have been merged, and their files are unpublished."""
    job.set_flags("large", "held keys", "crash")
    old_worker, old_client = job.serve("old", "Totals"), job.start("old", FOLDERS)
    assert old_client.wait(WAIT_S) == direct_job.CRASHED, old_client.output
    shut_down(job.deployment, old_worker)

    job.set_flags()
    job.serve("new", "Totals")
    job.finish("new", FOLDERS)

    job.check_ending()
    assert set(job.check_totals()) == {old_worker.pid}
