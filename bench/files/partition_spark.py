"""The job of `partition_jobs` on Spark. With a file open for each partition, it need not sort the rows."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from time import perf_counter

from bench.files.file_spark import INVOICE, ORDER, SETTINGS, _invoices


def seconds(source: str, out: str, partitions: int) -> Iterator[float]:
    """Yield the time of one job after another."""
    os.environ.update(PYSPARK_PYTHON=sys.executable, SPARK_LOCAL_IP="127.0.0.1")
    from pyspark.sql import SparkSession

    settings = SETTINGS | {"spark.driver.memory": "4g", "spark.sql.maxConcurrentOutputFileWriters": str(partitions + 1)}
    with SparkSession.builder.master("local[2]").config(map=settings).getOrCreate() as spark:
        while True:
            begin = perf_counter()
            invoices = spark.read.csv(source, schema=ORDER, header=True).mapInArrow(_invoices, INVOICE)
            invoices.write.partitionBy("customer").parquet(out, mode="overwrite")
            yield perf_counter() - begin
