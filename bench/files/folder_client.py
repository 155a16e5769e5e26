"""The client process of `folder_jobs`. It imports nothing that would add to its measured memory."""

from __future__ import annotations

import os
from collections.abc import Iterator
from time import perf_counter, process_time
from typing import Any, Literal

import palm
from bench.harness.processes import journal_folder, peak_rss_kib

Direct = bool | Literal["shipped"]


def jobs(etcd: str, function: str, source: dict[str, Any], sink: dict[str, Any], **options: Any) -> Iterator[Any]:
    """Run one job after another, each with a new journal. Yields its time, and the client's CPU time and peak."""
    while True:
        with journal_folder() as state:
            begin_s, begin_cpu_s = perf_counter(), process_time()
            with palm.Client(etcd, journal=f"{state}/journal.db") as client:
                into = palm.Files(**sink)
                client.run("job", palm.Files(**source), f"work.{function}", into=into, **options)
            measured = perf_counter() - begin_s, process_time() - begin_cpu_s, peak_rss_kib(os.getpid())
        yield measured
