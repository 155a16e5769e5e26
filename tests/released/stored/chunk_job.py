"""A server, and a client that runs it over the chunks of a Parquet file. They work with release 0.7.0 and later.

While the file `slow` is in the folder `JOB_FOLDER`, each call is slow, and a worker's second call creates a file.
"""

import io
import os
import sys
import time
from collections.abc import Iterator
from itertools import count
from pathlib import Path

import pyarrow.parquet

import palm

calls = count(1)


class Chunks(palm.RegisteredServer):
    def ids(self, chunk: bytes) -> Iterator[dict[str, int]]:
        folder = Path(os.environ["JOB_FOLDER"])
        if next(calls) >= 2:
            (folder / f"reached-{os.getpid()}").touch()
        if (folder / "slow").exists():
            time.sleep(1)
        for id in pyarrow.parquet.ParquetFile(io.BytesIO(chunk)).read(["id"])["id"].to_pylist():
            yield {"id": id}


if __name__ == "__main__":
    kind, _, etcd = sys.argv[1:]
    folder = Path(os.environ["JOB_FOLDER"])
    with palm.Client(etcd, journal=str(folder / "journal.db")) as client:
        source, sink = palm.Files(folder / "in.parquet", chunk=1000), palm.Files(folder / "out/{id}.jsonl")
        client.run("job", source, "chunks.ids", into=sink, direct=kind == "direct")
