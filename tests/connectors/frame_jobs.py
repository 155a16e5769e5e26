"""Runs any function of data frames as a job in the simulator, and collects the job's warnings about its data."""

from __future__ import annotations

import logging.handlers
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pandas
import pyarrow as pa

import palm
from palm.testing import Simulation
from tests.connectors.table_servers import read_output

Function = Callable[[pandas.DataFrame], pandas.DataFrame]


class FrameJobs:
    """Jobs over the files of a folder. `run` and `warnings` are those of the last run."""

    def __init__(self, sim: Simulation, folder: Path, *, direct: bool) -> None:
        jobs = self

        class Frames(palm.RegisteredServer):
            def apply(self, frame: pandas.DataFrame) -> pandas.DataFrame:
                return jobs._function(frame)

            def arrow(self, table: pa.Table) -> pa.Table:
                return table

            def refuse_row(self, row: dict[str, Any]) -> None:
                raise ValueError("refused")

        sim.serve(Frames, name="frames", allow_files=[folder])
        self.client = sim.client()
        self.folder = folder
        self._direct = direct
        self._count = 0

    def start(
        self,
        source: str,
        function: Function = lambda frame: frame,
        *,
        name: str = "",
        route: str = "frames.apply",
        suffix: str = "parquet",
        **options: Any,
    ) -> list[str]:
        """Run a job, which is new unless it has a `name`, and return its warnings. `options` are for the source."""
        self._count += 1
        self._function = function
        name = name or f"job{self._count}"
        self.output = self.folder / name
        files, sink = palm.Files(self.folder / source, **options), palm.Files(self.output / f"{{id}}.{suffix}")
        log, handler = logging.getLogger("palm.client.data"), logging.handlers.BufferingHandler(1000)
        log.addHandler(handler)
        try:
            self.run = self.client.run(name, files, route, into=sink, direct=self._direct, max_failures=None)
        finally:
            log.removeHandler(handler)
        self.warnings = [record.getMessage() for record in handler.buffer]
        for warning in self.warnings:
            assert "\n" not in warning and str(self.folder) in warning
        return self.warnings

    def rows(self) -> list[dict[str, Any]]:
        return read_output(self.output).to_pylist() if any(self.output.glob("*.parquet")) else []


def pasted_options(warning: str) -> dict[str, Any]:
    """Return the arguments of `Files` that a warning suggests."""
    match = re.search(r"add (types=\{.*) to Files", warning)
    return eval(f"dict({match[1]})") if match else {}
