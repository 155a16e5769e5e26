"""The server of the benchmarks of tables. It has a module of its own, so that the workers import nothing else."""

from __future__ import annotations

import pyarrow

import palm
from bench.tables import table_functions


class Tables(palm.RegisteredServer):
    def wide(self, table: pyarrow.Table) -> pyarrow.Table:
        return table_functions.wide(table)

    def vectors(self, table: pyarrow.Table) -> pyarrow.Table:
        return table_functions.vectors(table)
