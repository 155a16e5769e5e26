"""The vectorised functions that every system runs in the benchmarks of tables.

The workers of Spark and of the pool import this module, so it does not import PALM.
"""

from __future__ import annotations

import numpy
import pyarrow
import pyarrow.compute

DIMENSIONS = 384
CHUNK_ROWS = {"wide": 50_000, "vectors": 4_000}
"""The rows that each workload's function gets at a time, in every system that lets its user choose."""


def wide(table: pyarrow.Table) -> pyarrow.Table:
    return table.append_column("total", totals_of(table["quantity"], table["cents"]))


def vectors(table: pyarrow.Table) -> pyarrow.Table:
    return table.select(["id"]).append_column("vector", vectors_of(table["text"]))


def totals_of(quantities: pyarrow.Array, cents: pyarrow.Array) -> pyarrow.Array:
    return pyarrow.compute.multiply(quantities, cents)


def vectors_of(texts: pyarrow.Array) -> pyarrow.Array:
    """Stand in for a model. A vector begins with its text's length, and the rest is noise that does not compress."""
    lengths = pyarrow.compute.utf8_length(texts).to_numpy(zero_copy_only=False)
    values = numpy.random.default_rng(int(lengths.sum())).random((len(texts), DIMENSIONS), numpy.float32)
    values[:, 0] = lengths
    return pyarrow.FixedSizeListArray.from_arrays(values.ravel(), DIMENSIONS)


FUNCTIONS = {"wide": wide, "vectors": vectors}
