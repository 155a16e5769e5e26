"""The declared types of results match the actual ones. mypy checks the `assert_type` calls, and pytest the values."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from typing import assert_type

import pytest

from palm import AsyncClient, HandlerFailed, Job, PalmError, RegisteredServer
from palm.messaging.jobs.async_results import AsyncJob, AsyncResults
from palm.messaging.jobs.results import Results
from palm.testing import simulate


class Picky(RegisteredServer):
    def take(self, message: bytes) -> bytes:
        if message == b"bad":
            raise ValueError("bad")
        return message


def test_errors_yield_adds_errors_to_the_result_type() -> None:
    """This holds for `map`, and for `job` with `submit`. Without the option, all results are bytes."""
    with simulate(Picky, name="picky") as sim:
        client = sim.client()
        both = client.map([b"good", b"bad"], "picky.take", ordered=True, errors="yield")
        assert_type(both, Results[bytes | PalmError])
        assert_type(both.job, Job[bytes | PalmError])
        assert [type(result) for result in both] == [bytes, HandlerFailed]
        job = client.job([b"bad"], "picky.take", errors="yield", window=10)
        [failed] = assert_type(client.submit(job), Results[bytes | PalmError])
        assert isinstance(failed, HandlerFailed) and failed.kind == "ValueError"
        plain: Iterator[bytes] = assert_type(client.map([b"good"], "picky.take"), Results[bytes])
        assert list(plain) == [b"good"]
        assert client.submit(client.job([b"good", b"bad"], "picky.take", errors="skip")).job.wait().failed == 1


def test_skipped_result_of_the_wrong_type_counts_as_failed() -> None:
    """With `errors="skip"`, nothing but the ledger reports it."""
    with simulate(Picky, name="picky") as sim:
        results = sim.client().map([b"1", b"one", b"bad", b"2", b"two"], "picky.take", returns=int, errors="skip")
        assert sorted(results) == [1, 2]
        assert results.job.ledger == results.job.wait() == (5, 2, 3, 0, 0, 0)


@pytest.mark.parametrize("errors", ["raise", "yield", "outcomes"])
def test_reported_result_of_the_wrong_type_counts_as_failed(errors) -> None:
    with simulate(Picky, name="picky") as sim:
        results = sim.client().map(
            [b"1", b"one", b"bad"], "picky.take", returns=int, errors="yield" if errors == "yield" else "raise"
        )
        reader = results.outcomes() if errors == "outcomes" else results
        for _ in range(4):
            with suppress(PalmError):
                next(reader, None)
        assert results.job.ledger == (3, 1, 2, 0, 0, 0)


def of_coroutines(client: AsyncClient) -> None:
    """Check the same types for `AsyncClient`. Only mypy reads this."""
    assert_type(client.map([b"x"], "picky.take", errors="yield"), AsyncResults[bytes | PalmError])
    assert_type(client.submit(client.job([b"x"], "picky.take")).job, AsyncJob[bytes])
