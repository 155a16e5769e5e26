"""The jobs of `table_jobs` on other systems. The functions `*_seconds` yield the time of one job after another."""

from __future__ import annotations

import multiprocessing
import os
import sys
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from pathlib import Path
from time import perf_counter
from typing import Any

import pyarrow
import pyarrow.parquet

from bench.files.file_spark import SETTINGS
from bench.tables.table_functions import CHUNK_ROWS, DIMENSIONS, FUNCTIONS, totals_of, vectors_of


def daft_seconds(workload: str, source: str, out: str) -> Iterator[float]:
    """Daft reads and writes by itself, and gives Python only the columns that the function needs."""
    daft = import_daft()

    def total(quantities: Any, cents: Any) -> Any:
        return totals_of(quantities.to_arrow(), cents.to_arrow())

    def vector(texts: Any) -> Any:
        return vectors_of(texts.to_arrow())

    vector_type = daft.DataType.fixed_size_list(daft.DataType.float32(), DIMENSIONS)
    total_column = daft.func.batch(return_dtype=daft.DataType.int64())(total)
    vector_column = daft.func.batch(return_dtype=vector_type, batch_size=CHUNK_ROWS["vectors"])(vector)

    def run() -> None:
        frame = daft.read_parquet(f"{source}/*.parquet")
        if workload == "wide":
            frame = frame.with_column("total", total_column(frame["quantity"], frame["cents"]))
        else:
            frame = frame.select("id", vector_column(frame["text"]).alias("vector"))
        frame.write_parquet(out)

    yield from _times_of(run)


def spark_seconds(workload: str, source: str, out: str) -> Iterator[float]:
    """Spark reads and writes by itself, and calls the function in `mapInArrow`."""
    os.environ.update(PYSPARK_PYTHON=sys.executable, SPARK_LOCAL_IP="127.0.0.1")
    from pyspark.sql import SparkSession

    settings = SETTINGS | {
        "spark.driver.memory": "4g",
        "spark.sql.execution.arrow.maxRecordsPerBatch": str(CHUNK_ROWS[workload]),
    }
    with SparkSession.builder.master("local[2]").config(map=settings).getOrCreate() as spark:

        def run() -> None:
            frame = spark.read.parquet(source)
            if workload == "wide":
                schema = frame.withColumn("total", frame["cents"]).schema
            else:
                schema = "id long, vector array<float>"
            frame.mapInArrow(partial(_spark_batches, workload), schema).write.parquet(out, mode="overwrite")

        yield from _times_of(run)


def pool_seconds(workload: str, source: str, out: str) -> Iterator[float]:
    """Two processes convert one file at a time with pyarrow. They survive no crash and no bad row."""
    files = sorted(Path(source).iterdir())
    with multiprocessing.get_context("spawn").Pool(2) as pool:
        yield from _times_of(lambda: pool.map(partial(_convert_file, workload, Path(out)), files, chunksize=1))


def import_daft() -> Any:
    """Import Daft with its telemetry turned off."""
    os.environ.update(DO_NOT_TRACK="1", DAFT_ANALYTICS_ENABLED="0", SCARF_NO_ANALYTICS="true", DAFT_PROGRESS_BAR="0")
    import daft

    return daft


def _times_of(run: Callable[[], object]) -> Iterator[float]:
    while True:
        begin = perf_counter()
        run()
        yield perf_counter() - begin


def _spark_batches(workload: str, batches: Iterable[Any]) -> Iterator[Any]:
    for batch in map(FUNCTIONS[workload], batches):
        if workload == "vectors":  # Spark has no lists of a fixed size
            batch = batch.set_column(1, "vector", batch["vector"].cast(pyarrow.list_(pyarrow.float32())))
        yield batch


def _convert_file(workload: str, out: Path, file: Path) -> None:
    batches = pyarrow.parquet.ParquetFile(file).iter_batches(CHUNK_ROWS[workload], use_threads=False)
    results = map(FUNCTIONS[workload], batches)
    first = next(results)
    # Trying a dictionary for floats and lists would take much of the time.
    with_dictionary = [field.name for field in first.schema if _repeats_values(field.type)]
    with pyarrow.parquet.ParquetWriter(out / file.name, first.schema, use_dictionary=with_dictionary) as writer:
        writer.write_batch(first)
        for result in results:
            writer.write_batch(result)


def _repeats_values(kind: pyarrow.DataType) -> bool:
    return not (pyarrow.types.is_floating(kind) or pyarrow.types.is_nested(kind))
