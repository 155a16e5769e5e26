"""A server, and a client that runs it from Parquet to Parquet. They work with release 0.8.0 and later.

The client's argument is a JSON object with the job's options. While the file `slow` is in the folder `JOB_FOLDER`, the
rows from `SLOW_FROM` on are slow, and create the file `reached`.
"""

import json
import os
import sys
import time
from pathlib import Path

import pyarrow

import palm

SLOW_FROM = 2500


def pause_if_slow(id: int, seconds: float) -> None:
    folder = Path(os.environ["JOB_FOLDER"])
    if id >= SLOW_FROM and (folder / "slow").exists():
        (folder / "reached").touch()
        time.sleep(seconds)


class Lake(palm.RegisteredServer):
    def row(self, row: dict) -> dict:
        pause_if_slow(row["id"], 0.02)
        return {"id": row["id"], "day": row["id"] % 3, "chunk": row["id"], "pid": os.getpid()}

    def table(self, table: pyarrow.Table) -> pyarrow.Table:
        ids = table["id"].to_pylist()
        pause_if_slow(ids[-1], 2)
        return pyarrow.Table.from_pylist([{"id": id, "day": id % 3, "chunk": ids[0], "pid": os.getpid()} for id in ids])


if __name__ == "__main__":
    options, etcd = json.loads(sys.argv[1]), sys.argv[-1]
    folder = Path(os.environ["JOB_FOLDER"])
    with palm.Client(etcd, journal=str(folder / "journal.db")) as client:
        source = palm.Files(folder / "in/*.parquet", **options["source"])
        sink = palm.Files(folder / options["out"] / "{id}.parquet", **options["sink"])
        client.run(options["name"], source, f"lake.{options['function']}", into=sink, direct=options["direct"])
