"""A server, and a client that runs it over some columns of Parquet files, or over all if its release cannot select."""

import inspect
import os
import sys
import time
from pathlib import Path

import palm


class Rows(palm.RegisteredServer):
    def stamp(self, row: dict) -> dict:
        folder = Path(os.environ["JOB_FOLDER"])
        if (folder / "slow").exists():
            (folder / "reached").touch()
            time.sleep(0.05)
        return row | {"pid": os.getpid()}


if __name__ == "__main__":
    kind, _, etcd = sys.argv[1:]
    folder = Path(os.environ["JOB_FOLDER"])
    options = {"select": ["id"]} if "select" in inspect.signature(palm.Files).parameters else {}
    with palm.Client(etcd, journal=str(folder / "journal.db")) as client:
        source, sink = palm.Files(folder / "in.parquet", **options), palm.Files(folder / "out/{id}.jsonl")
        client.run("job", source, "rows.stamp", into=sink, direct=kind == "direct")
