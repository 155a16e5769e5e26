"""An inbox and the layers of a lake in the simulator, on disk or in a bucket, and the warnings of each job on them."""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from logging.handlers import BufferingHandler
from pathlib import Path
from tempfile import mkdtemp

import pyarrow.parquet

import palm
from palm import Files
from palm.sim.user_code.system.import_time import EPOCH_NS
from palm.testing import Simulation
from tests.direct.buckets import ROOT, Request, Store, object_store

PLACES = ["disk", "s3", "other store"]
Row = tuple[int | str, float]
"""A day and an amount."""


@dataclass
class Sale:
    day: int | None
    amount: float


@dataclass
class WholeSale:
    day: int | None
    amount: int


class Sales(palm.RegisteredServer):
    def copy(self, sale: Sale) -> Sale:
        assert "broken" not in self.message.headers
        return sale

    def whole(self, sale: WholeSale) -> WholeSale:
        return sale

    def filled(self, sale: Sale) -> Sale:
        return Sale(sale.day or 0, sale.amount)


class Lake:
    """`direct`, `file` and `partition_by` apply to the next jobs."""

    def __init__(self, sim: Simulation, store: Store, place: str, direct: bool) -> None:
        sim.serve(Sales, name="sales", allow_files=[sim.folder, ROOT])
        self.sim, self.store, self.client = sim, store, sim.client()
        self.is_local = place == "disk"
        self.root = str(sim.folder) if self.is_local else ROOT
        self.direct, self.file, self.partition_by = direct, "{id}.parquet", "day"
        store.is_s3 = place == "s3"
        store.on_request = self.set_time

    @property
    def now_s(self) -> int:
        """The simulated time since 1970, in whole seconds as on S3."""
        return EPOCH_NS // 10**9 + int(self.sim.now)

    def set_time(self, request: Request) -> None:
        if request.operation in ("write", "copy"):
            self.store.times[f"shop/{request.name}"] = self.now_s

    def upload(self, name: str, rows: Iterable[Row]) -> None:
        self.sim.run(1)
        content = "".join(f"{day},{amount}\n" for day, amount in [("day", "amount"), *rows]).encode()
        if self.is_local:
            Path(self.root, name).parent.mkdir(exist_ok=True)
            Path(self.root, name).write_bytes(content)
        else:
            self.store.put(name, content)
            self.store.times[f"shop/{name}"] = self.now_s

    def remove(self, prefix: str) -> None:
        for name in self.contents(prefix):
            if self.is_local:
                Path(self.root, name).unlink()
            else:
                del self.store.objects[f"shop/{name}"]

    def run(self, name, source, folder="bronze", *, function="copy", replace=False, headers=None, **options):
        """Run a job, and return its warnings."""
        if isinstance(source, str):
            source = Files(f"{self.root}/{source}", **options)
        sink = Files(f"{self.root}/{folder}/{self.file}", partition_by=self.partition_by, replace=replace)
        logger, handler = logging.getLogger("palm.client"), BufferingHandler(1000)
        handler.setLevel(logging.WARNING)
        logger.addHandler(handler)
        self.store.requests.clear()
        try:
            self.last_run = self.client.run(
                name, source, f"sales.{function}", into=sink, direct=self.direct, headers=headers, max_failures=None
            )
        finally:
            logger.removeHandler(handler)
        return [record.getMessage() for record in handler.buffer]

    def run_nightly(self, name="nightly", **options) -> list[str]:
        return self.run(name, "in/*.csv", incremental=True, **options)

    def run_silver(self) -> list[str]:
        return self.run("silver", "bronze/**/*.parquet", "silver", incremental=True)

    def contents(self, prefix: str) -> dict[str, bytes]:
        if self.is_local:
            paths = [path for path in Path(self.root).rglob("*") if path.suffix in (".csv", ".parquet")]
            files = {str(path.relative_to(self.root)): path.read_bytes() for path in paths}
        else:
            files = {path.removeprefix("shop/"): content for path, content in self.store.objects.items()}
        return {name: content for name, content in files.items() if name.startswith(prefix) and "/." not in name}

    def rows(self, folder: str = "bronze") -> Counter[Row]:
        rows = Counter()
        for name, content in self.contents(f"{folder}/").items():
            for row in pyarrow.parquet.ParquetFile(pyarrow.BufferReader(content)).read(use_threads=False).to_pylist():
                day = row.get("day") or int(name.split("/")[-2].removeprefix("day="))
                rows[day, row["amount"]] += 1
        return rows

    def download(self, folder: str, parent: Path) -> Path:
        copy = Path(mkdtemp(dir=parent))
        for name, content in self.contents(f"{folder}/").items():
            (copy / name).parent.mkdir(parents=True, exist_ok=True)
            (copy / name).write_bytes(content)
        return copy / folder


@contextmanager
def open_lake(place: str, *, direct: bool, seed: int = 1) -> Iterator[Lake]:
    with object_store() as store, Simulation(seed=seed) as sim:
        yield Lake(sim, store, place, direct)
