"""A map-reduce warns of each total that a sink rejects, whether or not it is direct."""

from dataclasses import dataclass
from decimal import Decimal

import pyarrow.parquet as pq
import pytest

import palm
from palm import Files
from palm.named_jobs.job_threads import JobThreads


@dataclass
class Price:
    shop: str
    euros: Decimal


def to_price(shop: str, euros: str) -> Price:
    return Price(shop, Decimal(euros))


class Shops(palm.MapReduceServer):
    def map(self, row: dict) -> list[tuple[str, str]]:
        return [(row["shop"], row["euros"])]

    @palm.function(finish=to_price)
    def first(self, left: str, right: str) -> str:
        return left


@pytest.mark.parametrize("into", ["out.parquet", "out/{id}.parquet"])
@pytest.mark.parametrize("direct", [False, True])
def test_each_rejected_total_gets_a_warning_with_its_id(sim, tmp_path, monkeypatch, direct, into):
    warnings = []
    monkeypatch.setattr(JobThreads, "warn", lambda _, text: warnings.append(text))  # a simulated client shows none
    (tmp_path / "in.csv").write_text("shop,euros\na,1.50\nb,NaN\nc,4\nd,NaN\n")
    sim.serve(Shops, instances=2, allow_files=[tmp_path])
    client = sim.client()
    sinks = [Files(tmp_path / "out.csv"), Files(tmp_path / into)]

    run = client.run("job", Files(tmp_path / "in.csv"), "shops.first", into=sinks, direct=direct, max_failures=None)

    assert sorted(pq.read_table(tmp_path / into.partition("/")[0])["shop"].to_pylist()) == ["a", "c"]
    expected = [f"{total.error}; to write {total.id} later, use `palm jobs retry`" for total in run.failures()]
    assert len(expected) == 2 and sorted(warnings) == sorted(expected)

    assert client.named_jobs.retry("job") == 2  # as the warning advises
    client.run("job", Files(tmp_path / "in.csv"), "shops.first", into=sinks, direct=direct, max_failures=None)
    assert sorted(warnings) == sorted(2 * expected)
