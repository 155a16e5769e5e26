"""Six file jobs with dates, decimals, empty cells, models, generators and pandas, on two workers, beside Spark.

Every cell of every output is checked. Spark needs the extra `bench`, and Java.
"""

from __future__ import annotations

import shutil
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

from bench.files.everyday_workloads import WORKLOADS
from bench.files.file_jobs import SMOKE_ROWS
from bench.files.folder_client import Direct
from bench.files.folder_jobs import Workers, clear
from bench.harness.figures import Figure, among, by_system, is_installed
from bench.harness.processes import Fleet, journal_folder

SHARES_OF_SPARK = {
    "generator": (1.2, 1),
    "record": (1.2, 1),
    "rpc": (0.9, 0.7),
    "model": (1.2, 1),
    "dicts": (1.2, 0.7),
    "frames": (None, 1),
}
"""The targets with default settings and with `direct=True`, in the order of the jobs. The README's job is not the
first, because the JVM takes long to warm up.
"""

SHIPPED_SHARE_OF_DIRECT = 1.25


def measure(*, smoke: bool, rounds: int) -> Iterator[Figure]:
    warm_up_jobs = 0 if smoke else 1
    with journal_folder() as folder, Fleet() as fleet:
        source, out = Path(folder, "in"), Path(folder, "out")
        workers, peers = Workers(fleet, "bench.files.everyday_palm:Hotel", folder), {}
        if is_installed("Spark", "pyspark") and shutil.which("java"):
            names = [name for name in SHARES_OF_SPARK for _ in range(warm_up_jobs + rounds)]
            peers["Spark"] = fleet.rounds(
                "bench.files.everyday_spark:seconds", names=names, source=str(source), out=str(out)
            )

        def compare(name: str) -> Iterator[Figure]:
            workload = WORKLOADS[name]._replace(rows=SMOKE_ROWS) if smoke else WORKLOADS[name]
            clear(source)
            expected = workload.write_input(source)

            def start_palm(*, direct: Direct) -> Callable[[], float]:
                sink = {"path": f"{out}/{{id}}.{workload.sink_format}"}
                next_job = workers.start_client(name, {"path": f"{source}/*"}, sink, direct=direct)
                return lambda: next_job().seconds

            def checked(run: Callable[[], float]) -> float:
                clear(out)
                took_s = run()
                workload.check_output(out, expected)
                return took_s

            default_share, direct_share = SHARES_OF_SPARK[name]
            systems = {} if default_share is None else {"default": start_palm(direct=False)}
            systems |= {"direct": start_palm(direct=True), "shipped": start_palm(direct="shipped"), **peers}
            for run in [*systems.values()] * warm_up_jobs:
                clear(out)
                run()
            seconds = by_system(rounds, {system: partial(checked, run) for system, run in systems.items()})
            of_peers = {peer: seconds[peer] for peer in peers}
            if default_share is not None:
                default = {"PALM": seconds["default"], **of_peers}
                yield among(f"everyday_{name}_default", "s", default, "Spark", "at most", default_share)
            direct = {"PALM": seconds["direct"], **of_peers}
            yield among(f"everyday_{name}", "s", direct, "Spark", "at most", direct_share)
            shipped = {"PALM": seconds["shipped"], **of_peers, "PALM direct": seconds["direct"]}
            yield among(f"everyday_{name}_shipped", "s", shipped, "PALM direct", "at most", SHIPPED_SHARE_OF_DIRECT)

        for name in SHARES_OF_SPARK:
            yield from compare(name)
