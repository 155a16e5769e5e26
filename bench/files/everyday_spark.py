"""The jobs of `everyday` on Spark, with its own readers and writers. It gets the schemas instead of inferring them."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterable, Iterator
from functools import partial
from time import perf_counter
from typing import Any

from bench.files.everyday_functions import price_stays
from bench.files.everyday_workloads import WORKLOADS
from bench.files.file_spark import SETTINGS

_FORMATS = {"csv": "csv", "jsonl": "json", "parquet": "parquet"}


def seconds(names: list[str], source: str, out: str) -> Iterator[float]:
    """Run a job for each of these workloads in one session, and yield its time."""
    os.environ.update(PYSPARK_PYTHON=sys.executable, SPARK_LOCAL_IP="127.0.0.1")
    from pyspark.sql import SparkSession
    from pyspark.sql.pandas.types import from_arrow_schema

    for_spark = partial(from_arrow_schema, prefer_timestamp_ntz=True)
    with SparkSession.builder.master("local[2]").config(map=SETTINGS).getOrCreate() as spark:
        for name in names:
            workload = WORKLOADS[name]
            input_schema, schema = for_spark(workload.input_table(0, 1).schema), workload.result_schema()
            begin = perf_counter()
            frame: Any = spark.read.load(source, _FORMATS[workload.source_format], input_schema, header=True)
            if workload.call is None:
                frame = frame.mapInPandas(lambda frames: map(price_stays, frames), for_spark(schema))
            else:
                frame = frame.mapInArrow(partial(_convert_batches, name, schema), for_spark(schema))
            frame.write.save(out, _FORMATS[workload.sink_format], mode="overwrite")
            yield perf_counter() - begin


def _convert_batches(name: str, schema: Any, batches: Iterable[Any]) -> Iterator[Any]:
    for batch in batches:
        yield WORKLOADS[name].convert(batch, schema)
