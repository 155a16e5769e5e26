"""Tests of the document service in the simulator. The last two remove a limit, and see the bug that it prevents."""

from itertools import pairwise

import pytest

import palm
from examples.tenants import upload
from examples.tenants.documents import Documents
from examples.tenants.ocr import Ocr
from palm.testing import simulate


@pytest.fixture(autouse=True)
def address(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("OCR_URL", "http://ocr.example")


def check_service(server: type[Documents]) -> None:
    """Upload all pages to three workers, of which one is replaced meanwhile, and check the calls that the API got."""
    ocr = Ocr()
    with simulate(server, name="documents", instances=3, seed=1) as sim:
        sim.http("http://ocr.example", ocr)
        sim.at(2, lambda: sim.drain("documents[0]"))
        texts = upload.main(sim.client())
    assert len(set(texts)) == sum(upload.PAGES.values())
    assert ocr.rejected == 0, "the API got more than five calls at once"
    for tenant, interval_s in ("ann", 0.5), ("bob", 2):
        shortest_s = min(later - earlier for earlier, later in pairwise(ocr.called_at[tenant]))
        assert shortest_s > interval_s - 0.01, f"{tenant} has exceeded the rate of the plan"


def test_api_gets_five_calls_at_once_and_each_tenant_keeps_to_its_rate() -> None:
    check_service(Documents)


def test_without_the_limit_the_api_is_overloaded() -> None:
    class WithoutLimit(Documents):
        read = palm.rpc(limit=None)(Documents.read)

    with pytest.raises(AssertionError, match="more than five calls at once"):
        check_service(WithoutLimit)


def test_without_the_key_rate_a_tenant_exceeds_its_plan() -> None:
    class WithoutRate(Documents):
        read = palm.rpc(key_rate=None)(Documents.read)

    with pytest.raises(AssertionError, match="ann has exceeded the rate"):
        check_service(WithoutRate)
