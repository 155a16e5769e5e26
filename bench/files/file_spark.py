"""The jobs of `file_jobs` on Spark, with its own readers and writers, and the Python functions in `mapInArrow`.

It gets the schema instead of inferring it, and shuffles into as many partitions as it has cores.
"""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path
from time import perf_counter
from typing import Any

import pyarrow

from bench.files.orders import Order, add, amounts_of, invoice_for

SETTINGS = {
    "spark.ui.enabled": "false",
    "spark.ui.showConsoleProgress": "false",
    "spark.log.level": "ERROR",
    "spark.driver.host": "127.0.0.1",
    "spark.driver.bindAddress": "127.0.0.1",
    "spark.driver.memory": "2g",
    "spark.sql.shuffle.partitions": "2",
}
ORDER = "id long, customer string, quantity long, cents long, note string"
INVOICE = "id long, customer string, total long, note string"


def seconds(workload: str, source: str, out: str) -> Iterator[float]:
    """Yield the time of one job after another."""
    os.environ.update(PYSPARK_PYTHON=sys.executable, SPARK_LOCAL_IP="127.0.0.1")
    from pyspark.sql import SparkSession

    with SparkSession.builder.master("local[2]").config(map=SETTINGS).getOrCreate() as spark:
        while True:
            begin = perf_counter()
            orders = spark.read.csv(source, schema=ORDER, header=True)
            if workload == "convert":
                orders.mapInArrow(_invoices, INVOICE).write.parquet(out, mode="overwrite")
                yield perf_counter() - begin
            else:
                totals = orders.mapInArrow(_totals, "customer string, total long").groupBy("customer").sum().collect()
                took_s = perf_counter() - begin  # collecting so few rows is Spark's quickest way to deliver them
                Path(out, "totals.jsonl").write_text("".join(f"{json.dumps(total)}\n" for total in totals))
                yield took_s


def _invoices(batches: Iterable[Any]) -> Iterator[Any]:
    for batch in batches:
        invoices = list(map(invoice_for, _orders_in(batch)))
        yield pyarrow.record_batch(
            {
                "id": [invoice.id for invoice in invoices],
                "customer": [invoice.customer for invoice in invoices],
                "total": [invoice.total for invoice in invoices],
                "note": [invoice.note for invoice in invoices],
            }
        )


def _totals(batches: Iterable[Any]) -> Iterator[Any]:
    totals: dict[str, int] = {}
    for batch in batches:
        for order in _orders_in(batch):
            for customer, amount in amounts_of(order):
                totals[customer] = add(totals[customer], amount) if customer in totals else amount
    if totals:
        yield pyarrow.record_batch([list(totals), list(totals.values())], names=["customer", "total"])


def _orders_in(batch: Any) -> Iterator[Order]:
    # Going through numpy is several times as fast as `to_pylist`.
    columns = [column.to_numpy(zero_copy_only=False).tolist() for column in batch.columns]
    return map(Order, *columns)
