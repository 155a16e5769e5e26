"""Clients and workers of the previous release and of the working tree run a direct or shipped job together."""

from __future__ import annotations

import pytest

from tests.released.stored.direct_job_driver import DELIVERED, FOLDERS, OUTPUTS, WAIT_S, Job, job
from tests.released.trees import PREVIOUS, released

__all__ = ["job", "released"]  # fixtures

pytestmark = [
    pytest.mark.parametrize("release", [PREVIOUS]),
    pytest.mark.parametrize("mode", ["direct", pytest.param("shipped", marks=pytest.mark.long), "small shipped"]),
]


@pytest.mark.parametrize("server", ["Billing", "Totals"])
@pytest.mark.parametrize(("client_age", "first", "second"), [("old", "new", "old"), ("new", "old", "new")])
def test_client_runs_a_job_on_workers_of_both_releases(
    job: Job, server: str, client_age: str, first: str, second: str
) -> None:
    """A worker of the other release drains in the middle of a split, and one of the client's own does the rest."""
    outputs = OUTPUTS if server == "Billing" else FOLDERS
    job.set_flags("slow rows")
    first_worker, client = job.serve(first, server), job.start(client_age, outputs)
    job.drain_when_slow(first_worker, client)
    job.set_flags()
    second_worker = job.serve(second, server)
    assert client.wait(WAIT_S) == 0, client.output

    job.check_ending()
    pids = job.check_invoices(DELIVERED) if server == "Billing" else job.check_totals()
    assert set(pids) == {first_worker.pid, second_worker.pid}


@pytest.mark.parametrize(("client_age", "worker_age"), [("old", "new"), ("new", "old")])
def test_worker_merges_the_tables_of_a_client_of_the_other_release(job: Job, client_age: str, worker_age: str) -> None:
    job.serve(worker_age, "Totals")
    job.finish(client_age, FOLDERS)
    job.check_ending()
    job.check_totals()
