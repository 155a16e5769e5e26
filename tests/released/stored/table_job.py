"""A server, and a client that runs it over the default chunks of a Parquet file. Both work with 0.12.0 and later.

While the file `slow` is in the folder `JOB_FOLDER`, the calls after the first rows are slow, and create `reached`.
"""

import os
import sys
import time
from pathlib import Path

import pyarrow

import palm

NO_LIMIT = {"max_failures": None} if hasattr(palm, "TooManyFailures") else {}
"""The options with which every release accepts failed rows."""

EARLY_ROWS, RAISING_ROW, REJECTED_ROW = 3000, 20_000, 30_000


class Tables(palm.RegisteredServer):
    def label(self, table: pyarrow.Table) -> pyarrow.Table:
        folder = Path(os.environ["JOB_FOLDER"])
        ids = table["id"].to_pylist()
        if ids[-1] >= EARLY_ROWS and (folder / "slow").exists():
            (folder / "reached").touch()
            time.sleep(1)
        if RAISING_ROW in ids:
            raise ValueError("unlucky")
        label = 0 if REJECTED_ROW in ids else self.message.id
        return table.drop_columns("text").append_column("chunk", pyarrow.repeat(label, len(table)))


if __name__ == "__main__":
    name, kind, _, etcd = sys.argv[1:]
    folder = Path(os.environ["JOB_FOLDER"])
    with palm.Client(etcd, journal=str(folder / "journal.db")) as client:
        source, sink = palm.Files(folder / "in.parquet"), palm.Files(folder / name / "{id}.parquet")
        client.run(name, source, "tables.label", into=sink, direct=kind == "direct", **NO_LIMIT)
