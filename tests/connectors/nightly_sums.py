"""One night of an incremental job on data frames. This file works with 0.16.0 too.

As a program, it takes the registry's endpoint and the input's folder, and runs an ordinary and a direct job.
"""

import sys
from pathlib import Path

import pandas

import palm


class Sums(palm.RegisteredServer):
    def add(self, frame: pandas.DataFrame) -> pandas.DataFrame:
        return frame.assign(total=frame["a"] + frame["b"])[["total"]]


def run_night(endpoint: str, folder: Path, mode: str, name: str = "old") -> None:
    source, sink = palm.Files(folder / "*.csv", incremental=True), palm.Files(folder / mode / name / "{id}.jsonl")
    with palm.Client(endpoint, journal=str(folder / f"{mode}.db")) as client:
        client.run(name, source, "sums.add", into=sink, direct=mode == "direct")


if __name__ == "__main__":
    for mode in "ordinary", "direct":
        run_night(sys.argv[1], Path(sys.argv[2]), mode)
