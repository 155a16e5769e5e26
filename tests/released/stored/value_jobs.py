"""A server, and a client that runs jobs with values that releases store differently in Parquet.

The client's argument is a JSON list with the options of each job. A job with `stop_after` stops when its sink has
written the row with that id, before the journal records the write.
"""

import json
import sys
from contextlib import suppress
from dataclasses import dataclass
from decimal import Decimal
from pathlib import Path

import palm
from palm.connectors.files.sink import file_sink
from palm.named_jobs.connector import Output

NO_LIMIT = {"max_failures": None} if hasattr(palm, "TooManyFailures") else {}
"""The options with which every release accepts failed rows."""


@dataclass
class Item:
    id: int
    day: int
    price: Decimal


class Values(palm.RegisteredServer):
    def typed(self, item: Item) -> Item:
        return item

    def untyped(self, row: dict) -> dict:
        return row


class Wrapper(palm.Files):
    def write(self, output: Output) -> None:
        super().write(Output(output.id, output.ids, output.payloads, output.form, output.types))


class Stopped(Exception):
    """Ends a run as a crash would."""


def run_job(client: palm.Client, job: dict, write=file_sink.FileSink.write) -> None:
    def write_and_stop(sink: file_sink.FileSink, output: Output) -> None:
        write(sink, output)
        if any(json.loads(payload)["id"] == job.get("stop_after") for payload in output.payloads):
            raise Stopped

    file_sink.FileSink.write = write_and_stop
    folder = Path(job["folder"])
    source = palm.Files(folder / "in/*", incremental="{id}" in job["path"])
    sink_class = Wrapper if job.get("is_wrapped") else palm.Files
    sink = sink_class(folder / "out" / job["path"], **job.get("sink", {}))
    with suppress(Stopped):
        client.run(folder.name, source, f"values.{job['function']}", into=sink, **NO_LIMIT)
        assert "stop_after" not in job, job


if __name__ == "__main__":
    file_sink.LINGER_S = 3600  # each run has one output
    jobs, etcd = json.loads(sys.argv[1]), sys.argv[-1]
    with palm.Client(etcd, journal=str(Path(jobs[0]["folder"]).with_name("journal.db"))) as client:
        for job in jobs:
            run_job(client, job)
