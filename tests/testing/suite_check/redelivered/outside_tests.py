"""Functions whose effects go to a mock or are written from C, with tests that all pass."""

import uuid
from unittest.mock import patch

import pyarrow
import pytest
from billing import claim, sql
from billing_tests import database  # noqa: F401
from pyarrow import parquet

import palm

charge = None


class Shop(palm.RegisteredServer):
    def asserted(self, _) -> None:
        if claim():
            charge()

    def not_asserted(self, _) -> None:
        self.asserted(_)

    def keyed(self, _) -> None:
        claim()
        charge(idempotency_key=self.message.id)

    def repeated(self, _) -> None:
        claim()
        charge()

    def also_loses_row(self, _) -> None:
        self.asserted(_)
        if sql("UPDATE invoice SET attempts = 1 WHERE attempts = 0 RETURNING 1"):
            sql("INSERT INTO entry (name) VALUES ('paid')")

    def export(self, _) -> None:
        if claim():
            parquet.write_table(pyarrow.table({"total": [1]}), f"{uuid.uuid4()}.parquet")

    def append(self, _) -> None:
        claim()
        parquet.write_to_dataset(pyarrow.table({"total": [1]}), "dataset")


@pytest.mark.parametrize("name", [name for name in vars(Shop) if not name.startswith("_")])
def test_call(sim, name):
    with patch("outside_tests.charge") as mock:
        sim.serve(Shop)
        sim.client().call(f"shop.{name}", b"")
    if name in ("asserted", "repeated"):
        mock.assert_called_once()
